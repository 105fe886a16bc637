//! Follows the slice that apiservers keep of themselves, as a reflector does.
//!
//! ```text
//!   List  --its version--> Watch --ended, broken, silent: from where it was--> Watch
//!    ^                      |  \--what it knew is gone (410), or no sense in it--> List
//!    |                      |
//!    +---now and then---- Poll <--403 to either: by what is allowed, each `interval`
//! ```
//! Lists ask for the newest, never for what an apiserver remembers: with several of them a list from
//! a memory could take back what a watch has said. Failures are repeated after a pause that grows
//! ([`Backoff`]); what was found stays whatever happens here. Bounds: one question or one watch at a
//! time, and each has its end. No handle of the cluster is held while a watch stands: the cluster
//! ends when the last one is dropped.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use http::StatusCode;
use http_body_util::BodyExt as _;
use sluice_core::runtime::clock;

use super::backoff::Backoff;
use super::slice::{self, Event, Lines, Listed};
use super::{ANSWER_IN, Source, take};
use crate::upstream::call::Opened;
use crate::upstream::cluster::Cluster;
use crate::upstream::health::probe::ProbeState;

/// The list of one.
const LIST: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                    ?fieldSelector=metadata.name%3Dkubernetes";

/// The one.
const ONE: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";

/// How long after a refusal the watch is asked for again: rights change, and an apiserver that
/// starts refuses everybody.
const FORBIDDEN_FOR: Duration = Duration::from_secs(60);

/// A watch that stood so long was one, even where nothing happened.
const LIVED: Duration = Duration::from_secs(5);

/// How often somebody looks whether the apiserver of a watch is still one to listen to.
const LOOK: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Reflector {
    state: State,
    backoff: Backoff,
    /// What the log was told to be missing.
    told: Option<Verb>,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    List,
    /// From this version on.
    Watch(String),
    /// This is forbidden, as far as is known until then.
    Poll(Verb, Instant),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verb {
    Get,
    List,
    Watch,
}

impl Verb {
    fn as_str(self) -> &'static str {
        match self {
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Watch => "watch",
        }
    }
}

/// What an operator is to do about it.
fn lacking(verb: Verb) -> String {
    let verb = verb.as_str();
    format!(
        "the gateway's credential lacks the verb {verb:?} on endpointslices.discovery.k8s.io \
         \"kubernetes\" in the namespace \"default\"; grant get, list and watch"
    )
}

/// How a step ended that is to be made again.
enum Stop {
    Forbidden(Verb),
    /// Where it was, that is not any more.
    Expired,
    /// The watch is to go on elsewhere; something has come of it or not.
    Over {
        has_served: bool,
        reason: String,
    },
    Fault(String),
}

impl Stop {
    fn into_reason(self) -> String {
        match self {
            Stop::Forbidden(verb) => lacking(verb),
            Stop::Expired => "the resource version is too old to watch from".to_owned(),
            Stop::Over { reason, .. } | Stop::Fault(reason) => reason,
        }
    }
}

/// How the slice is asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asking {
    /// Between questions, where they have to be asked.
    pub(super) interval: Duration,
    /// How long a watch stands at least, unless the apiserver ends it.
    pub(super) watch_for: Duration,
}

