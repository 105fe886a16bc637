//! The two routes to the API, and a client's connection over one of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use serde_json::Value;
use sluice_e2e::client::{Client, ClientError, Http2};

use super::cluster::{BALANCER, CLUSTER_IP};

/// That of a kubelet's renewal.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// The cluster's `controlPlaneEndpoint`.
    Balancer,
    /// The endpoints of the `kubernetes` Service that kube-proxy knows, in turn.
    Service,
}

/// Who is at the other end of a connection, as its certificate shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    Gateway,
    Apiserver,
}

/// The addresses of an EndpointSlice that kube-proxy would use, in order and with their port.
pub(super) fn ready_endpoints(slice: &Value) -> Vec<String> {
    let ports = slice["ports"].as_array().into_iter().flatten();
    let mut addresses = Vec::new();
    for port in ports.filter(|port| port["name"] == "https") {
        for endpoint in slice["endpoints"].as_array().into_iter().flatten() {
            if endpoint["conditions"]["ready"] != false {
                let ip = endpoint["addresses"][0].as_str().unwrap();
                addresses.push(format!("{ip}:{}", port["port"]));
            }
        }
    }
    addresses.sort();
    addresses
}

/// What all clients share.
pub(super) struct Network {
    apiserver_certificate: CertificateDer<'static>,
    /// kube-proxy's view of the Service.
    pub(super) endpoints: Mutex<Vec<String>>,
    service_dials: AtomicUsize,
}

impl Network {
    pub(super) fn new(apiserver_certificate: CertificateDer<'static>) -> Self {
        Network {
            apiserver_certificate,
            endpoints: Mutex::default(),
            service_dials: AtomicUsize::new(0),
        }
    }

    fn aim(&self, client: Client, route: Route) -> Result<Client, ClientError> {
        if route == Route::Balancer {
            let client = client.with_server_name(BALANCER);
            return Ok(client.with_address(&format!("{BALANCER}:6443")));
        }
        let endpoints = self.endpoints.lock();
        let dials = self.service_dials.fetch_add(1, Ordering::Relaxed);
        let index = dials.checked_rem(endpoints.len());
        let index = index.ok_or("the Service has no endpoint")?;
        let client = client.with_server_name(CLUSTER_IP);
        Ok(client.with_address(&endpoints[index]))
    }
}

struct Connection {
    client: Client,
    http2: Http2,
    server: Server,
}

/// The outcome of one request other than a watch.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) ended: Instant,
    /// Who responded successfully, or the error.
    pub(super) result: Result<Server, String>,
}

/// One client. As client-go does, it keeps its connection whatever the responses say, and dials again
/// only when the server has closed it or sent GOAWAY.
pub(super) struct Session {
    pub(super) name: String,
    pub(super) route: Route,
    credential: Client,
    network: Arc<Network>,
    connection: tokio::sync::Mutex<Option<Arc<Connection>>>,
    /// The other end of each connection so far.
    pub(super) servers: Mutex<Vec<Server>>,
    pub(super) outcomes: Mutex<Vec<Outcome>>,
}

impl Session {
    pub(super) fn new(
        name: &str,
        route: Route,
        credential: Client,
        network: &Arc<Network>,
    ) -> Self {
        Session {
            name: name.to_owned(),
            route,
            credential,
            network: Arc::clone(network),
            connection: tokio::sync::Mutex::default(),
            servers: Mutex::default(),
            outcomes: Mutex::default(),
        }
    }

    async fn dial(&self) -> Result<Connection, ClientError> {
        let client = self.network.aim(self.credential.clone(), self.route)?;
        let stream = client.connect_tls("h2").await?;
        let presented = &stream.get_ref().1.peer_certificates().unwrap()[0];
        let server = if *presented == self.network.apiserver_certificate {
            Server::Apiserver
        } else {
            Server::Gateway
        };
        self.servers.lock().push(server);
        let http2 = client.http2_over(stream).await?;
        Ok(Connection {
            client,
            http2,
            server,
        })
    }

    async fn connected(&self) -> Result<Arc<Connection>, ClientError> {
        let mut current = self.connection.lock().await;
        if current.is_none() {
            *current = Some(Arc::new(self.dial().await?));
        }
        Ok(Arc::clone(current.as_ref().unwrap()))
    }

    pub(super) async fn disconnect(&self) {
        *self.connection.lock().await = None;
    }

    async fn open_once(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
    ) -> Result<(Server, Response<Incoming>), ClientError> {
        let connection = self.connected().await?;
        let request = connection.client.request(method, path);
        let request = request.header("content-type", "application/json");
        let opened = connection.http2.open(request.body(Full::new(body))?).await;
        if opened.is_err() {
            let mut current = self.connection.lock().await;
            current.take_if(|current| Arc::ptr_eq(current, &connection));
        }
        Ok((connection.server, opened?))
    }

    /// Sends a request, and sends it again if an earlier connection turns out to be closed.
    pub(super) async fn open(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
    ) -> Result<(Server, Response<Incoming>), ClientError> {
        let was_connected = self.connection.lock().await.is_some();
        match self.open_once(method, path, body.clone()).await {
            Err(_) if was_connected => self.open_once(method, path, body).await,
            opened => opened,
        }
    }

    /// Returns the server and the object, if the request succeeds in time.
    pub(super) async fn send(
        &self,
        method: &str,
        path: &str,
        body: Bytes,
    ) -> Result<(Server, Value), ClientError> {
        let exchange = async {
            let (server, response) = self.open(method, path, body).await?;
            let status = response.status();
            let body = response.into_body().collect().await?.to_bytes();
            if !status.is_success() {
                let body = String::from_utf8_lossy(&body);
                return Err(format!("{status} from the {server:?}: {body}").into());
            }
            Ok((server, serde_json::from_slice(&body)?))
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await?
    }

    pub(super) fn record(&self, result: &Result<(Server, Value), ClientError>) {
        let result = match result {
            Ok((server, _)) => Ok(*server),
            Err(error) => Err(error.to_string()),
        };
        let ended = Instant::now();
        self.outcomes.lock().push(Outcome { ended, result });
    }
}
