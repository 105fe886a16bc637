//! A command's connections to the apiservers of one cluster, with the gateway's credential.

use std::sync::Arc;
use std::time::Duration;

use sluice_proxy::upstream::{Cluster, UpstreamError};

use super::{Finding, Needs, Session, Visit, subject, until_discovered, unusable, visit_all};
use crate::direct_api::Api;

/// How long a command waits for a response. A gateway gives up sooner, because it can use another
/// apiserver and try again. A request can queue in a busy one for 15 s.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// An apiserver's URL, and a connection to it.
pub(crate) type Connected<'a> = (&'a str, &'a Api);

pub(crate) struct Sessions {
    pub(super) cluster: Arc<Cluster>,
    /// Of the endpoints that pass their health check.
    pub(super) visits: Vec<Visit>,
    /// Why the others were not visited, or that there is no endpoint.
    pub(super) unreached: Vec<Finding>,
}

impl Sessions {
    pub(crate) async fn open(needs: &Needs) -> Result<Self, UpstreamError> {
        let mut spec = needs.spec.clone();
        spec.health.timeout = spec.health.timeout.max(COMMAND_TIMEOUT);
        let cluster = Cluster::spawn(spec.clone())?;
        until_discovered(&cluster, &spec).await;
        let mut responding = Vec::new();
        let mut unreached = Vec::new();
        for endpoint in cluster.endpoints() {
            match unusable(&cluster, &endpoint) {
                Some(finding) => unreached.push(finding),
                None => responding.push(endpoint.id),
            }
        }
        if responding.is_empty() && unreached.is_empty() {
            let problem = "no endpoint was found";
            let fix = "check spec.discovery";
            unreached.push(Finding::error(&subject(needs), problem, fix));
        }
        let visits = visit_all(&cluster, needs, &responding, COMMAND_TIMEOUT).await;
        Ok(Sessions {
            cluster,
            visits,
            unreached,
        })
    }

    /// `None` if no apiserver has authenticated the gateway.
    pub(crate) fn first(&self) -> Option<&Session> {
        self.visits.iter().find_map(|visit| visit.session.as_ref())
    }

    /// The apiservers that have authenticated the gateway.
    pub(crate) fn connected(&self) -> Vec<Connected<'_>> {
        self.visits.iter().filter_map(Visit::connected).collect()
    }

    /// Why the other endpoints have not.
    pub(crate) fn failures(&self) -> Vec<Finding> {
        let failed = self.visits.iter().filter(|visit| visit.session.is_none());
        let findings = failed.flat_map(|visit| &visit.findings);
        self.unreached.iter().chain(findings).cloned().collect()
    }
}