impl Reflector {
    /// A list, a watch to its end, or a question; how long to the next.
    pub(super) async fn step(&mut self, cluster: &Weak<Cluster>, asking: Asking) -> Duration {
        let Some(held) = cluster.upgrade() else {
            return Duration::ZERO; // whoever asks for steps is about to be stopped
        };
        let (name, random) = (held.name(), held.random());
        let left = |until: Instant| until.checked_duration_since(clock::now());
        if let State::Poll(missing, until) = self.state
            && let Some(left) = left(until).filter(|left| !left.is_zero())
        {
            return match poll(&held, missing).await {
                Ok(()) => {
                    self.backoff.reset();
                    self.tell(&name, missing, asking.interval);
                    asking.interval.min(left)
                }
                Err(Stop::Forbidden(verb)) => {
                    // As an apiserver that starts refuses everybody: it may be over soon.
                    self.state = State::List;
                    self.failed(&name, &lacking(verb), random)
                }
                Err(stop) => {
                    let pause = self.failed(&name, &stop.into_reason(), random);
                    pause.min(asking.interval)
                }
            };
        }
        let stopped = match std::mem::take(&mut self.state) {
            State::List | State::Poll(..) => match list(&held).await {
                Ok(version) => {
                    self.state = State::Watch(version);
                    return Duration::ZERO;
                }
                Err(stopped) => stopped,
            },
            State::Watch(mut version) => {
                let stopped = self.watch(held, &mut version, asking.watch_for).await;
                if let Stop::Over { .. } = &stopped {
                    self.state = State::Watch(version);
                }
                stopped
            }
        };
        match stopped {
            Stop::Forbidden(verb) => {
                self.state = State::Poll(verb, clock::now() + FORBIDDEN_FOR);
                Duration::ZERO
            }
            stopped => {
                if let Stop::Over {
                    has_served: true, ..
                } = stopped
                {
                    self.backoff.reset();
                }
                self.failed(&name, &stopped.into_reason(), random)
            }
        }
    }

    /// A first failure is nothing to speak of: watches end.
    fn failed(&mut self, cluster: &str, reason: &str, random: u64) -> Duration {
        let pause = self.backoff.fail(random);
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

    /// Said once a lesser right has been seen to be there: an apiserver that starts has none to give.
    fn tell(&mut self, cluster: &str, missing: Verb, interval: Duration) {
        if self.told == Some(missing) {
            return;
        }
        self.told = Some(missing);
        let verb = missing.as_str();
        let lacking = lacking(missing);
        tracing::warn!(
            cluster,
            verb,
            "polling endpoints every {interval:?} instead of watching: {lacking}"
        );
    }

    /// Stands until there is a reason to begin another; `version` is where that goes on.
    async fn watch(
        &mut self,
        cluster: Arc<Cluster>,
        version: &mut String,
        watch_for: Duration,
    ) -> Stop {
        let (name, is_tls) = (cluster.name(), is_tls(&cluster));
        // Not all at once after an apiserver's start.
        let seconds = spread(watch_for, cluster.random()).as_secs().max(1);
        let path = format!(
            "{LIST}&watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}\
             &resourceVersion={version}"
        );
        let opened = cluster.open(&path, ANSWER_IN).await;
        let me = Arc::downgrade(&cluster);
        drop(cluster);
        let opened = match opened {
            Ok(opened) => opened,
            Err(error) => {
                return Stop::Over {
                    has_served: false,
                    reason: error.to_string(),
                };
            }
        };
        match opened.status {
            StatusCode::OK => {}
            StatusCode::FORBIDDEN => return Stop::Forbidden(Verb::Watch),
            StatusCode::GONE => return Stop::Expired,
            status => return Stop::Fault(format!("the watch request returned {status}")),
        }
        if self.told.take().is_some() {
            tracing::info!(cluster = name, "watching endpoints");
        }
        let mut following = Following {
            opened,
            lines: Lines::default(),
            cluster: me,
            is_tls,
            has_served: false,
        };
        // The apiserver is to end it; one that forgets to may have forgotten us altogether.
        let silence = Duration::from_secs(seconds) + Duration::from_secs(seconds) / 4;
        let began = clock::now();
        let stopped = following.until_over(version, silence).await;
        match stopped {
            Stop::Over { reason, .. } => Stop::Over {
                has_served: following.has_served
                    || clock::now().saturating_duration_since(began) >= LIVED,
                reason,
            },
            stopped => stopped,
        }
    }
}

/// A watch that stands.
struct Following {
    opened: Opened,
    lines: Lines,
    cluster: Weak<Cluster>,
    is_tls: bool,
    has_served: bool,
}

impl Following {
    async fn until_over(&mut self, version: &mut String, silence: Duration) -> Stop {
        let over = |reason: &str| Stop::Over {
            has_served: false,
            reason: reason.to_owned(),
        };
        let endpoint = Arc::clone(&self.opened.ticket.endpoint);
        let silent = tokio::time::sleep(silence);
        tokio::pin!(silent);
        loop {
            let frame = tokio::select! {
                biased; // whoever left is not listened to
                () = endpoint.stop.cancelled() => return over("its apiserver was removed"),
                frame = self.opened.body.frame() => frame,
                () = &mut silent => return over("the apiserver did not close the watch in time"),
                () = tokio::time::sleep(LOOK) => {
                    if endpoint.probe_status.get() == ProbeState::Unready {
                        return over("its apiserver is not ready any more");
                    }
                    continue;
                }
            };
            let data = match frame {
                None => return over("the apiserver closed the watch"),
                Some(Err(error)) => return over(&error.to_string()),
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            };
            if let Err(stopped) = self.take_in(&data, version).await {
                return stopped;
            }
        }
    }

