//! Accepts gRPC and plain HTTP connections, terminates TLS, and drains them on shutdown.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ServerConnection;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::access::{self, AccessEvent, AccessLog, BreakGlass, Permission};
use super::admission::{Budget, ResponseBudget};
use super::alarms::Alarms;
use super::calls::Calls;
use super::connection::{self, ConnectionContext, HANDSHAKE_TIMEOUT};
use super::counters::Counters;
use super::options::{EtcdOptions, ListenError, PROGRESS_INTERVAL_MIN};
use super::routes::routes;
use super::session::ClientSession;
use super::shared::{Member, Shared, replica_id};
use super::snapshot::SnapshotSlots;
use super::tls::Certificates;
use super::watch::progress_queue::ProgressPushes;
use crate::store::Store;

/// Pause after a failed accept, which mostly means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The limit on unsent bytes in the kernel, which would otherwise hold megabytes for a client that
/// does not read.
#[cfg(target_os = "linux")]
const UNSENT_MAX: u32 = 128 * 1024;

/// Bound ports, not yet served.
pub struct Listener {
    bound: Vec<Bound>,
    certificates: Option<Arc<Certificates>>,
    options: EtcdOptions,
    access_log: Option<Arc<dyn AccessLog>>,
}

/// One port.
struct Bound {
    socket: TcpListener,
    address: SocketAddr,
    is_tls: bool,
    only_http: bool,
}

impl Listener {
    /// Binds the ports and reads the certificates, so that errors show at startup.
    ///
    /// # Errors
    /// [`ListenError`] for plaintext where it is not allowed, unusable certificates, or a port in
    /// use.
    pub async fn bind(options: EtcdOptions) -> Result<Listener, ListenError> {
        Listener::over(options, Vec::new()).await
    }

    /// Like [`Listener::bind`], with sockets that are already bound. `taken` is matched in order to
    /// the sockets in `options`, and the rest are bound here.
    ///
    /// # Errors
    /// As for [`Listener::bind`].
    pub async fn over(
        options: EtcdOptions,
        taken: Vec<TcpListener>,
    ) -> Result<Listener, ListenError> {
        let mut taken = taken.into_iter();
        let certificates = match &options.tls {
            Some(files) => Some(Arc::new(Certificates::read(files)?)),
            None => None,
        };
        let mut bound = Vec::with_capacity(options.sockets.len());
        for socket in &options.sockets {
            let address = socket.address;
            let used = certificates.as_deref().filter(|_| !socket.is_plain);
            if !socket.only_http {
                check(address, used, &options)?;
            }
            let listening = match taken.next() {
                Some(socket) => Ok(socket),
                None => TcpListener::bind(address).await,
            };
            let listening = listening.and_then(|socket| Ok((socket.local_addr()?, socket)));
            let (address, listening) =
                listening.map_err(|source| ListenError::Bind { address, source })?;
            bound.push(Bound {
                socket: listening,
                address,
                is_tls: used.is_some(),
                only_http: socket.only_http,
            });
        }
        Ok(Listener {
            bound,
            certificates,
            options,
            access_log: None,
        })
    }

    /// Reports break-glass access to `log` instead of the process's log.
    #[must_use]
    pub fn with_access_log(mut self, log: Arc<dyn AccessLog>) -> Self {
        self.access_log = Some(log);
        self
    }

