//! Resolves an endpoint's host name, so that a slow name server does not look like a dead apiserver.
//!
//! A lookup takes five seconds for each silent name server, which exceeds the timeouts of connects
//! and probes. It therefore runs in its own task, one at a time for each endpoint. While lookups are
//! slow or fail, connections go to the last known addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::Instant;

/// As long as client-go allows for a dial.
pub(in crate::upstream) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A working name server responds within this time, so a changed name takes effect at once.
const REFRESH_WAIT: Duration = Duration::from_millis(250);

type Lookup = Box<dyn Fn() -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

type Resolved = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// Finds the addresses of one host.
pub(crate) struct Resolver {
    /// `None` if the host is an IP address.
    lookup: Option<Lookup>,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// The last known addresses, or else the last error. `None` until a lookup has finished.
    resolved: Option<Resolved>,
    running_since: Option<Instant>,
}

impl Resolver {
    pub(in crate::upstream) fn new(host: &str, port: u16) -> Self {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Resolver {
                lookup: None,
                state: watch::Sender::new(State {
                    resolved: Some(Ok(vec![(ip, port).into()])),
                    running_since: None,
                }),
            };
        }
        let host = host.to_owned();
        Resolver::with_lookup(Box::new(move || {
            let name = (host.clone(), port);
            Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.collect()) })
        }))
    }

    fn with_lookup(lookup: Lookup) -> Self {
        Resolver {
            lookup: Some(lookup),
            state: watch::Sender::new(State::default()),
        }
    }

    /// Waits until the first lookup has finished. Callers start their timeouts after this.
    pub(in crate::upstream) async fn first_lookup(&self) {
        let is_first = self.state.borrow().resolved.is_none();
        if is_first {
            // Boxed, because this is rare and would enlarge the future of every request.
            drop(Box::pin(self.addresses()).await);
        }
    }

    /// The addresses to connect to. Cancel-safe: the lookup continues for the next caller.
    pub(super) async fn addresses(&self) -> Resolved {
        if let Some(lookup) = &self.lookup {
            let has_addresses = matches!(self.state.borrow().resolved, Some(Ok(_)));
            let started = self.start(lookup);
            let mut changes = self.state.subscribe();
            let finished = changes.wait_for(|state| state.running_since != Some(started));
            if has_addresses {
                drop(tokio::time::timeout_at(started + REFRESH_WAIT, finished).await);
            } else {
                drop(finished.await);
            }
        }
        let resolved = self.state.borrow().resolved.clone();
        resolved.expect("a finished lookup leaves a result")
    }

    /// Starts a lookup unless one is running, and returns when that one began.
    fn start(&self, lookup: &Lookup) -> Instant {
        let mut started = Instant::now();
        let is_new = self.state.send_if_modified(|state| {
            let is_idle = state.running_since.is_none();
            started = *state.running_since.get_or_insert(started);
            is_idle
        });
        if is_new {
            let running = lookup();
            let state = self.state.clone();
            tokio::spawn(async move {
                let found = tokio::time::timeout(LOOKUP_TIMEOUT, running).await;
                let timed_out = |_| Err(io::Error::other("the DNS lookup timed out"));
                state.send_modify(|state| state.finish(found.unwrap_or_else(timed_out)));
            });
        }
        started
    }
}

impl State {
    fn finish(&mut self, found: io::Result<Vec<SocketAddr>>) {
        self.running_since = None;
        if let (Err(error), Some(Ok(addresses))) = (&found, &self.resolved) {
            tracing::debug!(%error, ?addresses, "DNS lookup failed; keeping the last known addresses");
        } else {
            self.resolved = Some(found.map_err(Arc::new));
        }
    }
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Resolver")
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Each lookup takes some seconds, and finds a port or fails. A further lookup panics.
    fn scripted(lookups: &'static [(u64, Option<u16>)]) -> Resolver {
        let lookups = Mutex::new(lookups.iter());
        Resolver::with_lookup(Box::new(move || {
            let (seconds, port) = *lookups.lock().next().unwrap();
            Box::pin(async move {
                sleep(Duration::from_secs(seconds)).await;
                let port = port.ok_or(io::ErrorKind::NotFound)?;
                Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))])
            })
        }))
    }

    async fn port_within_a_second(resolver: &Resolver) -> Option<u16> {
        let found = timeout(Duration::from_secs(1), resolver.addresses()).await;
        Some(found.ok()?.ok()?[0].port())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_slow_lookup_is_awaited() {
        let resolver = scripted(&[(5, Some(1)), (5, Some(2)), (5, None)]);
        tokio::join!(resolver.first_lookup(), resolver.first_lookup());
        for _ in 0..100 {
            resolver.first_lookup().await;
            assert_eq!(port_within_a_second(&resolver).await, Some(1));
        }
        sleep(Duration::from_secs(5)).await;
        assert_eq!(port_within_a_second(&resolver).await, Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_applies_at_once_and_a_failure_keeps_the_addresses() {
        let resolver = scripted(&[(0, None), (0, Some(1)), (0, Some(2)), (0, None)]);
        for expected in [None, Some(1), Some(2), Some(2)] {
            assert_eq!(port_within_a_second(&resolver).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_outlives_the_connect_that_started_it() {
        let resolver = scripted(&[(3600, Some(1)), (5, Some(2)), (5, None)]);
        resolver.first_lookup().await;
        assert_eq!(port_within_a_second(&resolver).await, None);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(port_within_a_second(&resolver).await, Some(2));
    }
}
