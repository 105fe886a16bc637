//! `retainVolumes`: sets the volume of a deleted claim to `Retain`, and later sets it back.
//!
//! All state is on the volume, so any replica, or a restore, can give it its policy back.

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
            "annotations": {POLICY_ANNOTATION: null, TIME_ANNOTATION: null},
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
        // The claim of an ephemeral volume is not restored.
        (!volume.is_empty() && !object.is_owned_by("Pod")).then_some(Claim { uid, volume })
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
        let (metadata, current) = (&self.metadata, &self.spec.persistent_volume_reclaim_policy);
        match &metadata.annotations.policy {
            Some(policy) if current == RETAIN && metadata.labels.batch.is_some() => policy,
            _ => current,
        }
    }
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
) -> Result<Option<Retained>, SaveError> {
    let time = Timestamp::UNIX_EPOCH.checked_add(now).unwrap_or_default();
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
        let change = json!({
            "metadata": {
                "resourceVersion": volume.metadata.resource_version,
                "labels": {RETAINED_LABEL: batch},
                "annotations": {
                    POLICY_ANNOTATION: volume.own_policy(),
                    TIME_ANNOTATION: time.to_string(),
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

/// Releases the volumes that were marked before `cutoff` and whose batch is gone. Returns whether
/// there were any marked ones.
pub(crate) async fn expire(
    cluster: &dyn Transport,
    cutoff: Duration,
    has_batch: impl Fn(&str) -> bool,
) -> Result<bool, SaveError> {
    let cutoff = Timestamp::UNIX_EPOCH
        .checked_add(cutoff)
        .unwrap_or_default();
    let selection = Selection {
        labels: RETAINED_LABEL.to_owned(),
        ..Selection::default()
    };
    let reader = Reader::new(cluster, Duration::ZERO, EXPIRY_TIMEOUT);
    let mut list = List::new(resource().collection(""), &selection);
    let (mut has_any, mut failure) = (false, None);
    while let Some(items) = list.next(&reader).await? {
        for json in items.objects {
            let Ok(volume) = raw::typed::<Volume>(&json) else {
                continue;
            };
            has_any = true;
            let metadata = &volume.metadata;
            let time = metadata.annotations.time.as_deref().unwrap_or_default();
            let is_old = time.parse::<Timestamp>().is_ok_and(|it| it < cutoff);
            // A restore has just reserved it, and a provisioner would still erase it.
            let is_reserved =
                volume.status.phase == "Released" && volume.spec.claim_ref.uid.is_empty();
            if !is_old || is_reserved || metadata.labels.batch.as_deref().is_some_and(&has_batch) {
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
