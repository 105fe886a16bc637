//! Finds the site on one host, and reads and writes its files with the operator's ssh and rsync.
//!
//! The calls block. They run one at a time, because ssh may ask for a passphrase.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use sluice_core::shell::shell_word;

use super::files::Files;
use super::temporary::PrivateDir;
use super::{CONFIG, PushArgs};

/// A host that is down, or goes down, must not hold up the others for minutes.
const SSH_OPTIONS: [&str; 2] = ["-oConnectTimeout=10", "-oServerAliveInterval=5"];

/// Prints a line with the site's directory, a line with the owner that root must give to new files,
/// a third if the directory exists, and then its list of replicas.
/// Whoever owns the serving key is able to run the gateway.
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
if [ -e "$dir" ]; then echo exists; fi
if [ -e "$dir/.replicas.json" ]; then cat "$dir/.replicas.json"; fi"#;

/// Takes the directory and the text. Every operator's login must be able to read the file.
const WRITE_REPLICAS: &str = r#"cd "$1"; umask 022; set -C
printf "%s\n" "$2" >.replicas.$$
mv -f .replicas.$$ .replicas.json"#;

/// Takes pairs of a mode and a file.
const CHMOD: &str = r#"while [ $# != 0 ]; do chmod "$1" "$2"; shift 2; done"#;

/// Takes a directory, and prints the owner that root must give to new files in it.
const OWNER: &str = r#"cd "$1"; if [ "$(id -u)" = 0 ]; then stat -c %u:%g .; fi"#;

const SYNC: &str = r#"sync -f "$1""#;

/// Only the gateway's user may read what it has saved.
const STATE_OPTIONS: &str = "--times --perms --chmod=D700,F600";

const RSYNC_OPTIONS: &str = "--recursive --copy-links --protect-args --timeout=60 --exclude=.* \
    --exclude=ca.key* --exclude=*-ca.key* --exclude=/tls/operator.* --exclude=/tls/**/operator.*";

/// The admin CA shows whose site a directory holds.
const READ_OPTIONS: &str = "--perms --chmod=Du+rwx --include=/sluice.yaml --include=/rules/*** \
    --include=/tls/ --include=/tls/admin-ca.crt";

/// A gateway reloads by itself, so updates and deletions are delayed, and happen together.
const WRITE_OPTIONS: &str = "--checksum --keep-dirlinks --delay-updates --delete-delay";

#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
    #[error("cannot run {0}: {1}; install ssh and rsync")]
    Spawn(String, io::Error),
    #[error("{0} failed: {1}")]
    Failed(String, String),
    #[error(
        "push needs rsync 3.1 or newer, first on PATH (on macOS: `brew install rsync`); this one reports: {0}"
    )]
    OldRsync(String),
    #[error("cannot use a temporary directory: {0}; set TMPDIR")]
    Temporary(#[from] io::Error),
}

/// The way to one site directory.
#[derive(Clone)]
pub(super) struct Transfer {
    /// `None` for this machine.
    pub(super) host: Option<String>,
    pub(super) dir: PathBuf,
    /// The text of the host's list of replicas; empty if it has none.
    pub(super) replicas: String,
    owner: String,
    exists: bool,
    uses_sudo: bool,
    pub(super) is_rules_only: bool,
}

impl Transfer {
    /// `dir` must be absolute, or rsync could take a part of it for a host.
    pub(super) fn local(args: &PushArgs, dir: PathBuf) -> Self {
        Transfer {
            host: None,
            dir,
            replicas: String::new(),
            owner: String::new(),
            exists: true,
            uses_sudo: false,
            is_rules_only: args.rules_only,
        }
    }

    /// Changes nothing. Without `dir`, it takes the host's usual one.
    pub(super) fn find(
        args: &PushArgs,
        host: Option<&str>,
        dir: Option<&Path>,
    ) -> Result<Self, TransferError> {
        let mut transfer = Transfer::local(args, PathBuf::new());
        transfer.host = host.map(str::to_owned);
        transfer.uses_sudo = args.sudo && host.is_some();
        transfer.at(dir.unwrap_or(Path::new("")))
    }

    /// The way to a directory of the same host, as that is now. Changes nothing.
    pub(super) fn at(&self, dir: &Path) -> Result<Self, TransferError> {
        let mut transfer = self.clone();
        let inspected = self.shell(INSPECT, &[dir.to_owned()])?;
        let mut lines = inspected.lines();
        // Without a slash at its end, so that the record has one name for it.
        transfer.dir = Path::new(lines.next().unwrap_or_default())
            .components()
            .collect();
        if !transfer.dir.is_absolute() {
            let problem = format!("unexpected output {inspected:?}; the login must print nothing");
            return Err(TransferError::Failed("ssh".to_owned(), problem));
        }
        transfer.owner = lines.next().unwrap_or_default().to_owned();
        transfer.exists = lines.next().is_some();
        transfer.replicas = lines.collect();
        Ok(transfer)
    }

    /// The directory, as rsync names it.
    pub(super) fn place(&self) -> String {
        self.place_of(&self.dir)
    }

    fn place_of(&self, path: &Path) -> String {
        match &self.host {
            Some(host) => format!("{host}:{}", path.display()),
            None => path.display().to_string(),
        }
    }

