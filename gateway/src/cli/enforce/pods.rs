//! Moves the `kubernetes` Service to the replicas, and back.

use std::time::Duration;

use sluice_core::runtime::clock;
use sluice_core::text_file;

use super::error::SwitchError;
use super::objects::{Change, change_all};
use super::questions::{self, Question};
use super::site::{Site, first_of};
use super::target::Target;
use crate::cli::audit_files::warn;
use crate::cli::check::manifests;
use crate::cli::output::print;
use crate::direct_api::Api;
use crate::live::pods::{obstacles, try_writes};
use crate::live::{Report, Sessions};
use crate::publish::Slice;
use crate::publish::manifest::{FILE, Registration};

/// A replica notices the objects within 15 s, and an apiserver writes the Service every ten.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A move against which the checks have found nothing.
pub(super) struct Move {
    pub(super) questions: Vec<Question>,
    pub(super) changes: Vec<Change>,
    replicas: usize,
}

impl Move {
    pub(super) async fn prepare(
        site: &Site,
        sessions: &Sessions,
        operator: &Api,
    ) -> Result<Self, SwitchError> {
        let entry = site.needs.pods.as_ref();
        let entry = entry.ok_or(SwitchError::NotDefaultCluster)?;
        let yaml = text_file::read(&entry.manifest).unwrap_or_default();
        let planned = Registration::in_file(&yaml).filter(|planned| !planned.urls.is_empty());
        let planned = planned.ok_or_else(|| SwitchError::NoPodManifest(entry.manifest.clone()))?;
        let all = sessions.connected();
        let findings = obstacles(&all, operator, entry, &site.needs.spec, &planned).await;
        if !findings.is_empty() {
            return Err(SwitchError::PodsAtRisk(Report::of(findings).to_string()));
        }
        // Somebody has confirmed these replicas before, as in a run that then failed.
        let applied = Registration::applied(&first_of(sessions)?.api).await;
        let applied = applied.ok().flatten().map(|applied| applied.urls);
        let applied = applied.unwrap_or_default();
        let questions = if planned.urls.iter().all(|url| applied.contains(url)) {
            Vec::new()
        } else {
            questions::for_move(operator, &planned).await
        };
        let objects = manifests::parse(&yaml).into_iter();
        Ok(Move {
            questions,
            changes: objects.map(Change::Apply).collect(),
            replicas: planned.urls.len(),
        })
    }

    pub(super) async fn run(&self, site: &Site, target: &Target) -> Result<(), SwitchError> {
        change_all(target, &self.changes).await?;
        let is_moved = |slice: &Slice| slice.gateways().len() == self.replicas;
        let has_moved = until_service(target, "the replicas", is_moved).await?;
        let sessions = site.sessions().await?;
        first_of(&sessions)?;
        let mut report = Report::default();
        try_writes(&sessions.connected(), self.replicas, &mut report).await;
        if !has_moved || !report.findings.is_empty() {
            return Err(SwitchError::NotMoved(report.to_string()));
        }
        print(&report.to_string())?;
        for failure in sessions.failures() {
            let endpoint = failure.subject;
            let problem = failure.problem;
            warn(&format!(
                "cannot tell where {endpoint} sends pods: {problem}"
            ));
        }
        Ok(print(
            "note: running pods keep their connections until they or the apiservers restart; a Prometheus that finds the apiservers through this Service now needs their addresses\n",
        )?)
    }
}

/// The deletions that give the Service back. Without a `pods.yaml` there are none.
pub(super) async fn prepare_return(
    site: &Site,
    target: &Target,
) -> Result<Vec<Change>, SwitchError> {
    let sessions = site.sessions().await?;
    let gateway = &first_of(&sessions)?.api;
    let operator = target.connect()?;
    target.require_cluster_of(gateway, &operator).await?;
    let objects = manifests::read(&site.dir.join(FILE)).unwrap_or_default();
    Ok(objects.into_iter().map(Change::Delete).collect())
}

pub(super) async fn give_back(target: &Target, changes: &[Change]) -> Result<(), SwitchError> {
    change_all(target, changes).await?;
    if !until_service(target, "the apiservers", |slice| !slice.is_of_gateways).await? {
        return Err(SwitchError::NotReturned);
    }
    Ok(print(
        "the kubernetes Service lists the apiservers\nnote: running pods keep their connections to a replica until it stops\n",
    )?)
}

/// Returns whether the Service came to list `whom` in time.
async fn until_service(
    target: &Target,
    whom: &str,
    is_done: impl Fn(&Slice) -> bool,
) -> Result<bool, SwitchError> {
    let operator = target.connect()?;
    print(&format!(
        "waiting for the kubernetes Service to list {whom}\n"
    ))?;
    let began = clock::now();
    loop {
        let slice = Slice::read(&operator).await;
        if slice.as_ref().is_ok_and(&is_done) {
            return Ok(true);
        }
        if clock::since(began) >= MOVE_TIMEOUT {
            let action = "read the Service's EndpointSlice".to_owned();
            let failed = |error| SwitchError::Request { action, error };
            return slice.map(|_| false).map_err(failed);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
