//! Further machines for a test that runs in its own network namespace. Each is another namespace,
//! joined to the test's by a bridge, and shares its files.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::namespace::ip;
use crate::process::{Process, eventually};

/// Only a failing test waits this long for a namespace.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Creates the bridge `br0`, on which the test's own namespace has this IPv4 address.
pub fn create_bridge(address: &str) {
    // A bridge otherwise changes its MAC address when a host joins.
    ip("link add name br0 address 02:00:00:00:00:01 type bridge");
    ip(&format!("address add {address}/24 dev br0"));
    ip("link set br0 up");
}

/// A network namespace whose `eth0` is on the bridge.
pub struct Host {
    /// Keeps the namespace alive.
    holder: Process,
}

impl Host {
    /// Adds a host with an IPv4 address in the bridge's /24.
    ///
    /// # Panics
    /// When the namespace or its link cannot be created.
    pub async fn add(dir: &Path, address: &str) -> Host {
        let mut command = Command::new("unshare");
        let holder = Process::start("holder", dir, command.args(["--net", "sleep", "1800"]));
        let pid = holder.id();
        eventually("the namespace", START_TIMEOUT, || async {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
            let name = name.expect("the holder runs");
            (name == "sleep\n").then_some(()).ok_or(name)
        })
        .await;
        ip(&format!(
            "link add name host{pid} type veth peer name eth0 netns {pid}"
        ));
        ip(&format!("link set host{pid} master br0 up"));
        let host = Host { holder };
        host.ip("link set lo up");
        host.ip(&format!("address add {address}/24 dev eth0"));
        host.ip("link set eth0 up");
        host
    }

    /// A command that runs `program` on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        let target = format!("--target={}", self.holder.id());
        command.args(["--net", &target]).arg(program);
        command
    }

    /// Runs `ip` on this host, with space-separated arguments.
    ///
    /// # Panics
    /// When it fails.
    pub fn ip(&self, arguments: &str) {
        let output = self.command("ip").args(arguments.split(' ')).output();
        let output = output.expect("ip starts");
        assert!(output.status.success(), "ip {arguments}: {output:?}");
    }
}
