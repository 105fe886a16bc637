//! Binds restored claims and volumes to each other.
//!
//! A volume whose `claimRef` has no UID is reserved for the claim of that name, and the volume
//! controller fills in the UID. With the old UID it would be released, and perhaps reclaimed.

use serde_json::{Value, json};
use sluice_kube::Resource;

use super::batch::Key;
use super::plan::{CLAIM, VOLUME};
use super::prepare::remove;
use super::report::{Failure, Note, Outcome};
use super::session::is_conflict;
use super::step::{ATTEMPTS_MAX, Run};
use crate::direct_api::text;

const VOLUMES: Resource<'static> = Resource::new("", "v1", "persistentvolumes");
const ANNOTATIONS: &str = "/metadata/annotations";
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

fn claim_of(volume: &Value) -> Key {
    let field = |pointer| text(volume, pointer);
    let (namespace, name) = (
        field("/spec/claimRef/namespace"),
        field("/spec/claimRef/name"),
    );
    Key::new(CLAIM.0, CLAIM.1, namespace, name)
}

fn is_retained(volume: &Value) -> bool {
    text(volume, "/spec/persistentVolumeReclaimPolicy") == "Retain"
}

impl Run<'_> {
    pub(super) fn prepare_volume(&self, volume: &mut Value, notes: &mut Vec<Note>) {
        // A volume that was released long ago must not go to a stranger's claim of the same name.
        if text(volume, "/status/phase") == "Bound" || self.plan.keys.contains(&claim_of(volume)) {
            remove(volume, "/spec/claimRef", &["uid", "resourceVersion"]);
        }
        if !is_retained(volume) {
            notes.push(Note::MaybeReclaimed);
        }
    }

    /// Reserves the claim's volume for it. `uid` is the deleted claim's.
    pub(super) async fn prepare_claim(
        &self,
        (key, uid): (&Key, &str),
        claim: &mut Value,
        notes: &mut Vec<Note>,
    ) -> Result<(), Failure> {
        // With this annotation, the controller would declare the claim lost instead of binding it.
        remove(claim, ANNOTATIONS, &["pv.kubernetes.io/bind-completed"]);
        let name = text(claim, "/spec/volumeName").to_owned();
        let planned = (self.report.items).get(&Key::new(VOLUME.0, VOLUME.1, "", &name));
        let is_restored = planned.is_some_and(|it| matches!(it.outcome, Outcome::Restored));
        if name.is_empty()
            || (self.report.is_dry_run && is_restored)
            || self.reserve(&name, key, uid).await?
        {
            return Ok(());
        }
        if remove(claim, ANNOTATIONS, &[BOUND_BY_CONTROLLER]) {
            remove(claim, ANNOTATIONS, &["volume.kubernetes.io/selected-node"]);
            remove(claim, "/spec", &["volumeName"]);
            notes.push(Note::VolumeGone(name));
        } else {
            notes.push(Note::VolumeAwaited(name));
        }
        Ok(())
    }

    /// Returns whether the volume exists.
    async fn reserve(&self, name: &str, claim: &Key, uid: &str) -> Result<bool, Failure> {
        let path = VOLUMES.object("", name);
        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            let Some(volume) = self.session.get(path.clone()).await? else {
                return Ok(false);
            };
            let holder = text(&volume, "/spec/claimRef/uid");
            let is_free = volume.pointer("/spec/claimRef").is_none();
            if is_free || (holder.is_empty() && claim_of(&volume) == *claim) {
                return Ok(true);
            }
            if holder != uid {
                return Err(Failure::VolumeTaken(name.to_owned()));
            }
            // A provisioner may be erasing it right now.
            if !is_retained(&volume) || volume.pointer("/metadata/deletionTimestamp").is_some() {
                if self.report.is_dry_run
                    || !(self
                        .session
                        .wait(&format!("volume {name} is being reclaimed")))
                    .await
                {
                    return Err(Failure::VolumeReclaiming(name.to_owned()));
                }
                continue;
            }
            if self.report.is_dry_run {
                return Ok(true);
            }
            let patch = json!({
                "metadata": {"resourceVersion": text(&volume, "/metadata/resourceVersion")},
                "spec": {"claimRef": {"uid": null, "resourceVersion": null}},
            });
            match self.session.patch_other(path.clone(), &patch).await {
                Err(error) if is_conflict(&error) && attempts.next().is_some() => {}
                result => return Ok(result.map(|_| true)?),
            }
        }
    }
}
