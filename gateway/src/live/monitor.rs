//! Repeats the live checks in a running gateway, logs what changes, and feeds `/readyz`.
//!
//! It sends requests only to endpoints that health checks have shown to be running kube-apiservers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use http::StatusCode;
use sluice_core::runtime::clock;
use sluice_kube::Limits;
use sluice_policy::authn::{Authenticator, KeySource};
use sluice_proxy::upstream::{Access, Cluster, ProbeFailure, ProbeState};
use tokio::sync::watch;

use super::status::Status;
use super::{
    Logged, Needs, Session, admission, certificates, identity, kept_claims, published_cas,
    published_headers, rights, service, settings, subject, unusable, versions, visit_all,
};
use crate::direct_api::Api;
use crate::publish::Setup;
use crate::snapshot::{RoutingSnapshot, Target};

/// The least time between two rounds.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// A few small requests per endpoint, which notice a revoked credential.
const IDENTITY_EVERY: Duration = Duration::from_secs(15);

/// While the gateway is rejected, an operator is waiting for the fix to take effect.
const REJECTED_EVERY: Duration = Duration::from_secs(2);

/// Permissions take a few dozen requests, so they are checked rarely while all is well. After an error
/// the interval starts at [`REJECTED_EVERY`] and doubles up to [`ERRORS_EVERY`].
const SETTINGS_EVERY: Duration = Duration::from_secs(600);
const ERRORS_EVERY: Duration = Duration::from_secs(60);

struct Monitor {
    cluster: Arc<Cluster>,
    authenticator: Arc<Authenticator>,
    account_keys: Box<dyn KeySource>,
    needs: Arc<Needs>,
    service: service::Follower,
    status: Arc<Status>,
    /// The last conclusive result of each endpoint that is up.
    access: HashMap<Arc<str>, Access>,
    settings_due: Instant,
    settings_retry: Duration,
    of_certificates: Logged,
    of_endpoints: Logged,
    of_settings: Logged,
    of_admission: Logged,
    of_published_cas: Logged,
    cas_checked: Instant,
}

/// Runs until it is dropped. If the cluster has [`Needs::pods`], it keeps `setup` current.
pub(crate) async fn monitor(
    cluster: Arc<Cluster>,
    authenticator: Arc<Authenticator>,
    account_keys: Box<dyn KeySource>,
    needs: Arc<Needs>,
    setup: watch::Sender<Setup>,
    status: Arc<Status>,
) {
    let monitor = Monitor {
        cluster: Arc::clone(&cluster),
        authenticator,
        account_keys,
        needs: Arc::clone(&needs),
        service: service::Follower::new(setup),
        status: Arc::clone(&status),
        access: HashMap::new(),
        settings_due: clock::now(),
        settings_retry: REJECTED_EVERY,
        of_certificates: Logged::default(),
        of_endpoints: Logged::default(),
        of_settings: Logged::default(),
        of_admission: Logged::default(),
        of_published_cas: Logged::default(),
        cas_checked: clock::now(),
    };
    // A slow round must not delay the names of the identity headers.
    let headers = Box::pin(published_headers::follow(&cluster, &needs, &status));
    let claims = Box::pin(kept_claims::keep(&cluster, &needs, &status));
    tokio::join!(headers, claims, run_rounds(monitor, &cluster));
}

async fn run_rounds(mut monitor: Monitor, cluster: &Cluster) {
    let mut due = clock::now();
    let mut known = Vec::new();
    loop {
        let changed = cluster.endpoints_changed();
        let states = cluster.endpoints().into_iter();
        let states: Vec<_> = states.map(|it| (it.id, it.probe)).collect();
        if clock::now() >= due || states != known {
            known = states;
            monitor.round().await;
            monitor.publish_errors();
            due = clock::now() + monitor.interval();
            tokio::time::sleep(PAUSE_MIN).await;
        }
        drop(tokio::time::timeout_at(due.into(), changed).await);
    }
}

impl Monitor {
    fn interval(&self) -> Duration {
        match self.cluster.access() {
            Some(Access::Rejected(_)) => REJECTED_EVERY,
            _ => match self.settings_due.checked_duration_since(clock::now()) {
                Some(left) => left.min(IDENTITY_EVERY),
                None => IDENTITY_EVERY,
            },
        }
    }

    fn publish_errors(&self) {
        let all = [
            &self.of_certificates,
            &self.of_endpoints,
            &self.of_settings,
            &self.of_admission,
            &self.service.logged,
        ];
        let errors = all
            .iter()
            .flat_map(|Logged(findings)| findings)
            .filter(|it| it.is_error);
        *self.status.errors.lock() = errors.cloned().collect();
    }

    /// Losing this permission locks out every client with a token, so it is checked in each round.
    /// Returns whether the result has changed.
    async fn check_token_reviews(&self, api: &Api) -> bool {
        let Ok(is_allowed) = rights::may_review_tokens(api).await else {
            return false;
        };
        let was_denied = &self.status.cannot_review_tokens;
        was_denied.swap(!is_allowed, Ordering::Relaxed) == is_allowed
    }