    /// The first bound address.
    ///
    /// # Panics
    /// If the options had no socket.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        let first = self.bound.first().map(|bound| bound.address);
        first.expect("options name a socket")
    }

    /// All bound addresses, in the order of the options.
    #[must_use]
    pub fn local_addrs(&self) -> Vec<SocketAddr> {
        self.bound.iter().map(|bound| bound.address).collect()
    }

    /// Serves `store` until `shutdown` is cancelled, then drains: it accepts no connections, ends
    /// streams with `Unavailable`, and gives other calls the drain timeout to finish.
    pub async fn serve(self, store: Store, shutdown: CancellationToken) {
        let drain_timeout = self.options.drain_timeout;
        let stopping = after_handover(&store, shutdown);
        let shared = Arc::new(self.shared(store, stopping));
        let glass = self.options.access.as_ref();
        if let Some(glass) = glass.and_then(|access| access.break_glass.as_ref()) {
            if glass.is_broken_at(SystemTime::now()) {
                log_access(self.access_log.as_ref(), &AccessEvent::Broken { glass });
            } else {
                tracing::warn!("break-glass mode has expired already; give it a later end");
            }
        }
        let connections = TaskTracker::new();
        let accepting = TaskTracker::new();
        let slots = Arc::new(Semaphore::new(self.options.connections_max));
        let all = routes(&shared);
        let http = super::http::routes(Arc::clone(&shared));
        let Listener {
            bound,
            certificates,
            options,
            access_log,
        } = self;
        let options = Arc::new(options);
        for bound in bound {
            let port = Port {
                shared: Arc::clone(&shared),
                certificates: certificates.clone().filter(|_| bound.is_tls),
                routes: if bound.only_http {
                    http.clone()
                } else {
                    all.clone()
                },
                http: http.clone(),
                only_http: bound.only_http,
                options: Arc::clone(&options),
                access_log: access_log.clone(),
            };
            accepting.spawn(accept(
                bound.socket,
                Arc::new(port),
                Arc::clone(&slots),
                connections.clone(),
            ));
        }
        accepting.close();
        accepting.wait().await;
        connections.close();
        if tokio::time::timeout(drain_timeout, connections.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                left = connections.len(),
                "drain timed out with etcd connections still open"
            );
        }
    }

    fn shared(&self, store: Store, stopping: CancellationToken) -> Shared {
        let options = &self.options;
        let urls = if options.advertise_urls.is_empty() {
            let of = |bound: &Bound| {
                let scheme = if bound.is_tls { "https" } else { "http" };
                format!("{scheme}://{}", bound.address)
            };
            let bound = self.bound.iter().filter(|bound| !bound.only_http);
            bound.map(of).collect()
        } else {
            options.advertise_urls.clone()
        };
        let mut member = Member::new(options.name.clone(), urls, options.peer_urls.clone());
        if let Some(status) = store.replica_status() {
            member.id = replica_id(&status.url);
        }
        Shared {
            store,
            member,
            counters: Counters::default(),
            calls: Calls::default(),
            alarms: Alarms::default(),
            progress_pushes: ProgressPushes::default(),
            response_budget: ResponseBudget::new(options.answer_bytes_max),
            snapshots: SnapshotSlots::default(),
            bodies: Budget::of_listener(),
            stopping,
            progress_interval: options.progress_interval.max(PROGRESS_INTERVAL_MIN),
            write_timeout: options.write_timeout,
            txn_ops_max: options.txn_ops_max,
            request_bytes_max: options.request_bytes_max,
        }
    }
}

/// A token for the drain. A replica hands over first, so that requests which its followers have
/// already sent still reach the next leader.
fn after_handover(store: &Store, shutdown: CancellationToken) -> CancellationToken {
    if !store.is_replicated() {
        return shutdown.child_token();
    }
    let stopping = CancellationToken::new();
    let store = store.clone();
    let drain = stopping.clone();
    tokio::spawn(async move {
        shutdown.cancelled().await;
        store.hand_over().await;
        drain.cancel();
    });
    stopping
}

/// Checks that the TLS and access options allow serving the full API on this address.
fn check(
    address: SocketAddr,
    certificates: Option<&Certificates>,
    options: &EtcdOptions,
) -> Result<(), ListenError> {
    let is_loopback = address.ip().is_loopback();
    let has_client_auth = certificates.is_some_and(Certificates::requires_client_certificate);
    match certificates {
        _ if options.access.is_some() && !has_client_auth => {
            Err(ListenError::AccessWithoutNames { address })
        }
        Some(_) if !has_client_auth && !options.insecure_anonymous => Err(ListenError::NoClientCa),
        Some(_) => Ok(()),
        None if options.insecure_anonymous => Ok(()),
        None if !options.insecure_loopback => Err(ListenError::NoTls { address }),
        None if !is_loopback => Err(ListenError::NotLoopback { address }),
        None => Ok(()),
    }
}

fn log_access(log: Option<&Arc<dyn AccessLog>>, event: &AccessEvent<'_>) {
    if let Some(log) = log {
        return log.note(event);
    }
    match event {
        AccessEvent::Broken { glass } => {
            tracing::warn!(reason = glass.reason, until = ?glass.until, "break-glass mode is enabled");
        }
        AccessEvent::Admitted { glass, name, peer } => {
            tracing::warn!(reason = glass.reason, name, %peer, "write access granted through break-glass mode");
        }
    }
}

