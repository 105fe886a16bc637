//! What must exist before an object is created.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use sluice_kube::fields::{items, text};

use super::batch::{Entry, Key};
use super::plan::{
    ACCOUNT, CLAIM, CRD, ENDPOINTS, NAMESPACE, SECRET, SERVICE, STATEFUL_SET, Step, VOLUME,
};
use super::references::POD_SPECS;
use super::rollout::ordinals;

/// Generations of owners. Real chains have two or three, and a cycle must end.
const DEPTH_MAX: usize = 8;

/// A claim's namespace and its name without the ordinal, as a StatefulSet names its claims.
#[derive(PartialEq, Eq, Hash)]
struct ClaimStem<'a> {
    namespace: &'a str,
    stem: &'a str,
}

/// The objects of the batches.
pub(super) struct Known<'a> {
    keys: &'a HashSet<Key>,
    /// The claims whose names end in an ordinal.
    numbered: HashMap<ClaimStem<'a>, Vec<&'a Key>>,
}

impl<'a> Known<'a> {
    pub(super) fn new(keys: &'a HashSet<Key>) -> Self {
        let mut numbered: HashMap<_, Vec<_>> = HashMap::new();
        for key in keys.iter().filter(|it| it.group_kind() == CLAIM) {
            if let Some((stem, ordinal)) = key.name.rsplit_once('-')
                && ordinal.parse::<u32>().is_ok()
            {
                let namespace = key.namespace.as_str();
                numbered
                    .entry(ClaimStem { namespace, stem })
                    .or_default()
                    .push(key);
            }
        }
        Known { keys, numbered }
    }

    /// Those that the object itself refers to, and a StatefulSet's claims even if they are not known.
    pub(super) fn needed_by(&self, Entry { key, record }: &Entry, object: &Value) -> Vec<Key> {
        let of = Key::of_kind;
        let namespace = key.namespace.as_str();
        let mut needs = vec![
            of(NAMESPACE, "", namespace),
            of(CRD, "", &format!("{}.{}", record.resource, key.group)),
        ];
        match key.group_kind() {
            CLAIM => needs.push(of(VOLUME, "", text(object, "/spec/volumeName"))),
            // The endpoints controller deletes those whose Service does not exist.
            ENDPOINTS => needs.push(of(SERVICE, namespace, &key.name)),
            // The token controller deletes a token whose account does not exist.
            SECRET => {
                let account = "/metadata/annotations/kubernetes.io~1service-account.name";
                needs.push(of(ACCOUNT, namespace, text(object, account)));
            }
            ("", "Pod") => {
                let account = text(object, "/spec/serviceAccountName");
                needs.push(of(ACCOUNT, namespace, account));
            }
            _ => {}
        }
        for spec in POD_SPECS {
            for volume in items(object, &format!("{spec}/volumes")) {
                let claim = text(volume, "/persistentVolumeClaim/claimName");
                needs.push(of(CLAIM, namespace, claim));
            }
        }
        needs.retain(|it| !it.name.is_empty() && self.keys.contains(it));
        // Without its claims, a StatefulSet would create empty ones under their names.
        if key.group_kind() == STATEFUL_SET || super::plan::is_custom(&key.group) {
            for template in items(object, "/spec/volumeClaimTemplates") {
                let stem = format!("{}-{}", text(template, "/metadata/name"), key.name);
                let claims = self.numbered.get(&ClaimStem {
                    namespace,
                    stem: &stem,
                });
                needs.extend(claims.into_iter().flatten().map(|it| (*it).clone()));
                if key.group_kind() == STATEFUL_SET {
                    let names = ordinals(object).map(|it| format!("{stem}-{it}"));
                    needs.extend(names.map(|it| of(CLAIM, namespace, &it)));
                }
            }
        }
        needs
    }
}

/// Makes an owner wait for what its controller would otherwise replace: a password, a revision, and
/// the claims of everything below it.
pub(super) fn add_to_owners(steps: &mut [Step]) {
    let by_key: HashMap<&Key, &Step> = steps.iter().map(|it| (&it.entry.key, it)).collect();
    let mut added: HashMap<Key, Vec<Key>> = HashMap::new();
    for step in steps.iter().filter(|it| it.skip.is_none()) {
        let key = &step.entry.key;
        let claims = step.needs.iter().filter(|it| it.group_kind() == CLAIM);
        let is_state = step.precedes_owners
            && (matches!(key.group_kind(), CLAIM | SECRET) || step.revision_of.is_some());
        let inherited: Vec<&Key> = claims.chain(is_state.then_some(key)).collect();
        let mut generation = vec![step];
        for _ in (0..DEPTH_MAX).filter(|_| !inherited.is_empty()) {
            let owners = generation.iter().flat_map(|it| &it.owners);
            let owners: HashSet<&Key> = owners.collect();
            let owners = owners.into_iter().filter_map(|it| by_key.get(it).copied());
            // Those are created before the objects that they own.
            generation = owners.filter(|it| !it.precedes_owners).collect();
            for owner in &generation {
                let needs = added.entry(owner.entry.key.clone()).or_default();
                needs.extend(inherited.iter().map(|it| (*it).clone()));
            }
        }
    }
    for step in steps {
        step.needs
            .extend(added.remove(&step.entry.key).unwrap_or_default());
        step.needs.sort();
        step.needs.dedup();
    }
}