    /// A gateway that probes its CAs looks for new ones in each round, and others only rarely.
    async fn check_published_cas(&mut self, api: &Api) {
        let cas = self.needs.client_cas.as_ref();
        let is_due = cas.is_some_and(|files| !files.probes.is_empty())
            || clock::since(self.cas_checked) >= SETTINGS_EVERY;
        if is_due && let Some(findings) = Box::pin(published_cas::check(api, &self.needs)).await {
            self.cas_checked = clock::now();
            self.status.missing_cas.lock().clone_from(&findings);
            self.of_published_cas.update(findings);
        }
    }

    async fn round(&mut self) {
        let cluster = &self.cluster;
        let needs = &self.needs;
        let of_files = certificates::check_all(&needs.certificates, clock::wall());
        self.of_certificates.update(of_files);
        let checkable = cluster.checkable_endpoints();
        self.access.retain(|id, _| checkable.contains(id));
        let mut findings = Vec::new();
        for endpoint in cluster.endpoints() {
            let failure = cluster.probe_failure(&endpoint.id);
            match endpoint.probe {
                ProbeState::Unready => findings.extend(unusable(cluster, &endpoint)),
                ProbeState::Refusing
                    if failure == Some(ProbeFailure::Status(StatusCode::UNAUTHORIZED)) =>
                {
                    findings.push(identity::unauthenticated(&needs.spec, &endpoint.id));
                }
                _ => {}
            }
        }
        // Apiservers restart, and one that is down is no error of this gateway.
        findings.iter_mut().for_each(|it| it.is_error = false);
        let keys = async {
            if !checkable.is_empty() {
                self.authenticator
                    .refresh_account_keys(&*self.account_keys)
                    .await;
            }
        };
        let visits = visit_all(cluster, needs, &checkable, Limits::SMALL.timeout);
        let (visits, ()) = tokio::join!(visits, keys);
        for visit in &visits {
            let before = self.access.get(&visit.endpoint).cloned();
            let access = visit.access.clone().or_else(|| before.clone());
            let access = access.unwrap_or(Access::Accepted);
            if before.is_some_and(|it| it != access) {
                self.settings_due = clock::now();
                self.settings_retry = REJECTED_EVERY;
            }
            self.access
                .insert(Arc::clone(&visit.endpoint), access.clone());
            cluster.set_access(&visit.endpoint, access);
            findings.extend(visit.findings.iter().cloned());
        }
        self.of_endpoints.update(findings);
        let failures = visits
            .iter()
            .filter_map(|visit| visit.connect_failure.clone());
        *self.status.connect_failures.lock() = failures.collect();
        let versions = Box::pin(versions::of(&visits)).await;
        *self.status.versions.lock() = versions;
        let Some(Session { api, user }) = visits.iter().find_map(|it| it.session.as_ref()) else {
            return;
        };
        if self.check_token_reviews(api).await {
            self.settings_due = clock::now();
            self.settings_retry = REJECTED_EVERY;
        }
        let reviews_tokens = !self.status.cannot_review_tokens.load(Ordering::Relaxed);
        Box::pin(self.service.round(api, &self.needs, reviews_tokens)).await;
        if clock::now() >= self.settings_due {
            self.check_settings(api, user).await;
        }
        self.check_published_cas(api).await;
        self.check_admission(api).await;
    }

    /// Anybody's `kubectl` can end this protection, so it is checked in each round. A request that
    /// fails leaves the last result; [`Self::check_settings`] reports a missing right.
    async fn check_admission(&mut self, api: &Api) {
        let Some(policy) = &self.needs.admission else {
            return;
        };
        let subject = subject(&self.needs);
        if let Ok(finding) = Box::pin(admission::check(api, policy, &subject)).await {
            self.of_admission.update(Vec::from_iter(finding));
        }
    }

    /// Checks what all apiservers share, and schedules the next check. While there are errors, it is
    /// retried with a growing pause.
    async fn check_settings(&mut self, api: &Api, user: &str) {
        let findings = settings(api, user, &self.needs).await;
        let is_well = !findings.iter().any(|it| it.is_error);
        let pause = if is_well {
            SETTINGS_EVERY
        } else {
            self.settings_retry
        };
        self.settings_retry = ERRORS_EVERY.min(self.settings_retry * 2);
        self.settings_due = clock::now() + pause;
        self.of_settings.update(findings);
    }
}

/// The `access` check of `/readyz`. As with outages, one working cluster keeps the gateway ready.
pub(crate) fn readiness(
    snapshot: Arc<ArcSwap<RoutingSnapshot>>,
) -> impl Fn() -> Result<(), String> + Send + Sync + 'static {
    let was_accepted = AtomicBool::new(false);
    move || {
        let snapshot = snapshot.load();
        let mut reasons = Vec::new();
        for route in snapshot.routes() {
            let access = match &route.target {
                Target::Api(_) => Some(Access::Accepted),
                Target::Upstream(cluster) => cluster.access(),
            };
            let name = &route.name;
            match access {
                None => {}
                Some(Access::Rejected(reason)) => reasons.push(format!(
                    "no apiserver accepts the gateway in {name}: {reason}; run `sluice check --live`"
                )),
                Some(Access::Unchecked) if !was_accepted.load(Ordering::Relaxed) => {
                    reasons.push(format!("access to {name} has not been checked yet"));
                }
                Some(_) => {
                    was_accepted.store(true, Ordering::Relaxed);
                    return Ok(());
                }
            }
        }
        if reasons.is_empty() {
            Ok(())
        } else {
            Err(reasons.join("; "))
        }
    }
}
