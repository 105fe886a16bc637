//! Lists and watches the `kubernetes` EndpointSlice, like a client-go reflector.
//!
//! ```text
//!   List --resource version--> Watch --closed, broken or silent: resume--> Watch
//!    ^                          |  \--410 or an invalid event--> List
//!    |                          |
//!    +---after a minute------- Poll <--403 to either; polls with a verb that is allowed
//! ```
//! While the slice lists gateways, it does not change with the apiservers. Each poll then reads the
//! `Endpoints` too, and nothing is watched.
//!
//! Lists are consistent, because one from another apiserver's cache could undo a watch event. One
//! request is open at a time, and failures are retried after [`Pauses`]. An open watch holds no
//! strong reference to the cluster, which would keep it from shutting down.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use sluice_core::request::Verb;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Collection, Encoding, Error, Event, Limits, Request, Resource, Watch};

use super::backoff::Pauses;
use super::error::DiscoveryError;
use super::slice::{NAME, Slice};
use super::{REQUEST_TIMEOUT, Source, apply, endpoint, normalize, read_apiservers};
use crate::upstream::cluster::Cluster;
use crate::upstream::health::probe::ProbeState;
use crate::upstream::transport::ServedBy;

const SLICES: Resource<'_> = Resource::new("discovery.k8s.io", "v1", "endpointslices");
const NAMESPACE: &str = "default";

/// The slice of 64 apiservers takes about 20 KiB.
const LIMITS: Limits = Limits {
    timeout: REQUEST_TIMEOUT,
    bytes: 1 << 20,
};

/// How long to poll after a 403. Permissions change, and a starting apiserver denies everybody.
const POLL_FOR: Duration = Duration::from_secs(60);

/// A watch that lasted this long was healthy, even without events.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// How often the health of a quiet watch's apiserver is checked.
const HEALTH_CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Reflector {
    state: State,
    backoff: Pauses,
    /// The missing permission that has been logged.
    logged: Option<Verb>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    List,
    /// From this resource version.
    Watch(String),
    /// This verb is forbidden, and is tried again at that time.
    Poll(Verb, Instant),
}

/// Why a watch ended that can be resumed.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error("the apiserver closed the watch")]
    Closed,
    #[error("the apiserver did not close the watch in time")]
    Overdue,
    #[error("its apiserver was removed")]
    Removed,
    #[error("its apiserver is not ready any more")]
    Unready,
    #[error(transparent)]
    Transport(Error),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    /// Between polls.
    pub(super) interval: Duration,
    /// The shortest timeout of a watch.
    pub(super) watch_for: Duration,
}

impl Reflector {
    /// Runs one list, watch or poll, and returns the pause before the next step.
    pub(super) async fn step(&mut self, cluster: &Weak<Cluster>, timing: Timing) -> Duration {
        let weak = cluster;
        let Some(cluster) = weak.upgrade() else {
            return Duration::ZERO; // the task is about to be stopped
        };
        let name = cluster.name();
        if let State::Poll(missing, until) = self.state
            && let left = until.saturating_duration_since(clock::now())
            && !left.is_zero()
        {
            return match poll(&cluster, missing).await {
                Ok(()) => {
                    self.backoff.reset();
                    self.log_missing(&name, missing, timing.interval);
                    timing.interval.min(left)
                }
                Err(DiscoveryError::ListsGateways) => self.poll_endpoints(&cluster, timing).await,
                // A starting apiserver denies everything, so all verbs may work again soon.
                Err(error @ DiscoveryError::Forbidden(_)) => {
                    self.state = State::List;
                    self.failed(&name, &error)
                }
                Err(error) => self.failed(&name, &error).min(timing.interval),
            };
        }
        let error = match std::mem::take(&mut self.state) {
            State::List | State::Poll(..) => match list(&cluster).await {
                Ok(version) => {
                    self.state = State::Watch(version);
                    return Duration::ZERO;
                }
                Err(error) => error,
            },
            State::Watch(mut version) => {
                match self.watch(cluster, &mut version, timing.watch_for).await {
                    Ok(interruption) => {
                        self.state = State::Watch(version);
                        return self.failed(&name, &interruption);
                    }
                    Err(error) => error,
                }
            }
        };
        if let DiscoveryError::Forbidden(verb) = error {
            self.state = State::Poll(verb, clock::now() + POLL_FOR);
            return Duration::ZERO;
        }
        match (&error, weak.upgrade()) {
            (DiscoveryError::ListsGateways, Some(cluster)) => {
                self.poll_endpoints(&cluster, timing).await
            }
            _ => self.failed(&name, &error),
        }
    }

