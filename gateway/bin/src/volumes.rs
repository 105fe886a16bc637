//! `retainVolumes`: sets the volume of a deleted claim to `Retain`, and later sets it back.
//!
//! All state is on the volume, including its deadline, so any replica or a restore can give it its
//! policy back.

use std::time::Duration;

use http::{Method, StatusCode};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use sluice_kube::{Path, Request, Transport};
use sluice_objects::raw;

use crate::error::SaveError;
use crate::object::{Metadata, Resource};
use crate::reader::{List, READ_TIMEOUT, Reader, Selection};

/// The label of a volume that the bin has retained. Its value is the batch.
pub const RETAINED_LABEL: &str = "sluice.io/retained-by-bin";
/// The annotation with the volume's own reclaim policy.
pub const POLICY_ANNOTATION: &str = "sluice.io/reclaim-policy";
const TIME_ANNOTATION: &str = "sluice.io/retained-at";
const DEADLINE_ANNOTATION: &str = "sluice.io/retained-until";

const RETAIN: &str = "Retain";

/// For conflicts with the volume's controllers.
const ATTEMPTS_MAX: usize = 5;

/// For one search for expired marks. The next search continues the work.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn resource() -> Resource {
    Resource::new("", "v1", "persistentvolumes")
}

fn path(name: &str) -> Path {
    resource().collection("").join(name)
}

/// The merge patch that gives a volume of this resource version its `policy`, and removes the marks.
#[must_use]
pub fn release_patch(resource_version: &str, policy: &str) -> Value {
    json!({
        "metadata": {
            "resourceVersion": resource_version,
            "labels": {RETAINED_LABEL: null},
            "annotations": {POLICY_ANNOTATION: null, TIME_ANNOTATION: null, DEADLINE_ANNOTATION: null},
        },
        "spec": {"persistentVolumeReclaimPolicy": policy},
    })
}

/// A claim that is bound to a volume.
pub(crate) struct Claim {
    uid: String,
    pub(crate) volume: String,
}

