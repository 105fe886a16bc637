//! The TiKV stand-in of `e2e/tikv-standin`: real transaction logic, but no replication.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::parts::Parts;
use crate::ports;
use crate::process::{Process, eventually};

/// A PD with two stores, which can be killed and started again on its data and ports.
pub struct StandIn {
    dir: PathBuf,
    /// PD, the fault API and the stores.
    ports: [u16; 4],
    process: Option<Process>,
}

impl StandIn {
    /// Starts it with its data under `dir`.
    pub async fn new(dir: &Path) -> StandIn {
        let mut stand_in = StandIn {
            dir: dir.to_owned(),
            ports: std::array::from_fn(|_| ports::free()),
            process: None,
        };
        stand_in.start().await;
        stand_in
    }

    /// The URL of its PD.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[0])
    }

    /// Starts it again after [`StandIn::crash`].
    pub async fn start(&mut self) {
        let [pd, admin, one, two] = self.ports.map(|port| format!("127.0.0.1:{port}"));
        let mut command = Command::new(Parts::require(&["tikv-standin"]).path("tikv-standin"));
        command.args(["-pd", &pd, "-admin", &admin, "-stores"]);
        command.arg(format!("{one},{two}"));
        command.arg("-data").arg(self.dir.join("tikv"));
        self.process = Some(Process::start("tikv", &self.dir, &mut command));
        eventually("PD to listen", Duration::from_secs(60), || async {
            let connected = tokio::net::TcpStream::connect(&pd).await;
            connected.map_err(|it| it.to_string())
        })
        .await;
    }

    /// Kills it.
    pub fn crash(&mut self) {
        self.process = None;
    }

    /// Calls its fault API, and returns the response body.
    ///
    /// # Panics
    /// When the request fails.
    pub async fn admin(&self, path: &str) -> String {
        use http_body_util::BodyExt as _;
        let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
        let url = format!("http://127.0.0.1:{}{path}", self.ports[1]);
        let response = client.get(url.parse().expect("a URL")).await;
        let response = response.expect("the stand-in responds");
        assert!(response.status().is_success(), "{path}: {response:?}");
        let body = response.into_body().collect().await.expect("a whole body");
        String::from_utf8_lossy(&body.to_bytes()).trim().to_owned()
    }
}