    /// Applies the `Endpoints`, and returns the pause before the slice is read again.
    async fn poll_endpoints(&mut self, cluster: &Arc<Cluster>, timing: Timing) -> Duration {
        match apply_endpoints(cluster).await {
            Ok(()) => {
                self.backoff.reset();
                timing.interval
            }
            Err(error) => self.failed(&cluster.name(), &error),
        }
    }

    /// The first failure is no warning, because every watch ends at some time.
    fn failed(&mut self, cluster: &str, reason: &dyn ToString) -> Duration {
        let pause = self.backoff.fail();
        let reason = reason.to_string();
        if pause.is_zero() {
            tracing::debug!(cluster, reason, "restarting endpoint discovery");
        } else {
            tracing::warn!(
                cluster,
                reason,
                "endpoint discovery failed; keeping the last known endpoints"
            );
        }
        pause
    }

    /// Called only after another verb has worked, so a starting apiserver causes no warning.
    fn log_missing(&mut self, cluster: &str, missing: Verb, interval: Duration) {
        if self.logged.replace(missing) != Some(missing) {
            let verb = missing.as_str();
            let error = DiscoveryError::Forbidden(missing);
            tracing::warn!(
                cluster,
                verb,
                "polling endpoints every {interval:?} instead of watching: {error}"
            );
        }
    }

    /// Runs one watch, and keeps `version` at its last event. After an error, a list must follow.
    async fn watch(
        &mut self,
        cluster: Arc<Cluster>,
        version: &mut String,
        watch_for: Duration,
    ) -> Result<Interruption, DiscoveryError> {
        // The jitter keeps gateways from renewing their watches together.
        let seconds = add_jitter(watch_for, cluster.random()).as_secs().max(1);
        let client = Client::new(&*cluster, LIMITS);
        let slices = collection();
        let watch = match client.watch(&slices, version, seconds).await {
            Ok(watch) => watch,
            Err(error) => return watch_failed(error),
        };
        if self.logged.take().is_some() {
            tracing::info!(cluster = cluster.name(), "watching endpoints");
        }
        let mut open = OpenWatch {
            watch,
            cluster: Arc::downgrade(&cluster),
            has_events: false,
        };
        drop(cluster);
        // An apiserver that misses its own timeout may have stopped sending events too.
        let began = clock::now();
        let deadline = Duration::from_secs(seconds) * 5 / 4;
        let interruption = open.follow(version, deadline).await?;
        if open.has_events || clock::now().saturating_duration_since(began) >= HEALTHY_AFTER {
            self.backoff.reset();
        }
        Ok(interruption)
    }
}

fn watch_failed(error: Error) -> Result<Interruption, DiscoveryError> {
    match error {
        Error::Timeout(_) | Error::Unreachable(_) => Ok(Interruption::Transport(error)),
        error => Err(DiscoveryError::of_request(Verb::Watch, error)),
    }
}

struct OpenWatch {
    watch: Watch,
    cluster: Weak<Cluster>,
    has_events: bool,
}

impl OpenWatch {
    async fn follow(
        &mut self,
        version: &mut String,
        deadline: Duration,
    ) -> Result<Interruption, DiscoveryError> {
        let served_by = self.watch.extensions().get::<ServedBy>().cloned();
        let ServedBy(endpoint) = served_by.expect("a cluster names the endpoint of every watch");
        let overdue = tokio::time::sleep(deadline);
        tokio::pin!(overdue);
        loop {
            let event = tokio::select! {
                biased; // events of a removed apiserver are ignored
                () = endpoint.stop.cancelled() => return Ok(Interruption::Removed),
                event = self.watch.next() => event,
                () = &mut overdue => return Ok(Interruption::Overdue),
                () = tokio::time::sleep(HEALTH_CHECK_EVERY) => {
                    if endpoint.probe_status.get() == ProbeState::Unready {
                        return Ok(Interruption::Unready);
                    }
                    continue;
                }
            };
            let event = match event {
                Ok(Some(event)) => event,
                Ok(None) => return Ok(Interruption::Closed),
                Err(error) => return watch_failed(error),
            };
            let Some(cluster) = self.cluster.upgrade() else {
                return Ok(Interruption::Removed);
            };
            if let Some(newer) = handle(&cluster, event).await? {
                self.has_events = true;
                if !newer.is_empty() {
                    *version = newer;
                }
            }
        }
    }
}

