//! Re-authenticates the callers of long-running requests.
//!
//! A watch or a session can outlive its token or certificate. Every [`DEFAULT_INTERVAL`], its
//! caller is authenticated against the newest snapshot, as a new request would be. An expired or
//! revoked credential, or a CA that is no longer trusted, closes the request between two frames. An
//! outage of the authenticator closes nothing.
//!
//! Authorization is rechecked by the embedded API server, and by an upstream if that is configured.
//! Those reviews are queued, and the credential check does not wait for them.
//!
//! The same task closes a watch when a breaker trips with `closeWatches`.
//!
//! Bound: one sleeping task and one copy of the headers per long-running request.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{HeaderMap, StatusCode};
use sluice_core::context::{Cancellation, Connection, Names};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_policy::rules::ClientRequest;
use tokio::task::AbortHandle;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::snapshot::{Route, RoutingSnapshot, Target};

/// Half the time within which a stream must close, because a cached result may be slightly stale.
pub(super) const DEFAULT_INTERVAL: Duration = Duration::from_secs(15);

/// What is needed to authenticate a caller again.
pub(super) struct Caller {
    pub(super) connection: Arc<Connection>,
    pub(super) source: IpAddr,
    pub(super) headers: HeaderMap,
    pub(super) info: RequestInfo,
    /// The latest result: a token keeps its user name, but may lose a group.
    pub(super) user: ArcSwap<UserInfo>,
    /// False while `user` is a placeholder, because the request could not be reviewed.
    pub(super) is_verified: AtomicBool,
    pub(super) route: Arc<str>,
    pub(super) names: Names,
    /// Both users of a request with `--as`, since the breaker of either closes a watch.
    pub(super) impersonation: Option<sluice_policy::authn::Caller>,
}

/// Re-authenticates a caller until dropped.
pub(super) struct Reauthentication(AbortHandle);

impl Drop for Reauthentication {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Reauthentication {
    pub(super) fn of(
        caller: Caller,
        snapshot: Arc<ArcSwap<RoutingSnapshot>>,
        interval: Duration,
        cancellation: Arc<Cancellation>,
    ) -> Self {
        let task = tokio::spawn(async move {
            let drained = async {
                if caller.info.is_watch() {
                    cancellation
                        .end_watch_on_drain(&caller.connection.drain)
                        .await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = drained => {}
                () = caller.until_tripped(&snapshot) => {}
                () = caller.until_unauthenticated(&snapshot, interval) => {}
                () = caller.until_forbidden(&snapshot, interval) => {}
            }
            let (request, trace_id) = (caller.names.id, caller.names.trace_id());
            let user = &caller.user.load().name;
            tracing::debug!(%request, trace_id, user, "closing a stream whose credential or access is no longer valid");
            cancellation.revoke();
        });
        Reauthentication(task.abort_handle())
    }
}

/// Ends up to a little early, together with the pauses of other requests.
fn pause(interval: Duration) -> Sleep {
    let due = Instant::now().into_std() + interval;
    sleep_until(clock::round_down(due, clock::step_for(interval)).into())
}

impl Caller {
    /// The current route. If the cluster was removed, the forwarder ends the request.
    fn route(&self, snapshot: &ArcSwap<RoutingSnapshot>) -> Option<Arc<Route>> {
        let snapshot = snapshot.load();
        snapshot.routes().find(|it| it.name == self.route).cloned()
    }

    async fn until_unauthenticated(&self, snapshot: &ArcSwap<RoutingSnapshot>, interval: Duration) {
        loop {
            pause(interval).await;
            // Boxed, here and below, to keep the mostly sleeping task small.
            if let Some(route) = self.route(snapshot)
                && route.authenticator.reauthenticates()
                && !Box::pin(self.is_still_valid(&route)).await
            {
                return;
            }
        }
    }

    async fn until_tripped(&self, snapshot: &ArcSwap<RoutingSnapshot>) {
        let subscribe = |route: Arc<Route>| route.flows.closing_trips();
        let Some(mut trips) = self.route(snapshot).map(subscribe) else {
            return std::future::pending().await;
        };
        // The first check finds a trip that came after the request was admitted.
        while !(self.route(snapshot)).is_some_and(|route| self.is_tripped(&route)) {
            if trips.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn is_tripped(&self, route: &Route) -> bool {
        let user = self.user.load();
        let mut watch = ClientRequest::new(&self.info, &user);
        if let Some(both) = &self.impersonation {
            (watch.user, watch.impersonator) = (&*both.user, both.impersonator.as_deref());
        }
        let agent = self.headers.get(http::header::USER_AGENT);
        watch.user_agent = agent.and_then(|agent| agent.to_str().ok());
        watch.source = Some(self.source);
        let (flows, now) = (&route.flows, clock::now());
        // The trip may be for this caller. When it resumes the watch, it has to wait for its review.
        let is_unknown = self.info.is_watch() && !self.is_verified.load(Ordering::Relaxed);
        flows.closes_watch(&watch, now)
            || (is_unknown && flows.could_refuse(watch.source, &self.info, watch.user_agent, now))
    }

    async fn until_forbidden(&self, snapshot: &ArcSwap<RoutingSnapshot>, interval: Duration) {
        loop {
            pause(interval).await;
            let route = self.route(snapshot);
            let rights = route
                .as_ref()
                .and_then(|route| route.authenticator.rights());
            let Some((route, rights)) = route.zip(rights) else {
                continue;
            };
            if !self.is_verified.load(Ordering::Relaxed) {
                // Only to learn who the caller is, also where re-authentication is off.
                Box::pin(self.is_still_valid(&route)).await;
            }
            if self.is_verified.load(Ordering::Relaxed)
                && Box::pin(rights.is_denied(&self.user.load_full(), &self.headers, &self.info))
                    .await
            {
                return;
            }
        }
    }

    async fn is_still_valid(&self, route: &Route) -> bool {
        let authenticating = route.authenticator.authenticate_from(
            self.source,
            &self.connection,
            (&self.info, &self.headers),
            clock::wall(),
        );
        let verdict = match authenticating.await {
            Ok(verdict) => verdict,
            Err(refusal) => {
                return !matches!(
                    refusal.code,
                    StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
                );
            }
        };
        let was_verified = self.is_verified.swap(true, Ordering::Relaxed);
        if was_verified && verdict.user.name != self.user.load().name {
            return false;
        }
        if !Arc::ptr_eq(&self.user.load(), &verdict.user) {
            self.user.store(Arc::clone(&verdict.user));
        }
        let Target::Api(api) = &route.target else {
            return true;
        };
        match api.acting(&verdict.user, &self.headers).await {
            Ok(acting) => api.allows(acting.as_deref().unwrap_or(&verdict.user), &self.info),
            Err(refusal) => refusal.code != StatusCode::FORBIDDEN,
        }
    }
}
