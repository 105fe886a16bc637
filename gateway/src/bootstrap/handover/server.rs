//! The old process's side of a handover: listens on the upgrade socket and passes the new process's
//! requests to the shutdown logic.

use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::channel::Channel;
use super::{
    HELLO, HandoverError, LEAVING, PassedSocket, READY, RELEASE_STORE, SOCKETS, STORE_RELEASED,
    SUPERVISED, UNNAMED,
};
use crate::bootstrap::activation;
use crate::bootstrap::notify::is_supervised;

/// How long a peer may take to send its first message. A new process sends it at once.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A request from the new process.
pub(in crate::bootstrap) enum HandoverRequest {
    /// Close the store, and reply once the data directory is unlocked.
    ReleaseStore(oneshot::Sender<()>),
    /// Stop accepting connections.
    StopAccepting {
        /// The new process's PID.
        successor: Option<i32>,
        /// Signalled once this process has stopped accepting.
        stopped: oneshot::Sender<()>,
    },
    /// The new process disconnected after it had asked for the data directory.
    Aborted,
}

/// Accepts new processes on the upgrade socket, one at a time.
pub(in crate::bootstrap) struct HandoverServer {
    requests: mpsc::Receiver<HandoverRequest>,
    sockets: Arc<Mutex<Vec<PassedSocket>>>,
    task: JoinHandle<()>,
}

impl HandoverServer {
    /// Listens at `path` for a new process to pass `sockets` to.
    pub(in crate::bootstrap) fn listen(
        path: &Path,
        sockets: Vec<PassedSocket>,
    ) -> Result<Self, HandoverError> {
        let socket_error = |source| HandoverError::Socket {
            path: path.to_owned(),
            source,
        };
        // This process holds the listening addresses, so an existing file is a predecessor's.
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(socket_error(error));
            }
            _ => {}
        }
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(socket_error)?;
        }
        let listener = UnixListener::bind(path).map_err(socket_error)?;
        let owner_only = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(path, owner_only).map_err(socket_error)?;
        let (sender, requests) = mpsc::channel(1);
        let sockets = Arc::new(Mutex::new(sockets));
        let task = tokio::spawn(accept(listener, Arc::clone(&sockets), sender));
        Ok(HandoverServer {
            requests,
            sockets,
            task,
        })
    }

    /// Closes the socket with this address. A new process then binds the address itself.
    pub(in crate::bootstrap) fn withdraw(&self, address: Option<SocketAddr>) {
        let is_other = |it: &PassedSocket| it.socket.local_addr().ok() != address;
        self.sockets.lock().retain(is_other);
    }

    /// Handles the next request in the background, for use during shutdown. Calls `leave` if the
    /// new process is ready.
    pub(in crate::bootstrap) fn handle_in_background(
        &mut self,
        leave: impl FnOnce() + Send + 'static,
    ) {
        // The task takes the receiver, and leaves a closed one behind.
        let (_, closed) = mpsc::channel(1);
        let mut requests = std::mem::replace(&mut self.requests, closed);
        tokio::spawn(async move {
            match requests.recv().await {
                Some(HandoverRequest::StopAccepting { stopped, .. }) => {
                    leave();
                    let _ = stopped.send(()); // fails only if the server has stopped
                }
                // Never reply: the new process gets the data directory when this one exits.
                Some(HandoverRequest::ReleaseStore(mut released)) => released.closed().await,
                Some(HandoverRequest::Aborted) | None => {}
            }
        });
    }

    /// Waits for the next request.
    ///
    /// Cancel safe.
    pub(in crate::bootstrap) async fn next(&mut self) -> HandoverRequest {
        match self.requests.recv().await {
            Some(request) => request,
            // The accept task has finished, so no further request can arrive.
            None => std::future::pending().await,
        }
    }
}

impl Drop for HandoverServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(
    listener: UnixListener,
    sockets: Arc<Mutex<Vec<PassedSocket>>>,
    sender: mpsc::Sender<HandoverRequest>,
) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the upgrade socket");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let mut channel = Channel::new(stream);
        // This process cannot go on with a closed store, so it must learn if the peer gives up.
        let mut has_store = false;
        match serve_peer(&mut channel, &sockets, &sender, &mut has_store).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "the connection to the new process failed"),
        }
        if has_store {
            // This fails only if this process is already shutting down.
            let _ = sender.send(HandoverRequest::Aborted).await;
        }
    }
}