/// Applies an event and returns its resource version; `None` if it is about another slice.
async fn handle(cluster: &Arc<Cluster>, event: Event) -> Result<Option<String>, DiscoveryError> {
    let (object, is_deleted) = match event {
        Event::Bookmark(version) => return Ok(Some(version)),
        Event::Added(object) | Event::Modified(object) => (object, false),
        Event::Deleted(object) => (object, true),
    };
    let Some(slice) = Slice::read_if_named(&object)? else {
        return Ok(None);
    };
    if is_deleted {
        log_ignored(cluster, &DiscoveryError::Deleted);
    } else {
        update(cluster, &slice).await?;
    }
    Ok(Some(slice.into_version()))
}

/// A slice without usable endpoints is no error, since listing it again would not help.
async fn update(cluster: &Arc<Cluster>, slice: &Slice) -> Result<(), DiscoveryError> {
    match slice.endpoints(is_tls(cluster)) {
        Ok(found) => apply(Arc::clone(cluster), Source::Slice, found).await?,
        Err(moved @ DiscoveryError::ListsGateways) => return Err(moved),
        Err(reason) => log_ignored(cluster, &reason),
    }
    Ok(())
}

async fn apply_endpoints(cluster: &Arc<Cluster>) -> Result<(), DiscoveryError> {
    let addresses = read_apiservers(Client::new(&**cluster, LIMITS)).await;
    let addresses = addresses.map_err(DiscoveryError::Endpoints)?;
    let is_tls = is_tls(cluster);
    let found = addresses.into_iter().map(|at| endpoint(is_tls, at, None));
    let found = normalize(found.collect())?;
    apply(Arc::clone(cluster), Source::Slice, found).await
}

fn log_ignored(cluster: &Cluster, reason: &DiscoveryError) {
    tracing::warn!(
        cluster = cluster.name(),
        reason = reason.to_string(),
        "endpoint update ignored; keeping the last known endpoints"
    );
}

fn collection() -> Collection {
    let all = Collection::new(SLICES.collection(NAMESPACE), Encoding::Json);
    all.fields(&format!("metadata.name={NAME}"))
}

/// Applies the current slice, and returns the resource version to watch from.
async fn list(cluster: &Arc<Cluster>) -> Result<String, DiscoveryError> {
    let page = Client::new(&**cluster, LIMITS).list(&collection()).await;
    let list = page
        .map_err(|error| DiscoveryError::of_request(Verb::List, error))?
        .list;
    if list.resource_version.is_empty() {
        return Err(DiscoveryError::NoVersion);
    }
    match Slice::find(&list)? {
        Some(slice) => update(cluster, &slice).await?,
        None => log_ignored(cluster, &DiscoveryError::NoSlice),
    }
    Ok(list.resource_version)
}

/// Reads the slice once, without the verb that is missing.
async fn poll(cluster: &Arc<Cluster>, missing: Verb) -> Result<(), DiscoveryError> {
    if missing == Verb::Watch {
        return list(cluster).await.map(drop);
    }
    let request = Request::get(SLICES.object(NAMESPACE, NAME));
    let response = Client::new(&**cluster, LIMITS).send(request).await;
    let response = response.and_then(sluice_kube::Response::success);
    let response = response.map_err(|error| DiscoveryError::of_request(Verb::Get, error))?;
    let found = Slice::read(&response.body)?.endpoints(is_tls(cluster))?;
    apply(Arc::clone(cluster), Source::Slice, found).await
}

/// Discovered endpoints use the scheme of the first endpoint.
fn is_tls(cluster: &Cluster) -> bool {
    let view = cluster.view();
    let first = view.spec.endpoints.first();
    first.is_none_or(|first| first.url.starts_with("https:"))
}

/// Adds up to half of `time`.
fn add_jitter(time: Duration, random: u64) -> Duration {
    time + time / 2 * u32::try_from(random % 256).unwrap_or(0) / 255
}
