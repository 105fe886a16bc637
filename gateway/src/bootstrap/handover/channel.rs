//! Sends one-line messages, with file descriptors attached, over a Unix socket. The two sides
//! strictly alternate, so a read never contains more than one message.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// The most sockets in one message. A process has at most four listeners.
const SOCKETS_MAX: usize = 8;

/// The longest message, in bytes. A longer one is treated as a disconnect.
const MESSAGE_BYTES_MAX: usize = 256;

#[cfg(target_os = "linux")]
const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL;
/// Rust's runtime ignores `SIGPIPE` anyway.
#[cfg(not(target_os = "linux"))]
const SEND_FLAGS: SendFlags = SendFlags::empty();

/// Child processes must not inherit the received sockets.
#[cfg(target_os = "linux")]
const RECEIVE_FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
/// macOS lacks `MSG_CMSG_CLOEXEC`, so the sockets are marked after they arrive.
#[cfg(not(target_os = "linux"))]
const RECEIVE_FLAGS: RecvFlags = RecvFlags::empty();

pub(super) struct Channel {
    stream: UnixStream,
}

impl Channel {
    pub(super) fn new(stream: UnixStream) -> Self {
        Channel { stream }
    }

    /// Sends a message with `sockets` attached.
    pub(super) async fn send(&self, message: &str, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
        let text = format!("{message}\n");
        let send = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            if !sockets.is_empty() && !control.push(SendAncillaryMessage::ScmRights(sockets)) {
                return Err(io::Error::other("too many sockets to hand over"));
            }
            let parts = [IoSlice::new(text.as_bytes())];
            Ok(sendmsg(&self.stream, &parts, &mut control, SEND_FLAGS)?)
        };
        let sent = self.stream.async_io(Interest::WRITABLE, send).await?;
        if sent == text.len() {
            Ok(())
        } else {
            Err(io::ErrorKind::WriteZero.into())
        }
    }

    /// Receives the next message and its sockets. Returns `None` if the peer has disconnected.
    pub(super) async fn receive(&mut self) -> io::Result<Option<(String, Vec<OwnedFd>)>> {
        let mut text = Vec::new();
        let mut sockets = Vec::new();
        while !text.ends_with(b"\n") {
            let mut buffer = [0; MESSAGE_BYTES_MAX];
            let mut receive = || {
                let mut space =
                    [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SOCKETS_MAX))];
                let mut control = RecvAncillaryBuffer::new(&mut space);
                let mut parts = [IoSliceMut::new(&mut buffer)];
                let received = recvmsg(&self.stream, &mut parts, &mut control, RECEIVE_FLAGS)?;
                for ancillary in control.drain() {
                    if let RecvAncillaryMessage::ScmRights(descriptors) = ancillary {
                        sockets.extend(descriptors);
                    }
                }
                #[cfg(not(target_os = "linux"))]
                for socket in &sockets {
                    rustix::io::fcntl_setfd(socket, rustix::io::FdFlags::CLOEXEC)?;
                }
                Ok(received.bytes)
            };
            let count = match self.stream.async_io(Interest::READABLE, &mut receive).await {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => 0,
                Err(error) => return Err(error),
            };
            if count == 0 || text.len() + count > MESSAGE_BYTES_MAX {
                return Ok(None);
            }
            text.extend_from_slice(buffer.get(..count).unwrap_or_default());
        }
        let message = String::from_utf8_lossy(&text).trim_end().to_owned();
        Ok(Some((message, sockets)))
    }

    /// The peer's PID, if the system reports it.
    pub(super) fn peer_pid(&self) -> Option<i32> {
        self.stream.peer_cred().ok()?.pid()
    }

    /// Whether the peer runs as the same user as this process.
    pub(super) fn is_same_user(&self) -> bool {
        let uid = rustix::process::geteuid().as_raw();
        self.stream.peer_cred().is_ok_and(|peer| peer.uid() == uid)
    }
}
