//! The admin API of guards: list them, grant an override, reset a limit. The admin listener
//! authenticates the caller, decodes the bodies and writes the audit log.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_core::runtime::clock;
use sluice_core::status::{Refusal, Stage};
use tokio::time::{Instant, timeout_at};

use crate::rules::{
    Abandoned, Action, GuardStatus, Override, Reader as _, Resource, is_terminating, uid,
};
use crate::{ClusterGuards, Clusters};

/// An override is for a change that someone is about to make.
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);

/// A reset must return even if the apiservers do not respond.
const POD_READS_TIMEOUT: Duration = Duration::from_secs(3);

/// The response of `GET /admin/v1/guards`.
#[derive(Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuardList {
    /// The guards of all clusters.
    pub items: Vec<GuardStatus>,
    /// The overrides that have not expired.
    pub overrides: Vec<OverrideRow>,
}

/// An override in a [`GuardList`].
#[derive(Serialize, Deserialize)]
#[non_exhaustive]
pub struct OverrideRow {
    /// Its cluster.
    pub cluster: String,
    /// What it allows.
    #[serde(flatten)]
    pub grant: Override,
    /// Whether a request has used it.
    pub used: bool,
}

/// An attempted change, for the response and the audit log.
#[non_exhaustive]
pub struct Change {
    /// What it applies to.
    pub target: String,
    /// The operator's reason.
    pub reason: String,
    /// What was done, or why nothing was.
    pub outcome: Result<String, Refusal>,
}

/// The body of `POST /admin/v1/guards/override`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct OverrideBody {
    cluster: String,
    action: Action,
    resource: String,
    #[serde(default)]
    namespace: String,
    name: String,
    user: Option<String>,
    reason: String,
    ttl: Option<String>,
}

/// The body of `POST /admin/v1/guards/reset`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ResetBody {
    cluster: String,
    name: String,
    #[serde(default)]
    reason: String,
}

/// Every guard and override.
#[must_use]
pub fn list(clusters: &Clusters) -> GuardList {
    let mut list = GuardList::default();
    for (cluster, guards) in clusters() {
        list.items.extend(guards.table.status());
        for (grant, used) in guards.table.ledger().overrides(clock::wall()) {
            let cluster = cluster.clone();
            list.overrides.push(OverrideRow {
                cluster,
                grant,
                used,
            });
        }
    }
    list
}

/// Grants an override in the name of `operator`.
///
/// # Errors
/// The body is invalid, so nothing was attempted.
pub async fn grant(
    clusters: &Clusters,
    body: OverrideBody,
    operator: &str,
) -> Result<Change, Refusal> {
    let ttl = body.ttl.as_deref().unwrap_or("10m");
    let grant = validate(&body, ttl, operator)?;
    let object = [&*body.resource, &body.namespace, &body.name].into_iter();
    let object: Vec<&str> = object.filter(|it| !it.is_empty()).collect();
    let object = object.join("/");
    let by = body.user.as_deref().unwrap_or("any authorized user");
    let how = format!("one {} by {by} within {ttl}", body.action.as_str());
    let outcome = async {
        let guards = find(clusters, &body.cluster)?;
        let granted = guards.table.ledger().add_override(grant, clock::wall());
        granted.map_err(|why| {
            Refusal::new(
                Stage::Admin,
                StatusCode::CONFLICT,
                "Conflict",
                why.to_string(),
            )
        })?;
        Ok(save(&guards, format!("override granted for {object}: {how}")).await)
    };
    Ok(Change {
        outcome: outcome.await,
        target: format!("{}/{object} {how}", body.cluster),
        reason: body.reason,
    })
}