/// What the connections of one port share.
struct Port {
    shared: Arc<Shared>,
    certificates: Option<Arc<Certificates>>,
    /// All routes of the port. HTTP/1.1 gets only those in `http`.
    routes: axum::Router,
    http: axum::Router,
    only_http: bool,
    options: Arc<EtcdOptions>,
    access_log: Option<Arc<dyn AccessLog>>,
}

async fn accept(
    socket: TcpListener,
    port: Arc<Port>,
    slots: Arc<Semaphore>,
    connections: TaskTracker,
) {
    loop {
        // Take a slot before accepting, so that excess clients wait in the kernel's backlog.
        let slot = tokio::select! {
            biased;
            // Accept no more clients once the drain has started.
            () = port.shared.stopping.cancelled() => return,
            slot = Arc::clone(&slots).acquire_owned() => slot,
        };
        // The semaphore is never closed.
        let Ok(slot) = slot else { return };
        let accepted = tokio::select! {
            biased;
            () = port.shared.stopping.cancelled() => return,
            accepted = socket.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                connections.spawn(connection(stream, peer, Arc::clone(&port), slot));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an etcd client");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Sets the socket options. The connection works even if this fails.
fn tune(stream: &TcpStream) -> std::io::Result<()> {
    // Responses are written whole, so Nagle's algorithm would only delay them.
    stream.set_nodelay(true)?;
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_MAX)?;
    Ok(())
}

async fn connection(
    stream: TcpStream,
    peer: SocketAddr,
    port: Arc<Port>,
    slot: OwnedSemaphorePermit,
) {
    let counters = &port.shared.counters;
    counters.connections.up();
    if let Err(error) = tune(&stream) {
        tracing::debug!(%peer, %error, "socket option not set");
    }
    match &port.certificates {
        None => connection::serve(stream, peer, port.context(None, peer)).await,
        Some(certificates) => {
            let handshake = certificates.acceptor().accept(stream);
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
                Ok(Ok(stream)) => {
                    let (_socket, session) = stream.get_ref();
                    let name = name_of(session);
                    let context = port.context(name.as_deref(), peer);
                    connection::serve(stream, peer, context).await;
                }
                // TLS errors have this kind. Other errors are disconnects, of which a starting
                // kube-apiserver causes dozens.
                Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
                    let ca_file = certificates.client_ca_file();
                    let ca_file = ca_file.map(|path| tracing::field::display(path.display()));
                    tracing::info!(%peer, %error, ca_file, "refused an etcd client's handshake");
                }
                Ok(Err(error)) => {
                    tracing::debug!(%peer, %error, "an etcd client disconnected before its handshake");
                }
                Err(_elapsed) => {
                    tracing::info!(%peer, "an etcd client's handshake timed out");
                }
            }
        }
    }
    counters.connections.down();
    drop(slot);
}

fn name_of(session: &ServerConnection) -> Option<String> {
    let chain = session.peer_certificates()?;
    access::common_name(chain.first()?)
}

impl Port {
    fn context(&self, name: Option<&str>, peer: SocketAddr) -> ConnectionContext {
        let permission = self.permission(name, peer);
        ConnectionContext {
            shared: Arc::clone(&self.shared),
            options: Arc::clone(&self.options),
            routes: self.routes.clone(),
            http: self.http.clone(),
            session: Arc::new(ClientSession::new(Arc::clone(&self.shared), permission)),
        }
    }

    /// Decides the client's permission, and logs break-glass access.
    fn permission(&self, name: Option<&str>, peer: SocketAddr) -> Permission {
        if self.only_http {
            // Clients of this port are not authenticated, so deny their gRPC calls.
            return Permission::Nothing;
        }
        let permission = Permission::of(name, self.options.access.as_ref());
        if let Permission::BreakGlass(glass, _) = &permission
            && glass.is_broken_at(SystemTime::now())
        {
            let glass: &BreakGlass = glass;
            let name = name.unwrap_or_default();
            log_access(
                self.access_log.as_ref(),
                &AccessEvent::Admitted { glass, name, peer },
            );
        }
        permission
    }
}