impl Claim {
    pub(crate) fn of(object: &Metadata, json: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Object {
            spec: Spec,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Spec {
            volume_name: String,
        }
        let volume = raw::typed::<Object>(json).ok()?.spec.volume_name;
        let uid = object.uid.clone();
        (!volume.is_empty()).then_some(Claim { uid, volume })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Volume {
    metadata: VolumeMetadata,
    spec: VolumeSpec,
    status: VolumeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeMetadata {
    name: String,
    resource_version: String,
    labels: Marks,
    annotations: Marks,
}

#[derive(Default, Deserialize)]
struct Marks {
    #[serde(rename = "sluice.io/retained-by-bin")]
    batch: Option<String>,
    #[serde(rename = "sluice.io/reclaim-policy")]
    policy: Option<String>,
    #[serde(rename = "sluice.io/retained-at")]
    time: Option<String>,
    #[serde(rename = "sluice.io/retained-until")]
    deadline: Option<String>,
    #[serde(rename = "sluice.io/critical")]
    critical: Option<String>,
    #[serde(rename = "policy.kruise.io/delete-protection")]
    delete_protection: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeSpec {
    persistent_volume_reclaim_policy: String,
    claim_ref: ClaimRef,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimRef {
    uid: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct VolumeStatus {
    phase: String,
}

impl Volume {
    /// The policy that it would have without the bin.
    fn own_policy(&self) -> &str {
        let metadata = &self.metadata;
        let current = &self.spec.persistent_volume_reclaim_policy;
        match &metadata.annotations.policy {
            Some(policy) if current == RETAIN && metadata.labels.batch.is_some() => policy,
            _ => current,
        }
    }

    /// `None` if its marks are missing or cannot be read.
    fn deadline(&self, keep_for: Duration) -> Option<Timestamp> {
        let marks = &self.metadata.annotations;
        let time: Timestamp = marks.time.as_ref()?.parse().ok()?;
        let deadline = marks.deadline.as_deref().map(str::parse::<Timestamp>);
        // Earlier releases write no deadline, and leave that of a former deletion in place.
        let deadline = deadline
            .transpose()
            .ok()?
            .filter(|deadline| *deadline > time);
        Some(deadline.unwrap_or_else(|| after(time, keep_for)))
    }

    fn has_expired(&self, now: Timestamp, keep_for: Duration) -> bool {
        let labels = &self.metadata.labels;
        let is_protected =
            labels.critical.as_deref() == Some("true") || labels.delete_protection.is_some();
        // Without the claim's UID, a restore or a person has reserved it for a new claim.
        let is_in_use = self.status.phase == "Bound" || self.spec.claim_ref.uid.is_empty();
        !is_protected
            && !is_in_use
            && self
                .deadline(keep_for)
                .is_some_and(|deadline| deadline < now)
    }
}

fn after(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

/// One version of a volume that has the marks.
pub(crate) struct Retained {
    name: String,
    resource_version: String,
    policy: String,
}

impl Retained {
    fn of(volume: &Volume) -> Self {
        Retained {
            name: volume.metadata.name.clone(),
            resource_version: volume.metadata.resource_version.clone(),
            policy: volume.own_policy().to_owned(),
        }
    }

    /// Fails if the volume has changed, as it does when another deletion marks it.
    pub(crate) async fn release(&self, cluster: &dyn Transport) -> Result<(), sluice_kube::Error> {
        let reader = Reader::new(cluster, Duration::ZERO, READ_TIMEOUT);
        let change = release_patch(&self.resource_version, &self.policy);
        patch(&reader, &self.name, &change).await.map(drop)
    }
}

/// The patch names a resource version, so it is safe to send twice.
async fn patch(
    reader: &Reader<'_>,
    name: &str,
    change: &Value,
) -> Result<Volume, sluice_kube::Error> {
    let request = Request::new(Method::PATCH, path(name)).param("fieldManager", "sluice");
    let request = request.body("application/merge-patch+json", change.to_string().into());
    let response = reader.client().send(request.repeatable()).await?;
    Ok(raw::typed(&response.success()?.body)?)
}

/// Keeps the claim's volume from being reclaimed. Returns it if this call changed its policy.
pub(crate) async fn retain(
    reader: &Reader<'_>,
    claim: &Claim,
    batch: &str,
    now: Duration,
    keep_for: Duration,
) -> Result<Option<Retained>, SaveError> {
    let time = after(Timestamp::UNIX_EPOCH, now);
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let Some(json) = reader.get(path(&claim.volume)).await? else {
            return Ok(None);
        };
        let volume = raw::typed::<Volume>(&json);
        let volume = volume.map_err(|error| SaveError::retain(&error.into()))?;
        // Anybody can name a volume in a claim; only the volume says whose it is.
        if volume.spec.claim_ref.uid != claim.uid || volume.own_policy() == RETAIN {
            return Ok(None);
        }
        // Another replica may have saved the same deletion, for longer.
        let deadline = after(time, keep_for).max(volume.deadline(keep_for).unwrap_or(time));
        let change = json!({
            "metadata": {
                "resourceVersion": volume.metadata.resource_version,
                "labels": {RETAINED_LABEL: batch},
                "annotations": {
                    POLICY_ANNOTATION: volume.own_policy(),
                    TIME_ANNOTATION: time.to_string(),
                    DEADLINE_ANNOTATION: deadline.to_string(),
                },
            },
            "spec": {"persistentVolumeReclaimPolicy": RETAIN},
        });
        let is_first = volume.spec.persistent_volume_reclaim_policy != RETAIN;
        match patch(reader, &claim.volume, &change).await {
            Ok(marked) if marked.spec.persistent_volume_reclaim_policy != RETAIN => {
                return Err(SaveError::Retain("admission has set it back".to_owned()));
            }
            Ok(marked) => return Ok(is_first.then(|| Retained::of(&marked))),
            Err(error)
                if error.status() == Some(StatusCode::CONFLICT) && attempts.next().is_some() => {}
            Err(error) => return Err(SaveError::retain(&error)),
        }
    }
}

/// Releases the volumes whose deadline has passed and whose batch is gone. `keep_for` applies to marks
/// without a deadline. Returns whether there were any marked ones.
pub(crate) async fn expire(
    cluster: &dyn Transport,
    now: Duration,
    keep_for: Duration,
    has_batch: impl Fn(&str) -> bool,
) -> Result<bool, SaveError> {
    let now = after(Timestamp::UNIX_EPOCH, now);
    let selection = Selection {
        labels: RETAINED_LABEL.to_owned(),
        ..Selection::default()
    };
    let reader = Reader::new(cluster, Duration::ZERO, EXPIRY_TIMEOUT);
    let mut list = List::new(resource().collection(""), &selection);
    let mut has_any = false;
    let mut failure = None;
    while let Some(items) = list.next(&reader).await? {
        for json in items.objects {
            let Ok(volume) = raw::typed::<Volume>(&json) else {
                continue;
            };
            has_any = true;
            let batch = volume.metadata.labels.batch.as_deref();
            if !volume.has_expired(now, keep_for) || batch.is_some_and(&has_batch) {
                continue;
            }
            let retained = Retained::of(&volume);
            match retained.release(cluster).await {
                Ok(()) => tracing::info!(
                    volume = retained.name,
                    policy = retained.policy,
                    "a retained volume has expired from the recycle bin"
                ),
                Err(error) if error.status() == Some(StatusCode::CONFLICT) => {}
                Err(error) => failure = Some(SaveError::retain(&error)),
            }
        }
    }
    failure.map_or(Ok(has_any), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As 667f925 marked it.
    fn marked() -> Value {
        json!({
            "metadata": {
                "labels": {"sluice.io/retained-by-bin": "00000000aa"},
                "annotations": {
                    "sluice.io/reclaim-policy": "Delete",
                    "sluice.io/retained-at": "2026-01-01T00:00:00.123456789Z",
                },
            },
            "spec": {"persistentVolumeReclaimPolicy": "Retain", "claimRef": {"uid": "a"}},
            "status": {"phase": "Released"},
        })
    }

    /// Two days after it was marked, for a `keepFor` of one day and of three.
    fn has_expired(volume: Value) -> [bool; 2] {
        let volume: Volume = serde_json::from_value(volume).unwrap();
        let now = "2026-01-03T00:00:00Z".parse().unwrap();
        [1, 3].map(|days| volume.has_expired(now, Duration::from_secs(days * 86_400)))
    }

    #[test]
    fn keep_for_applies_only_to_a_mark_without_its_own_deadline() {
        assert_eq!(has_expired(marked()), [true, false]);
        for (deadline, expected) in [
            ("2026-01-04T00:00:00Z", [false, false]),
            ("2026-01-02T00:00:00Z", [true, true]),
            ("2025-12-01T00:00:00Z", [true, false]),
            ("next week", [false, false]),
        ] {
            let mut volume = marked();
            volume["metadata"]["annotations"][DEADLINE_ANNOTATION] = json!(deadline);
            assert_eq!(has_expired(volume), expected, "{deadline}");
        }
    }

    #[test]
    fn a_volume_that_is_protected_or_in_use_does_not_expire() {
        for (parent, field, value) in [
            ("/metadata/labels", "sluice.io/critical", "true"),
            (
                "/metadata/labels",
                "policy.kruise.io/delete-protection",
                "Always",
            ),
            ("/status", "phase", "Bound"),
            ("/spec/claimRef", "uid", ""),
        ] {
            let mut volume = marked();
            volume.pointer_mut(parent).unwrap()[field] = json!(value);
            assert_eq!(has_expired(volume), [false, false], "{field}");
        }
    }
}
