//! The scripts that install a gateway on a host, and what they find there.
//!
//! Each can be repeated. A binary is replaced by renaming, so a running one is never written to.

use std::collections::BTreeMap;

use crate::cli::push::transfer::{Transfer, TransferError};

/// Where the unit expects the site.
pub(in crate::cli::push) const DIR: &str = "/etc/sluice";
pub(super) const BINARY: &str = "/usr/local/bin/sluice";

/// Where the new binary checks the new files. It is beside [`DIR`], so relative paths lead to the same places.
pub(super) const CHECK_DIR: &str = "/etc/.sluice-push-check";

pub(super) const UNIT: &str = include_str!("../../../../../config/deploy/systemd/sluice.service");

/// Prints `NAME=VALUE` lines. A drop-in of a missing unit is not loaded, so it also reads the files.
const INSPECT: &str = r#"if [ "$(id -u)" != 0 ]; then
  echo "--install needs root; log in as root, or pass --sudo" >&2; exit 1
fi
echo "Machine=$(uname -m)"
for pod in /etc/kubernetes/manifests/*; do
  if [ "${pod##*/}" = sluice.yaml ] || grep -qsF /etc/sluice/sluice.yaml "$pod"; then echo "StaticPod=$pod"; fi
done
command -v systemctl >/dev/null || exit 0
systemctl show sluice.service --property=LoadState,ActiveState,UnitFileState,MainPID,MemoryMax,User,ExecStart
if grep -qs "^ *MemoryMax *=" /etc/systemd/system/sluice.service.d/*.conf; then echo HasDropIn=yes; fi
binary=/usr/local/bin/sluice
if [ -f $binary ]; then installed=$(sha256sum <$binary); echo "Installed=$installed"; fi
pid=$(systemctl show sluice.service --property=MainPID --value)
if [ /proc/$pid/exe -ef $binary ]; then echo "Running=$installed"
elif [ -e /proc/$pid/exe ]; then echo "Running=$(sha256sum </proc/$pid/exe)"; fi"#;

/// Removes what a check has needed.
pub(super) const CLEAN_UP: &str = "rm -rf /etc/.sluice-push-check /usr/local/bin/.sluice-push-new";

/// The host's own files appear there as links. Its state does not, because that belongs to one path.
pub(super) const CREATE_CHECK_DIR: &str = r#"mkdir -m 700 /etc/.sluice-push-check
for entry in /etc/sluice/*; do
  case ${entry##*/} in
    "*" | sluice.yaml | rules | tls | state) ;;
    *) ln -s "$entry" /etc/.sluice-push-check/ ;;
  esac
done"#;

/// Takes the digest of the binary on its input.
pub(super) const UPLOAD: &str = r#"umask 022; mkdir -p /usr/local/bin; cd /usr/local/bin
cat >.sluice-push-new
if [ "$(sha256sum <.sluice-push-new)" != "$1  -" ]; then
  echo "the binary arrived damaged, or has changed during the push; try again" >&2; exit 1
fi
chmod 755 .sluice-push-new
sync .sluice-push-new"#;

/// Takes the options of `sluice check`.
pub(super) const CHECK: &str = r#"binary=/usr/local/bin/.sluice-push-new
[ -e $binary ] || binary=/usr/local/bin/sluice
$binary check --config /etc/.sluice-push-check/sluice.yaml "$@" || status=$?
rm -rf /etc/.sluice-push-check
[ -z "$status" ] || { echo "it exited with $status" >&2; exit 1; }"#;

/// Takes the gateway's user.
pub(super) const CREATE_USER: &str = r#"PATH=$PATH:/usr/sbin:/sbin
id "$1" >/dev/null 2>&1 || useradd --system --shell /usr/sbin/nologin "$1"
install -d -o "$1" -m 700 /etc/sluice /var/lib/sluice
chown -R "$1" /etc/sluice /var/lib/sluice"#;

/// Takes the new binary's digest, the unit if that is missing, and a memory limit if that is.
///
/// The binary to go back to is the one that runs, since an operator who works on this host may have
/// replaced the file already. Without a process, the copy of an interrupted push comes first.
pub(super) const INSTALL: &str = r#"umask 022; cd /usr/local/bin
pid=$(systemctl show sluice.service --property=MainPID --value)
previous=sluice
if [ -e /proc/$pid/exe ]; then previous=/proc/$pid/exe; rm -f .sluice-push-old; fi
if [ -e $previous ] && ! [ -e .sluice-push-old ] && [ "$(sha256sum <$previous)" != "$1  -" ]; then
  install -m 755 $previous .sluice-push-part
  sync .sluice-push-part
  mv .sluice-push-part .sluice-push-old
