//! Request smuggling through parser differences. A real nginx or `HAProxy` runs in front of the
//! gateway and shares its connections to it among all clients, which smuggling requires.
//!
//! The proxy stamps each request that it parses with a unique number. If a request reaches the
//! upstream without its own stamp, the proxy took it for a body. If the victim gets the wrong
//! response, the gateway took its request for a body. A test is skipped if its proxy is not
//! installed.

use std::collections::HashSet;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::ambiguous::{self, SECOND};
use crate::fake::{Exchange, Fake, Options, answer, content, script};
use crate::rig::{Rig, until};

const NGINX: &str = "daemon off; master_process off; pid HOME/pid; error_log HOME/log; events {}
http {
  access_log off; client_body_timeout 1s; ignore_invalid_headers off;
  client_body_temp_path HOME/t; proxy_temp_path HOME/t; fastcgi_temp_path HOME/t;
  uwsgi_temp_path HOME/t; scgi_temp_path HOME/t;
  upstream gateway { server GATEWAY max_fails=0; keepalive 1; }
  server { listen unix:HOME/socket; keepalive_timeout 1s; location / {
    proxy_pass https://gateway; proxy_http_version 1.1; proxy_request_buffering off;
    proxy_set_header Connection ''; proxy_set_header X-Stamp $request_id;
  } }
}
";

const HAPROXY: &str = "global
  nbthread 1
  maxconn 100
listen proxy
  mode http
  bind HOME/socket
  timeout connect 20s
  timeout server 20s
  timeout client 2s
  http-reuse always
  retry-on empty-response
  http-request set-header X-Stamp %[uuid]
  server gateway GATEWAY ssl verify none alpn http/1.1
";

const VICTIM: &str = "GET /victim HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";

struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        // If the process has already exited, the test has reported that.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test]
#[ignore = "needs nginx; `make test-e2e` runs it where that is installed"]
async fn nginx_and_the_gateway_see_the_same_requests() {
    compare(("nginx", "-c"), NGINX).await;
}

#[tokio::test]
#[ignore = "needs haproxy; `make test-e2e` runs it where that is installed"]
async fn haproxy_and_the_gateway_see_the_same_requests() {
    compare(("haproxy", "-f"), HAPROXY).await;
}

async fn compare((program, flag): (&str, &str), settings: &str) {
    let (fake, stamps) = origin().await;
    let rig = Rig::of([fake.url()]).await;
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("settings");
    let socket = home.path().join("socket");
    let settings = settings.replace("GATEWAY", &rig.address.to_string());
    std::fs::write(
        &file,
        settings.replace("HOME", home.path().to_str().unwrap()),
    )
    .unwrap();
    let spawned = Command::new(program).arg(flag).arg(file).spawn();
    let _proxy = Proxy(spawned.unwrap_or_else(|error| panic!("cannot start {program}: {error}")));
    until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok()).await;
    let cases = [
        ambiguous::headers(),
        ambiguous::stray_bytes(),
        ambiguous::chunks(),
        unread(),
    ]
    .concat();
    let mut passed = 0;
    for case in &cases {
        let response = send_raw(&socket, &format!("{case}{SECOND}")).await;
        passed += usize::from(response.starts_with("HTTP/1.1 200"));
        let response = send_raw(&socket, VICTIM).await;
        assert!(
            response.starts_with("HTTP/1.1 202"),
            "after {case:?}: {response:?}"
        );
        let stamps = stamps.lock();
        let own: HashSet<_> = stamps.iter().flatten().collect();
        assert_eq!(own.len(), stamps.len(), "smuggled by {case:?}");
    }
    println!("{program}: {passed} of {} went through", cases.len());
    assert!(passed > 0, "nothing was compared");
}

/// Requests whose body is another request, and which need no body to be served or rejected.
fn unread() -> Vec<String> {
    let length = SECOND.len();
    let framed = |line| {
        [
            format!("{line} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{SECOND}"),
            format!(
                "{line} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n{SECOND}\r\n0\r\n\r\n"
            ),
        ]
    };
    [
        "GET /a",
        "HEAD /a",
        "OPTIONS /a",
        "DELETE /a",
        "POST /a/%252f",
    ]
    .map(framed)
    .concat()
}

/// An upstream that records each request's stamp, and returns 202 only to the victim.
async fn origin() -> (Fake, Arc<Mutex<Vec<Option<HeaderValue>>>>) {
    let stamps = Arc::<Mutex<Vec<_>>>::default();
    let recorded = Arc::clone(&stamps);
    let act = move |mut exchange: Exchange| {
        recorded
            .lock()
            .push(exchange.request.headers().get("x-stamp").cloned());
        async move {
            content(&mut exchange.request).await;
            let status = match exchange.request.uri().path() {
                "/victim" => StatusCode::ACCEPTED,
                _ => StatusCode::OK,
            };
            answer(exchange, status, "").await;
        }
    };
    (Fake::start(Options::default(), script(act)).await, stamps)
}

/// Sends `text`, and returns all that the proxy sends before it closes the connection.
async fn send_raw(socket: &Path, text: &str) -> String {
    let mut stream = UnixStream::connect(socket).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let reading = tokio::time::timeout(Duration::from_secs(30), stream.read_to_end(&mut response));
    assert!(reading.await.is_ok(), "open after {text:?}");
    String::from_utf8_lossy(&response).into_owned()
}
