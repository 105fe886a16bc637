//! Connects to whichever of a host's addresses accepts first, with staggered attempts (RFC 8305).
//!
//! Go and hyper-util divide the timeout among the addresses of a family instead. Our timeouts are a
//! tenth of client-go's, so one silent address would use up most of a probe's.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;

/// How long an attempt runs before the next one starts beside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Orders the attempts for one host.
#[derive(Debug, Default)]
pub(crate) struct Dialer {
    /// Addresses that failed or were slow, the latest last. They are tried after the others, so
    /// that a dial continues where one that timed out has stopped. Bounded by the host's addresses.
    skipped: Mutex<Vec<SocketAddr>>,
}

impl Dialer {
    /// Returns the first connection, or the first error if all addresses fail.
    pub(super) async fn dial<T, F: Future<Output = io::Result<T>>>(
        &self,
        mut addresses: Vec<SocketAddr>,
        connect: impl Fn(SocketAddr) -> F,
    ) -> io::Result<T> {
        self.sort(&mut addresses);
        let mut attempts = FuturesUnordered::new();
        let mut first_error = None;
        for address in addresses {
            attempts.push(connect(address));
            match tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some(Ok(connection))) => return Ok(connection),
                Ok(Some(Err(error))) => first_error = first_error.or(Some(error)),
                Ok(None) | Err(_) => {}
            }
            self.skip(address);
        }
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(connection) => return Ok(connection),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| io::Error::other("the host has no address")))
    }

    fn sort(&self, addresses: &mut [SocketAddr]) {
        let mut skipped = self.skipped.lock();
        skipped.retain(|address| addresses.contains(address));
        addresses.sort_by_key(|address| skipped.iter().position(|other| other == address));
    }

    fn skip(&self, address: SocketAddr) {
        let mut skipped = self.skipped.lock();
        skipped.retain(|other| *other != address);
        skipped.push(address);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    const ACCEPTING: u16 = 1;
    const REFUSING: u16 = 2;
    const SLOW: u16 = 3;
    const SILENT: u16 = 4;

    async fn connect(address: SocketAddr) -> io::Result<u16> {
        match address.port() {
            ACCEPTING => {}
            REFUSING => return Err(io::ErrorKind::ConnectionRefused.into()),
            SLOW => sleep(Duration::from_secs(1)).await,
            _ => std::future::pending().await,
        }
        Ok(address.port())
    }

    /// The port that was reached within two seconds, and the milliseconds spent.
    async fn dial(dialer: &Dialer, ports: &[u16]) -> (Option<u16>, u128) {
        let addresses = ports.iter().map(|&port| ([127, 0, 0, 1], port).into());
        let dialing = dialer.dial(addresses.collect(), connect);
        let began = Instant::now();
        let dialed = timeout(Duration::from_secs(2), dialing).await;
        (
            dialed.ok().and_then(Result::ok),
            began.elapsed().as_millis(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn any_working_address_is_reached() {
        let cases = [
            ([REFUSING, ACCEPTING], (Some(ACCEPTING), 0)),
            ([SILENT, ACCEPTING], (Some(ACCEPTING), 250)),
            ([SLOW, SILENT], (Some(SLOW), 1000)),
            ([SLOW, REFUSING], (Some(SLOW), 1000)),
            ([REFUSING, REFUSING], (None, 0)),
        ];
        for (ports, expected) in cases {
            assert_eq!(dial(&Dialer::default(), &ports).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_addresses_are_tried_last_even_after_a_timeout() {
        let ports: Vec<u16> = (SILENT..SILENT + 10).chain([ACCEPTING]).collect();
        let dialer = Dialer::default();
        assert_eq!(dial(&dialer, &ports).await.0, None);
        assert_eq!(dial(&dialer, &ports).await.0, Some(ACCEPTING));
        assert_eq!(dial(&dialer, &ports).await, (Some(ACCEPTING), 0));
    }
}