    async fn take_in(&mut self, data: &bytes::Bytes, version: &mut String) -> Result<(), Stop> {
        self.lines.take_in(data).map_err(Stop::Fault)?;
        while let Some(event) = self.lines.next(self.is_tls).map_err(Stop::Fault)? {
            let newer = match event {
                Event::Expired => return Err(Stop::Expired),
                Event::Bookmark(newer) => newer,
                Event::Changed(found, newer) => {
                    let Some(cluster) = self.cluster.upgrade() else {
                        return Ok(());
                    };
                    match found {
                        // What could not be taken is to be had again by a list.
                        Ok(found) => take(cluster, Source::Slice, found)
                            .await
                            .map_err(Stop::Fault)?,
                        Err(reason) => stays(&cluster.name(), &reason),
                    }
                    newer
                }
                Event::Deleted(newer) => {
                    let name = self.cluster.upgrade().map(|it| it.name());
                    stays(&name.unwrap_or_default(), "the EndpointSlice was deleted");
                    newer
                }
            };
            self.has_served = true;
            if !newer.is_empty() {
                *version = newer;
            }
        }
        Ok(())
    }
}

/// What it says cannot be used.
fn stays(cluster: &str, reason: &str) {
    tracing::warn!(
        cluster,
        reason,
        "endpoint update ignored; keeping the last known endpoints"
    );
}

/// Takes over what is there; from which version a watch goes on.
async fn list(cluster: &Arc<Cluster>) -> Result<String, Stop> {
    let is_tls = is_tls(cluster);
    let asked = cluster.get(LIST, ANSWER_IN).await;
    let (status, body) = asked.map_err(|error| Stop::Fault(error.to_string()))?;
    match status {
        StatusCode::FORBIDDEN => return Err(Stop::Forbidden(Verb::List)),
        status if !status.is_success() => {
            return Err(Stop::Fault(format!("the list request returned {status}")));
        }
        _ => {}
    }
    let Listed { version, found } = slice::read_list(&body, is_tls).map_err(Stop::Fault)?;
    match found {
        Some(Ok(found)) => {
            let taken = take(Arc::clone(cluster), Source::Slice, found).await;
            taken.map_err(Stop::Fault)?;
        }
        Some(Err(reason)) => stays(&cluster.name(), &reason),
        None => stays(&cluster.name(), "there is no such EndpointSlice"),
    }
    Ok(version)
}

/// One question, by what is not forbidden.
async fn poll(cluster: &Arc<Cluster>, missing: Verb) -> Result<(), Stop> {
    if missing == Verb::Watch {
        return list(cluster).await.map(drop);
    }
    let is_tls = is_tls(cluster);
    let asked = cluster.get(ONE, ANSWER_IN).await;
    let (status, body) = asked.map_err(|error| Stop::Fault(error.to_string()))?;
    if status == StatusCode::FORBIDDEN {
        return Err(Stop::Forbidden(Verb::Get));
    }
    if !status.is_success() {
        return Err(Stop::Fault(format!("{ONE} returned {status}")));
    }
    let found = slice::read(&body, is_tls).map_err(Stop::Fault)?;
    let taken = take(Arc::clone(cluster), Source::Slice, found).await;
    taken.map_err(Stop::Fault)
}

/// They are reached as the ones that are written.
fn is_tls(cluster: &Cluster) -> bool {
    let view = cluster.view();
    let first = view.spec.endpoints.first();
    first.is_none_or(|first| first.url.starts_with("https:"))
}

/// Up to a half longer, by chance.
fn spread(time: Duration, random: u64) -> Duration {
    time + time / 2 * u32::try_from(random % 256).unwrap_or(0) / 255
}