fn validate(body: &OverrideBody, ttl: &str, operator: &str) -> Result<Override, Refusal> {
    let parsed = ttl.parse::<jiff::SignedDuration>().ok();
    let Some(ttl) = parsed.and_then(|it| Duration::try_from(it).ok()) else {
        let message = format!("ttl: {ttl:?} is not a duration; write 90s, 10m or 1h30m");
        return Err(Refusal::bad_request(Stage::Admin, message));
    };
    let is_resource = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    let problem = if body.reason.trim().is_empty() {
        "reason: must not be empty; it goes to the audit log"
    } else if ttl.is_zero() || ttl > TTL_MAX {
        "ttl: must be above zero and at most 24h"
    } else if body.resource.is_empty() || !body.resource.chars().all(is_resource) {
        "resource: write the plural name and the group, such as deployments.apps"
    } else if body.name.is_empty() || body.name.contains('/') {
        "name: write the object's name, and give its namespace separately"
    } else if body.name == "*" && body.action != Action::Delete {
        "name: * stands for one collection delete, and cannot be used for updates"
    } else {
        return Ok(Override {
            action: body.action,
            resource: body.resource.clone(),
            namespace: body.namespace.clone(),
            name: body.name.clone(),
            user: body.user.clone(),
            granted_by: operator.to_owned(),
            reason: body.reason.clone(),
            expires_ms: u64::try_from((clock::wall() + ttl).as_millis()).unwrap_or(0),
        });
    };
    Err(Refusal::bad_request(Stage::Admin, problem))
}

/// Clears the latch, the count and the peak of a deletion limit.
pub async fn reset(clusters: &Clusters, body: ResetBody) -> Change {
    let name = &body.name;
    let outcome = async {
        let guards = find(clusters, &body.cluster)?;
        let limits = guards.table.limits();
        if !limits.contains(name) {
            return Err(not_found("deletionLimit", name, &limits));
        }
        let message = match guards.table.ledger().reset(name) {
            Some(_) => format!("guard {name} is reset"),
            None => format!("guard {name} was not latched; its count is reset"),
        };
        let abandoned = guards.table.ledger().take_abandoned(name);
        let message = save(&guards, message).await;
        let pods = remaining(&guards, abandoned).await;
        if pods.is_empty() {
            return Ok(message);
        }
        Ok(format!(
            "{message}. Nobody will retry the deletion of these pods; delete those whose node is still down: {}",
            pods.join(", ")
        ))
    };
    Change {
        outcome: outcome.await,
        target: format!("{}/{name}", body.cluster),
        reason: body.reason,
    }
}

/// The pods that still exist, as `namespace/name`. A StatefulSet reuses names, so UIDs are compared.
/// A pod that cannot be read in time is named.
async fn remaining(guards: &ClusterGuards, pods: Vec<Abandoned>) -> Vec<String> {
    let (reader, deadline) = (guards.reader(None), Instant::now() + POD_READS_TIMEOUT);
    let mut names = Vec::new();
    for pod in pods {
        let path = Resource::core("pods")
            .api()
            .object(&pod.namespace, &pod.name);
        let read = match Instant::now() < deadline {
            true => timeout_at(deadline, reader.get(path)).await.ok(),
            false => None,
        };
        let remains = match read {
            Some(Ok(live)) => live.is_some_and(|it| uid(&it) == pod.uid && !is_terminating(&it)),
            Some(Err(_)) | None => true,
        };
        if remains {
            names.push(format!("{}/{}", pod.namespace, pod.name));
        }
    }
    names
}

fn find(clusters: &Clusters, name: &str) -> Result<Arc<ClusterGuards>, Refusal> {
    let mut all = clusters();
    all.remove(name).ok_or_else(|| {
        let known: Vec<String> = all.into_keys().collect();
        not_found("cluster with guards", name, &known)
    })
}

/// Saves a change. If that fails it still applies in memory, and the message says so.
async fn save(guards: &ClusterGuards, message: String) -> String {
    match guards.store.save().await {
        Ok(()) => message,
        Err(error) => format!("{message} (but not saved to stateDir: {error})"),
    }
}

fn not_found(what: &str, name: &str, known: &[String]) -> Refusal {
    let known = if known.is_empty() {
        "none".to_owned()
    } else {
        known.join(", ")
    };
    let message = format!("there is no {what} named {name:?}; known: {known}");
    Refusal::new(Stage::Admin, StatusCode::NOT_FOUND, "NotFound", message)
}