    /// A command with which the operator gets a file into the current directory.
    pub(super) fn fetch_command(&self, name: &str) -> String {
        let sudo = if self.uses_sudo {
            " --rsync-path='sudo -n rsync'"
        } else {
            ""
        };
        let file = shell_word(&Path::new(&self.place()).join(name));
        format!("rsync -s{sudo} {file} .")
    }

    pub(super) fn read(&self) -> Result<Files, TransferError> {
        if !self.exists {
            return Ok(Files::default());
        }
        let private = PrivateDir::new()?;
        // rsync gives this directory the mode of the site.
        let copy = private.path().join("site");
        let mut rsync = self.rsync(READ_OPTIONS);
        rsync.args((!self.is_rules_only).then_some("--include=/tls/**"));
        output(
            rsync
                .args(["--exclude=*", "--"])
                .arg(self.place() + "/")
                .arg(&copy),
        )?;
        Ok(Files::read(&copy)?)
    }

    /// Turns a directory that has `old` into one that has `new`.
    pub(super) fn write(&self, old: &Files, new: &Files) -> Result<(), TransferError> {
        // First, because rsync keeps the mode of a file that it replaces.
        let mut modes = Vec::new();
        for (name, mode) in old.new_modes(new) {
            modes.extend([format!("{mode:o}").into(), self.dir.join(name)]);
        }
        if !modes.is_empty() {
            self.shell(CHMOD, &modes)?;
        }
        let staged = new.stage()?;
        let mut rsync = self.rsync(WRITE_OPTIONS);
        if !self.owner.is_empty() {
            rsync.arg("-og").arg(format!("--chown={}", self.owner));
        }
        rsync.current_dir(staged.path()).args(["--", "rules"]);
        rsync.args((!self.is_rules_only).then_some("tls"));
        if new.bytes(CONFIG).is_some() && new.bytes(CONFIG) != old.bytes(CONFIG) {
            rsync.arg(CONFIG);
        }
        output(rsync.arg(self.place() + "/")).map(drop)
    }

    /// Copies a directory of this host into `parent` on another, through this machine. It deletes
    /// nothing on either, and rsync verifies each file.
    pub(super) fn copy_directory(
        &self,
        dir: &Path,
        target: &Transfer,
        parent: &Path,
    ) -> Result<(), TransferError> {
        let parent_word = [parent.to_owned()];
        let owner = target.shell(OWNER, &parent_word)?;
        let private = PrivateDir::new()?;
        let mut fetch = self.rsync(STATE_OPTIONS);
        output(fetch.arg("--").arg(self.place_of(dir)).arg(private.path()))?;
        let mut send = target.rsync(STATE_OPTIONS);
        if !owner.is_empty() {
            send.arg("-og").arg(format!("--chown={}", owner.trim()));
        }
        send.current_dir(private.path()).args(["--checksum", "--"]);
        output(
            send.args(dir.file_name())
                .arg(target.place_of(parent) + "/"),
        )?;
        target.shell(SYNC, &parent_word).map(drop)
    }

    pub(super) fn write_replicas(&self, text: &str) -> Result<(), TransferError> {
        self.shell(WRITE_REPLICAS, &[self.dir.clone(), text.into()])
            .map(drop)
    }

    fn rsync(&self, options: &str) -> Command {
        let mut rsync = Command::new("rsync");
        rsync
            .args(RSYNC_OPTIONS.split(' '))
            .args(options.split(' '));
        rsync.arg(format!("--rsh=ssh {}", SSH_OPTIONS.join(" ")));
        rsync.args(self.uses_sudo.then_some("--rsync-path=sudo -n rsync"));
        rsync
    }

    /// Runs a script without single quotes on the host, and returns what it prints.
    pub(super) fn shell(
        &self,
        script: &'static str,
        words: &[PathBuf],
    ) -> Result<String, TransferError> {
        self.shell_with_input(script, words, Stdio::null())
    }

    /// As [`Transfer::shell`].
    pub(super) fn shell_with_input(
        &self,
        script: &'static str,
        words: &[PathBuf],
        input: Stdio,
    ) -> Result<String, TransferError> {
        let Some(host) = &self.host else {
            let mut sh = Command::new("sh");
            return output(sh.stdin(input).args(["-ec", script, "sh"]).args(words));
        };
        let mut ssh = Command::new("ssh");
        ssh.stdin(input).args(SSH_OPTIONS);
        ssh.args(["--", host.trim_matches(['[', ']'])]);
        ssh.args(self.uses_sudo.then_some("sudo -n"));
        ssh.arg(format!("sh -ec '{script}' sh"));
        output(ssh.args(words.iter().map(|word| shell_word(word))))
    }
}

/// Tries the newest options that a push uses on this machine's rsync. Apple's lacks them.
pub(super) fn check_rsync() -> Result<(), TransferError> {
    match output(Command::new("rsync").args(["--protect-args", "--chown=0:0", "--version"])) {
        Err(TransferError::Failed(_, errors)) => {
            // The usage follows the first line.
            Err(TransferError::OldRsync(errors.lines().take(1).collect()))
        }
        result => result.map(drop),
    }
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