fi
if [ -e .sluice-push-new ]; then mv -f .sluice-push-new sluice; fi
[ -e /etc/sluice/state ] || ln -sfn /var/lib/sluice /etc/sluice/state
mkdir -p /etc/systemd/system; cd /etc/systemd/system
if [ -n "$3" ]; then
  mkdir -p sluice.service.d
  printf "\n[Service]\nMemoryMax=%s\n" "$3" >>sluice.service.d/memory.conf
fi
if [ -n "$2" ]; then printf %s "$2" >.sluice-push-unit; mv .sluice-push-unit sluice.service; fi
systemctl daemon-reload
systemctl enable --quiet sluice.service"#;

/// Prints the ID of the new process. systemd restarts it even if the connection breaks meanwhile.
pub(super) const RESTART: &str = "systemctl restart sluice.service
systemctl show sluice.service --property=MainPID --value";

pub(super) const MAIN_PID: &str = "systemctl show sluice.service --property=MainPID --value";

pub(super) const LOG: &str = "journalctl --unit=sluice.service --lines=8 --output=cat --quiet";

/// Takes the memory limit that [`INSTALL`] got, and prints something if the binary goes back. The
/// new one is kept, because it may be the operator's only copy.
pub(super) const UNINSTALL: &str = r#"cd /usr/local/bin
if [ -e .sluice-push-old ]; then
  [ ! -e sluice ] || ln -f sluice sluice.rejected
  mv -f .sluice-push-old sluice
  echo restored
fi
limit=/etc/systemd/system/sluice.service.d/memory.conf
if [ -n "$1" ] && [ -e $limit ]; then
  sed -i "/^MemoryMax=$1\$/d" $limit
  systemctl daemon-reload
fi"#;

pub(super) const STOP: &str = "systemctl stop sluice.service";

pub(super) const DISABLE: &str = "systemctl disable --quiet sluice.service";

pub(super) const FORGET_OLD: &str =
    "rm -f /usr/local/bin/.sluice-push-old /usr/local/bin/sluice.rejected";

/// What [`INSPECT`] has printed.
pub(super) struct Host(BTreeMap<String, String>);

impl Host {
    pub(super) fn inspect(transfer: &Transfer) -> Result<Self, TransferError> {
        let printed = transfer.shell(INSPECT, &[])?;
        let pairs = printed.lines().filter_map(|line| line.split_once('='));
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Ok(Host(pairs.collect()))
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn architecture(&self) -> &str {
        self.get("Machine")
    }

    /// The path of its manifest.
    pub(super) fn static_pod(&self) -> Option<&str> {
        self.0.get("StaticPod").map(String::as_str)
    }

    pub(super) fn has_systemd(&self) -> bool {
        self.0.contains_key("LoadState")
    }

    pub(super) fn has_unit(&self) -> bool {
        self.get("LoadState") != "not-found"
    }

    /// Whether the unit runs the binary and the site that a push replaces.
    pub(super) fn has_usual_paths(&self) -> bool {
        let command = self.get("ExecStart");
        command.contains(&format!("{BINARY} ")) && command.contains(&format!("{DIR}/sluice.yaml"))
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.get("UnitFileState") == "enabled"
    }

    /// Also true between the attempts to start a gateway that keeps failing.
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.get("ActiveState"), "" | "inactive" | "failed")
    }

    pub(super) fn has_process(&self) -> bool {
        !matches!(self.get("MainPID"), "" | "0")
    }

    pub(super) fn has_memory_limit(&self) -> bool {
        self.0.contains_key("HasDropIn") || !matches!(self.get("MemoryMax"), "" | "infinity")
    }

    pub(super) fn user(&self) -> &str {
        match self.get("User") {
            _ if !self.has_unit() => "sluice",
            "" => "root",
            user => user,
        }
    }

    pub(super) fn has_binary(&self) -> bool {
        self.0.contains_key("Installed")
    }

    /// Whether the file has this digest.
    pub(super) fn has(&self, digest: &str) -> bool {
        self.get("Installed").starts_with(digest)
    }

    /// Whether the unit's process has this digest.
    pub(super) fn runs(&self, digest: &str) -> bool {
        self.get("Running").starts_with(digest)
    }
}
