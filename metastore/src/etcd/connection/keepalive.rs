//! Detects a dead peer: pings an idle connection, and closes it if no acknowledgement arrives.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep};

/// The keepalive state of one connection.
pub(super) struct Keepalive {
    pings: PingPong,
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    bytes_read: u64,
    /// When `bytes_read` last changed.
    last_read: Instant,
    awaits_pong: bool,
}

impl Keepalive {
    pub(super) fn new(pings: PingPong, interval: Duration, timeout: Duration) -> Self {
        Keepalive {
            pings,
            interval,
            timeout,
            timer: Box::pin(tokio::time::sleep(interval)),
            bytes_read: 0,
            last_read: Instant::now(),
            awaits_pong: false,
        }
    }

    /// Ready when the peer is dead. `bytes_read` is the number of bytes read from it so far.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, bytes_read: u64) -> Poll<()> {
        if bytes_read != self.bytes_read {
            self.bytes_read = bytes_read;
            self.last_read = Instant::now();
        }
        loop {
            if self.awaits_pong && self.pings.poll_pong(cx).is_ready() {
                self.awaits_pong = false;
                self.timer.as_mut().reset(Instant::now() + self.interval);
            }
            ready!(self.timer.as_mut().poll(cx));
            let due = self.last_read + self.interval;
            if self.awaits_pong {
                return Poll::Ready(());
            } else if due > Instant::now() {
                self.timer.as_mut().reset(due);
            } else if self.pings.send_ping(Ping::opaque()).is_ok() {
                self.awaits_pong = true;
                self.timer.as_mut().reset(Instant::now() + self.timeout);
            } else {
                // The connection is closing, which its own poll reports.
                self.timer.as_mut().reset(Instant::now() + self.interval);
            }
        }
    }
}