/// Runs the protocol with one peer, and returns whether it took over. `has_store` is left set if
/// the peer asked for the store and did not finish.
async fn serve_peer(
    channel: &mut Channel,
    sockets: &Mutex<Vec<PassedSocket>>,
    sender: &mpsc::Sender<HandoverRequest>,
    has_store: &mut bool,
) -> std::io::Result<bool> {
    let hello = tokio::time::timeout(HELLO_TIMEOUT, channel.receive()).await;
    let is_hello = matches!(hello, Ok(Ok(Some((message, _)))) if message == HELLO);
    let successor = channel.peer_pid();
    if !is_hello || !channel.is_same_user() {
        tracing::warn!(?successor, "unexpected message on the upgrade socket");
        return Ok(false);
    }
    tracing::info!(
        ?successor,
        "handing the listening sockets over to the new process"
    );
    // Duplicate the sockets, so that the lock is not held while they are sent.
    let copies: Result<Vec<_>, _> = sockets.lock().iter().map(PassedSocket::try_clone).collect();
    let sockets = copies?;
    let borrowed: Vec<_> = sockets.iter().map(|it| it.socket.as_fd()).collect();
    channel.send(&sockets_message(&sockets), &borrowed).await?;
    // Otherwise these duplicates would keep a withdrawn socket listening.
    drop(sockets);
    while let Some((message, _)) = channel.receive().await? {
        let (done, finished) = oneshot::channel();
        let (request, reply) = match message.as_str() {
            RELEASE_STORE => {
                *has_store = true;
                (HandoverRequest::ReleaseStore(done), STORE_RELEASED)
            }
            READY => {
                let stopped = done;
                (
                    HandoverRequest::StopAccepting { successor, stopped },
                    LEAVING,
                )
            }
            _ => return Ok(false),
        };
        if sender.send(request).await.is_err() || finished.await.is_err() {
            return Ok(false);
        }
        if reply == LEAVING {
            // The takeover is final even if the reply cannot be sent.
            *has_store = false;
        }
        channel.send(reply, &[]).await?;
        if reply == LEAVING {
            return Ok(true);
        }
    }
    tracing::warn!(
        ?successor,
        "the new process disconnected before it was ready"
    );
    Ok(false)
}

impl PassedSocket {
    pub(in crate::bootstrap) fn try_clone(&self) -> std::io::Result<Self> {
        Ok(PassedSocket {
            name: self.name.clone(),
            socket: self.socket.try_clone()?,
        })
    }
}

fn sockets_message(sockets: &[PassedSocket]) -> String {
    let mut message = SOCKETS.to_owned();
    if is_supervised() || sockets.iter().any(|it| it.name.is_some()) {
        for socket in sockets {
            message.push(' ');
            message.push_str(socket.name.as_deref().unwrap_or(UNNAMED));
        }
    }
    if is_supervised() {
        message.push(' ');
        message.push_str(SUPERVISED);
    }
    message
}

/// Starts a new process with the same program path and arguments, plus `--upgrade`. If it fails,
/// its PID is sent to `failed`.
pub(in crate::bootstrap) fn spawn_successor(
    failed: watch::Sender<Option<i32>>,
) -> std::io::Result<()> {
    const UPGRADE: &str = "--upgrade";
    let mut args = std::env::args_os();
    // Not `current_exe`, which on Linux refers to the old binary after it has been replaced.
    let program = args.next().unwrap_or_default();
    let mut command = tokio::process::Command::new(program);
    command.args(args.filter(|arg| arg != UPGRADE)).arg(UPGRADE);
    for variable in activation::VARIABLES {
        command.env_remove(variable);
    }
    let mut child = command.spawn()?;
    tracing::info!(process = child.id(), "started the new process");
    let pid = child.id().and_then(|it| i32::try_from(it).ok());
    tokio::spawn(async move {
        if let Ok(status) = child.wait().await {
            tracing::warn!(%status, "the new process exited");
            if !status.success() {
                failed.send_replace(pid);
            }
        }
    });
    Ok(())
}
