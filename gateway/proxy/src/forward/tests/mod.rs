//! The forwarder before several scripted apiservers, on paused time.

mod affinity;
mod balancer;
mod bookmarks;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER};
use http::{Method, Request, Response};
use sluice_core::body::Body;
use sluice_core::context::{Connection, RequestContext, RequestId};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::{Identity, Options, forward};
use crate::upstream::{Cluster, ClusterSpec, ProbeState};

const USER: &str = "jane";
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

/// When a client gives up, as leader election does.
const DEADLINE: Duration = Duration::from_secs(5);

/// What an apiserver does with a request.
#[derive(Clone, Copy, Debug)]
enum Reply {
    Status(u16),
    /// A 200 after this long.
    Late(Duration),
    Hang,
    Reset(h2::Reason),
}

/// Starts an endpoint and returns its URL. `accept` gives the script of each new connection.
async fn start_endpoint<S>(accept: impl Fn() -> S + Send + 'static) -> String
where
    S: Fn(&Method, &str) -> Reply + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, accept()));
        }
    });
    url
}

async fn serve(socket: TcpStream, script: impl Fn(&Method, &str) -> Reply) -> Option<()> {
    socket.set_nodelay(true).ok()?;
    let mut connection = h2::server::handshake(socket).await.ok()?;
    let mut hanging = Vec::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        match script(request.method(), &request.uri().to_string()) {
            Reply::Status(status) => {
                // With these headers, a 429 is that of API Priority and Fairness.
                let response = Response::builder()
                    .status(status)
                    .header(CONTENT_TYPE, "text/plain")
                    .header(RETRY_AFTER, "30");
                let _ = respond.send_response(response.body(()).unwrap(), true);
            }
            Reply::Late(delay) => {
                tokio::spawn(async move {
                    sleep(delay).await;
                    let _ = respond.send_response(Response::new(()), true);
                });
            }
            Reply::Hang => hanging.push(respond),
            Reply::Reset(reason) => respond.send_reset(reason),
        }
    }
    Some(())
}

/// Returns when all endpoints are ready.
async fn start_cluster(spec: ClusterSpec) -> Arc<Cluster> {
    // Paused time jumps to the next timer even while a socket has data, so keep the jumps short.
    tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(5)).await;
        }
    });
    let cluster = Cluster::spawn(spec).unwrap();
    let is_ready = |endpoint: &crate::upstream::EndpointView| endpoint.probe == ProbeState::Ready;
    while !cluster.endpoints().iter().all(is_ready) {
        sleep(Duration::from_millis(100)).await;
    }
    cluster
}

/// The options of a request whose token is passed on.
fn options() -> Options<'static> {
    Options::new(Identity::CheckedByApiserver)
}

fn request(method: Method, path: &str) -> Request<Body> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(AUTHORIZATION, "Bearer client");
    request.body(Body::default()).unwrap()
}

fn info(request: &Request<Body>) -> RequestInfo {
    RequestInfo::parse(request.method(), request.uri(), request.headers()).unwrap()
}

/// How a request ended.
struct Outcome {
    /// `None` if the client gave up.
    status: Option<u16>,
    endpoint: Arc<str>,
}

fn context() -> RequestContext {
    RequestContext {
        connection: Arc::new(Connection::new(ADDRESS, ADDRESS, clock::now())),
        client: ADDRESS,
        id: RequestId(1),
        trace: None,
        received: clock::now(),
        user: Arc::new(UserInfo {
            name: USER.into(),
            ..UserInfo::default()
        }),
        impersonator: None,
        cancellation: None,
    }
}

async fn send(cluster: &Arc<Cluster>, request: Request<Body>) -> Outcome {
    send_with(cluster, options(), request).await
}

async fn send_with(
    cluster: &Arc<Cluster>,
    options: Options<'_>,
    request: Request<Body>,
) -> Outcome {
    let context = context();
    let info = info(&request);
    let mut served = None;
    let forwarding = forward(cluster, &context, &info, options, request, &mut served);
    let status = match timeout(DEADLINE, forwarding).await {
        Ok(Ok(response)) => Some(response.status().as_u16()),
        Ok(Err(refusal)) => Some(refusal.code.as_u16()),
        Err(_) => None,
    };
    Outcome {
        status,
        endpoint: served.unwrap().endpoint,
    }
}
