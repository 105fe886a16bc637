//! Finds the site on one host, and compares and copies its files with the operator's ssh and rsync.
//!
//! The calls block. They run one at a time, because ssh may ask for a passphrase.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use serde_json::Value;

use super::{CONFIG, PushArgs};
use crate::control::live::shell_word;

/// A host that is down, or goes down, must not hold up the others for minutes.
const SSH_OPTIONS: [&str; 2] = ["-oConnectTimeout=10", "-oServerAliveInterval=5"];

/// Prints a line with the site's directory, a line with the owner that root must give to new files,
/// and then `sluice.yaml`. Whoever owns the serving key is able to run the gateway.
const INSPECT: &str = r#"dir=$1
if [ -z "$dir" ]; then dir=site; if [ -d /etc/sluice ]; then dir=/etc/sluice; fi; fi
case $dir in /*) ;; *) dir=$PWD/$dir ;; esac
if [ -e "$dir" ] && ! [ -w "$dir" ]; then
  echo "cannot write to $dir; log in as root, or pass --sudo" >&2; exit 1
fi
owner=
for path in "$(dirname "$dir")" "$dir" "$dir/tls/server.key"; do
  if [ "$(id -u)" = 0 ] && [ -e "$path" ]; then owner=$(stat -Lc %u:%g "$path"); fi
done
printf "%s\n" "$dir" "$owner"
if [ -e "$dir/sluice.yaml" ]; then cat "$dir/sluice.yaml"; fi"#;

/// A gateway reloads by itself, so updates and deletions are delayed, and happen together.
const RSYNC_OPTIONS: &str = "--recursive --checksum --copy-links --keep-dirlinks --protect-args \
    --timeout=60 --delay-updates --delete-delay --exclude=.* --exclude=ca.key* \
    --exclude=*-ca.key* --exclude=/tls/operator.* --exclude=/tls/**/operator.*";

#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
    #[error("cannot run {0}: {1}; install ssh and rsync")]
    Spawn(String, io::Error),
    #[error("{0} failed: {1}")]
    Failed(String, String),
    #[error("cannot read the local {CONFIG}: {0}")]
    Read(io::Error),
    #[error("its gateway does not run from {0}; name the directory of its {CONFIG} with --dir")]
    RunsElsewhere(String),
    #[error("{0} has another site's admin CA; to replace that site, name it with --dir")]
    OtherSite(String),
    #[error("a {CONFIG} with metastore.replica differs by host; leave out --replace-config")]
    PerHostConfig,
}

/// The copy to one host.
pub(super) struct Transfer {
    site: PathBuf,
    arguments: Vec<String>,
    /// The directory on the host, and a line for each file that differs.
    pub(super) differences: String,
}

impl Transfer {
    /// Changes nothing. Without a host, the directory is on this machine.
    pub(super) fn plan(
        args: &PushArgs,
        site: &Path,
        host: Option<&str>,
        is_running: bool,
    ) -> Result<Self, TransferError> {
        let inspected = inspect(args, host)?;
        let mut parts = inspected.splitn(3, '\n');
        let [dir, owner, config] = [(); 3].map(|()| parts.next().unwrap_or_default());
        if is_running && config.is_empty() && args.dir.is_none() {
            return Err(TransferError::RunsElsewhere(dir.to_owned()));
        }
        let local = fs::read_to_string(site.join(CONFIG)).map_err(TransferError::Read)?;
        let is_per_host = has_store_replica(config) || has_store_replica(&local);
        if args.replace_config && is_per_host && !config.is_empty() {
            return Err(TransferError::PerHostConfig);
        }
        let copies_config = args.replace_config || config.is_empty();
        let mut arguments = vec![format!("--rsh=ssh {}", SSH_OPTIONS.join(" "))];
        arguments.extend(args.sudo.then(|| "--rsync-path=sudo -n rsync".to_owned()));
        if !owner.is_empty() {
            arguments.extend(["-og".to_owned(), format!("--chown={owner}")]);
        }
        arguments.extend(["--", "rules", "tls"].map(str::to_owned));
        arguments.extend(copies_config.then(|| CONFIG.to_owned()));
        arguments.push(host.map_or_else(|| format!("{dir}/"), |host| format!("{host}:{dir}/")));
        let mut transfer = Transfer {
            // The path is empty inside the site.
            site: site.join("."),
            arguments,
            differences: dir.to_owned(),
        };
        let listed = transfer.rsync(&["--dry-run", "--itemize-changes"])?;
        let changes = Vec::from_iter(listed.lines().filter_map(parse_change));
        // A host may also run the gateway of another cluster.
        if args.dir.is_none() && changes.contains(&("update", "tls/admin-ca.crt")) {
            return Err(TransferError::OtherSite(dir.to_owned()));
        }
        if changes.is_empty() {
            transfer.differences += " has the same rules and certificates";
        }
        for (verb, name) in changes {
            transfer.differences += &format!("\n{verb} {name}");
        }
        if !copies_config && !is_per_host && config != local {
            transfer.differences += "\nkeep sluice.yaml, which differs; see --replace-config";
        }
        Ok(transfer)
    }

    pub(super) fn copy(&self) -> Result<(), TransferError> {
        self.rsync(&[]).map(drop)
    }

    fn rsync(&self, options: &[&str]) -> Result<String, TransferError> {
        let mut rsync = Command::new("rsync");
        rsync.current_dir(&self.site).args(RSYNC_OPTIONS.split(' '));
        output(rsync.args(options).args(&self.arguments))
    }
}

fn inspect(args: &PushArgs, host: Option<&str>) -> Result<String, TransferError> {
    let dir = args.dir.clone().unwrap_or_default();
    let Some(host) = host else {
        return output(Command::new("sh").args(["-ec", INSPECT, "sh"]).arg(dir));
    };
    let mut ssh = Command::new("ssh");
    ssh.args(SSH_OPTIONS);
    ssh.args(["--", host.trim_matches(['[', ']'])]);
    ssh.args(args.sudo.then_some("sudo -n"));
    output(ssh.arg(format!("sh -ec '{INSPECT}' sh {}", shell_word(&dir))))
}

fn output(command: &mut Command) -> Result<String, TransferError> {
    let program = command.get_program().display().to_string();
    let output = command.output();
    let output = output.map_err(|error| TransferError::Spawn(program.clone(), error))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(TransferError::Failed(program, errors.trim().to_owned()))
}

/// A line of `--itemize-changes`, if it is about a file.
fn parse_change(line: &str) -> Option<(&str, &str)> {
    let (flags, name) = line.split_once(' ')?;
    let change = match flags.as_bytes() {
        b"*deleting" => "delete",
        [b'<' | b'>', b'f', b'+', ..] => "add",
        [b'<' | b'>', b'f', ..] => "update",
        [b'.', b'f', ..] => "chown",
        _ => return None,
    };
    Some((change, name.trim_start()))
}

/// A host's file names paths that exist only there, so it cannot be loaded here.
fn has_store_replica(config: &str) -> bool {
    match serde_saphyr::from_str::<Value>(config) {
        Ok(parsed) => parsed.pointer("/metastore/replica").is_some(),
        Err(_) => config.contains("metastore"),
    }
}
