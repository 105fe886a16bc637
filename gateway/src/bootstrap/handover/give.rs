//! The side of the old process.

use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::line::Line;
use super::{
    HELLO, Handed, HandoverError, LEAVING, NAMELESS, READY, SOCKETS, STORE_FREE, STORE_WANTED,
};
use crate::bootstrap::activation;

/// For the first word: a process that wants to take over has it ready.
const HELLO_MAX: Duration = Duration::from_secs(5);

/// After an accept failed, before the next.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What the next process asks for.
pub(in crate::bootstrap) enum Asked {
    /// The data directory; the answer says that it is free.
    Store(oneshot::Sender<()>),
    /// That nothing is accepted here any more; the answer says so.
    Leave {
        /// The next process.
        successor: Option<i32>,
        /// The answer.
        left: oneshot::Sender<()>,
    },
    /// Nothing any more: it went away after it was given the data directory.
    Gone,
}

/// Waits for the next process, one at a time.
pub(in crate::bootstrap) struct Giver {
    asked: mpsc::Receiver<Asked>,
    sockets: Arc<Mutex<Vec<Handed>>>,
    task: JoinHandle<()>,
}

impl Giver {
    /// Listens at `path` for somebody who wants these sockets. What lies there is an ended
    /// process's: whoever has the addresses is the only one of its kind.
    pub(in crate::bootstrap) fn listen(
        path: &Path,
        sockets: Vec<Handed>,
    ) -> Result<Self, HandoverError> {
        let fault = |source| HandoverError::Socket {
            path: path.to_owned(),
            source,
        };
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(fault(error)),
            _ => {}
        }
        if let Some(directory) = path.parent() {
            std::fs::create_dir_all(directory).map_err(fault)?;
        }
        let listener = UnixListener::bind(path).map_err(fault)?;
        let own_only = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(path, own_only).map_err(fault)?;
        let (ask, asked) = mpsc::channel(1);
        let sockets = Arc::new(Mutex::new(sockets));
        let task = tokio::spawn(accept(listener, Arc::clone(&sockets), ask));
        Ok(Giver {
            asked,
            sockets,
            task,
        })
    }

    /// Keeps no socket of this address open any more; the next process binds it by itself.
    pub(in crate::bootstrap) fn withdraw(&self, address: Option<SocketAddr>) {
        let is_other = |it: &Handed| it.socket.local_addr().ok() != address;
        self.sockets.lock().retain(is_other);
    }

    /// Answers by itself from now on. Who wants the data directory has it with this process's end.
    pub(in crate::bootstrap) fn leave_when_asked(&mut self, leave: impl FnOnce() + Send + 'static) {
        let mut asked = std::mem::replace(&mut self.asked, mpsc::channel(1).1);
        tokio::spawn(async move {
            match asked.recv().await {
                Some(Asked::Leave { left, .. }) => {
                    leave();
                    let _ = left.send(()); // or it is gone
                }
                Some(Asked::Store(mut free)) => free.closed().await,
                Some(Asked::Gone) | None => {}
            }
        });
    }

    /// What is asked for next.
    ///
    /// # Cancellation
    /// Loses nothing.
    pub(in crate::bootstrap) async fn next(&mut self) -> Asked {
        match self.asked.recv().await {
            Some(asked) => asked,
            // Its task is over, and with it the chance of a handover.
            None => std::future::pending().await,
        }
    }
}

impl Drop for Giver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(
    listener: UnixListener,
    sockets: Arc<Mutex<Vec<Handed>>>,
    ask: mpsc::Sender<Asked>,
) {
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the upgrade socket");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let mut line = Line::new(stream);
        let mut has_store = false;
        match talk(&mut line, &sockets, &ask, &mut has_store).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "the connection to the new process failed"),
        }
        if has_store {
            // An error means that this process is ending anyway.
            let _ = ask.send(Asked::Gone).await;
        }
    }
}

/// Serves one who wants to take over; true once it has.
async fn talk(
    line: &mut Line,
    sockets: &Mutex<Vec<Handed>>,
    ask: &mpsc::Sender<Asked>,
    has_store: &mut bool,
) -> std::io::Result<bool> {
    let hello = tokio::time::timeout(HELLO_MAX, line.hear()).await;
    let is_known = matches!(hello, Ok(Ok(Some((word, _)))) if word == HELLO);
    let successor = line.process();
    if !is_known || !line.is_own() {
        tracing::warn!(?successor, "unexpected message on the upgrade socket");
        return Ok(false);
    }
    tracing::info!(
        ?successor,
        "handing the listening sockets over to the new process"
    );
    let sockets = copies(&sockets.lock())?;
    let borrowed: Vec<_> = sockets.iter().map(|it| it.socket.as_fd()).collect();
    line.say(&words(&sockets), &borrowed).await?;
    drop(sockets);
    while let Some((word, _)) = line.hear().await? {
        let (answer, answered) = oneshot::channel();
        let (asked, word) = match word.as_str() {
            STORE_WANTED => {
                *has_store = true;
                (Asked::Store(answer), STORE_FREE)
            }
            READY => {
                let left = answer;
                (Asked::Leave { successor, left }, LEAVING)
            }
            _ => return Ok(false),
        };
        if ask.send(asked).await.is_err() || answered.await.is_err() {
            return Ok(false);
        }
        if word == LEAVING {
            *has_store = false;
        }
        line.say(word, &[]).await?;
        if word == LEAVING {
            return Ok(true);
        }
    }
    tracing::warn!(
        ?successor,
        "the new process disconnected before it was ready"
    );
    Ok(false)
}

/// The same once more, so that nothing is locked while they are sent.
fn copies(sockets: &[Handed]) -> std::io::Result<Vec<Handed>> {
    let copy = |it: &Handed| {
        Ok(Handed {
            name: it.name.clone(),
            socket: it.socket.try_clone()?,
        })
    };
    sockets.iter().map(copy).collect()
}

/// What is said with the sockets.
fn words(sockets: &[Handed]) -> String {
    let mut words = SOCKETS.to_owned();
    if sockets.iter().any(|it| it.name.is_some()) {
        for it in sockets {
            words.push(' ');
            words.push_str(it.name.as_deref().unwrap_or(NAMELESS));
        }
    }
    words
}

/// Starts this program again, from the file it was started from, with the same arguments, to take
/// over from this process.
pub(in crate::bootstrap) fn spawn_successor() -> std::io::Result<()> {
    const UPGRADE: &str = "--upgrade";
    let mut args = std::env::args_os();
    let program = args.next().unwrap_or_default();
    let mut command = tokio::process::Command::new(program);
    command.args(args.filter(|arg| arg != UPGRADE)).arg(UPGRADE);
    for variable in activation::VARIABLES {
        command.env_remove(variable);
    }
    let mut child = command.spawn()?;
    tracing::info!(process = child.id(), "started the new process");
    tokio::spawn(async move {
        if let Ok(status) = child.wait().await {
            tracing::warn!(%status, "the new process exited");
        }
    });
    Ok(())
}
