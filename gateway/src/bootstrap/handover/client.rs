//! The new process's side of a handover.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::Path;

use tokio::net::UnixStream;

use super::channel::Channel;
use super::{
    HELLO, HandoverError, LEAVING, PassedSocket, READY, RELEASE_STORE, SOCKETS, STORE_RELEASED,
    SUPERVISED, UNNAMED,
};
use crate::bootstrap::notify::is_supervised;

/// A takeover in progress. If it is dropped before [`HandoverClient::ready`], the old process keeps
/// serving.
pub(in crate::bootstrap) struct HandoverClient {
    channel: Channel,
}

impl HandoverClient {
    /// Requests the listening sockets of the process at `path`. Returns `None` if no process is
    /// running, in which case this is a normal start.
    pub(in crate::bootstrap) async fn begin(
        path: &Path,
    ) -> Result<Option<(Self, Vec<PassedSocket>)>, HandoverError> {
        let stream = match UnixStream::connect(path).await {
            Ok(stream) => stream,
            Err(error) if is_not_running(error.kind()) => return Ok(None),
            Err(source) => {
                return Err(HandoverError::Socket {
                    path: path.to_owned(),
                    source,
                });
            }
        };
        let mut channel = Channel::new(stream);
        channel.send(HELLO, &[]).await?;
        match channel.receive().await? {
            // The old process has just exited.
            None => Ok(None),
            Some((reply, sockets)) => {
                let mut words = reply.split(' ');
                if words.next() != Some(SOCKETS) {
                    return Err(HandoverError::Strange { said: reply });
                }
                let passed = sockets.into_iter().map(|socket| {
                    let name = words.next().filter(|name| *name != UNNAMED);
                    PassedSocket {
                        name: name.map(str::to_owned),
                        socket: TcpListener::from(socket),
                    }
                });
                let passed = passed.collect();
                if words.any(|word| word == SUPERVISED) && !is_supervised() {
                    return Err(HandoverError::Supervised);
                }
                Ok(Some((HandoverClient { channel }, passed)))
            }
        }
    }

    /// Waits until the old process has released the data directory.
    pub(in crate::bootstrap) async fn acquire_data_directory(
        &mut self,
    ) -> Result<(), HandoverError> {
        self.exchange(RELEASE_STORE, STORE_RELEASED).await
    }

    /// Reports that this process is ready, and waits until the old one has stopped accepting.
    pub(in crate::bootstrap) async fn ready(mut self) -> Result<(), HandoverError> {
        self.exchange(READY, LEAVING).await
    }

    /// Sends `request` and expects `expected` in reply. A disconnect counts as success, because a
    /// process that has exited holds neither the store nor the sockets.
    async fn exchange(&mut self, request: &str, expected: &str) -> Result<(), HandoverError> {
        if self.channel.send(request, &[]).await.is_err() {
            return Ok(());
        }
        match self.channel.receive().await? {
            None => Ok(()),
            Some((reply, _)) if reply == expected => Ok(()),
            Some((reply, _)) => Err(HandoverError::Strange { said: reply }),
        }
    }
}

/// Whether the path does not exist, or is a stale socket of a process that has exited.
fn is_not_running(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}
