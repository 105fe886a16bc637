//! Whether the caller of a long-running request is still somebody.
//!
//! A watch or a session may be open for hours, longer than the token or the certificate it began
//! with. So who makes it is judged again, every [`DEFAULT_INTERVAL`], by the newest snapshot and as a
//! new request's would be: a token that has run out or was revoked, a certificate that has, an
//! authority that is trusted no more. What does not hold any more ends the request between two
//! frames. An outage of whoever judges is no verdict, and ends nothing.
//!
//! Rights are judged again in the Kubernetes API of our own, and by an upstream where its operator
//! wants that. Those questions take turns, which the credential does not wait for.
//!
//! Bound: one sleeping task and one copy of the head a long-running request.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{HeaderMap, StatusCode};
use sluice_core::context::{Connection, Names, Tether};
use sluice_core::identity::UserInfo;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use tokio::task::AbortHandle;

use crate::snapshot::{Route, RoutingSnapshot, Target};

/// Half of the time in which a stream has to be over: a verdict may be a moment old.
pub(super) const DEFAULT_INTERVAL: Duration = Duration::from_secs(15);

/// What a caller was judged by.
pub(super) struct Caller {
    pub(super) connection: Arc<Connection>,
    pub(super) source: IpAddr,
    pub(super) headers: HeaderMap,
    pub(super) info: RequestInfo,
    /// Whom it was found to be, the last time: a token keeps its name and may lose a group.
    pub(super) user: ArcSwap<UserInfo>,
    pub(super) route: Arc<str>,
    pub(super) names: Names,
}

/// Judges again until it is dropped.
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
        tether: Arc<Tether>,
    ) -> Self {
        let task = tokio::spawn(async move {
            let drained = async {
                if caller.info.is_watch() {
                    tether.end_watch_on_drain(&caller.connection.drain).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = drained => {}
                () = caller.until_unauthenticated(&snapshot, interval) => {}
                () = caller.until_forbidden(&snapshot, interval) => {}
            }
            let (request, trace_id) = (caller.names.id, caller.names.trace_id());
            let user = &caller.user.load().name;
            tracing::debug!(%request, trace_id, user, "closing a stream whose credential or access is no longer valid");
            tether.disown();
        });
        Reauthentication(task.abort_handle())
    }
}

impl Caller {
    /// Its cluster as it is now; one that is gone is its forwarder's affair.
    fn route(&self, snapshot: &ArcSwap<RoutingSnapshot>) -> Option<Arc<Route>> {
        let snapshot = snapshot.load();
        snapshot.routes().find(|it| it.name == self.route).cloned()
    }

    async fn until_unauthenticated(&self, snapshot: &ArcSwap<RoutingSnapshot>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            // Boxed, as below: the task sleeps mostly.
            if let Some(route) = self.route(snapshot)
                && route.authenticator.reauthenticates()
                && !Box::pin(self.is_still_valid(&route)).await
            {
                return;
            }
        }
    }

    async fn until_forbidden(&self, snapshot: &ArcSwap<RoutingSnapshot>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            let route = self.route(snapshot);
            if let Some(rights) = route.and_then(|route| route.authenticator.rights())
                && Box::pin(rights.are_withdrawn(&self.user.load_full(), &self.headers, &self.info))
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
        if verdict.user.name != self.user.load().name {
            return false;
        }
        self.user.store(Arc::clone(&verdict.user));
        let Target::Api(api) = &route.target else {
            return true;
        };
        match api.acting(&verdict.user, &self.headers).await {
            Ok(acting) => api.allows(acting.as_deref().unwrap_or(&verdict.user), &self.info),
            Err(refusal) => refusal.code != StatusCode::FORBIDDEN,
        }
    }
}
