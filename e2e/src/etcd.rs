//! A real single-member etcd on loopback, without TLS.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tokio::net::TcpStream;

use crate::process::{Process, eventually};
use crate::{parts::Parts, ports};

/// A running etcd.
pub struct Etcd {
    /// The process.
    pub process: Process,
    /// Its client URL.
    pub url: String,
}

impl Etcd {
    /// Starts it with its data under `dir`, and waits until it accepts connections.
    ///
    /// # Panics
    /// When that takes more than 30 s.
    pub async fn start(parts: &Parts, dir: &Path) -> Etcd {
        Etcd::start_with(parts, dir, &[]).await
    }

    /// Like [`Etcd::start`], with additional flags.
    ///
    /// # Panics
    /// When it does not accept connections within 30 s.
    pub async fn start_with(parts: &Parts, dir: &Path, flags: &[&str]) -> Etcd {
        let client = ports::free();
        let peer = ports::free();
        let url = format!("http://127.0.0.1:{client}");
        let peer_url = format!("http://127.0.0.1:{peer}");
        let mut command = Command::new(parts.path("etcd"));
        command
            .args(["--name", "one", "--log-level", "warn", "--data-dir"])
            .arg(dir.join("etcd"))
            .args([
                "--listen-client-urls",
                &url,
                "--advertise-client-urls",
                &url,
            ])
            .args([
                "--listen-peer-urls",
                &peer_url,
                "--initial-advertise-peer-urls",
                &peer_url,
            ])
            .arg("--watch-progress-notify-interval=5s") // as kubeadm sets it
            .args(flags)
            .args(["--initial-cluster", &format!("one={peer_url}")]);
        let process = Process::start("etcd", dir, &mut command);
        eventually(
            "etcd to accept connections",
            Duration::from_secs(30),
            || async {
                TcpStream::connect(("127.0.0.1", client))
                    .await
                    .map(drop)
                    .map_err(|e| e.to_string())
            },
        )
        .await;
        Etcd { process, url }
    }
}
