//! Which objects a restore creates, and in what order.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::str::FromStr;

use serde_json::Value;

use super::BinError;
use super::batch::{Entry, Key};
use super::{helm, owners, prepare};
use crate::direct_api::{items, text};

pub(super) const NAMESPACE: (&str, &str) = ("", "Namespace");
pub(super) const CRD: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");
pub(super) const VOLUME: (&str, &str) = ("", "PersistentVolume");
pub(super) const CLAIM: (&str, &str) = ("", "PersistentVolumeClaim");
pub(super) const ACCOUNT: (&str, &str) = ("", "ServiceAccount");
pub(super) const SECRET: (&str, &str) = ("", "Secret");

/// A value of `--only`.
#[derive(Clone, Debug)]
pub(in crate::cli) struct Selector {
    kind: String,
    namespace: Option<String>,
    name: String,
}

impl FromStr for Selector {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected KIND/NAME or KIND/NAMESPACE/NAME, such as Deployment/web";
        let parts: Vec<&str> = text.split('/').collect();
        let (kind, namespace, name) = match parts[..] {
            _ if parts.contains(&"") => return Err(EXPECTED),
            [kind, name] => (kind, None, name),
            [kind, namespace, name] => (kind, Some(namespace), name),
            _ => return Err(EXPECTED),
        };
        Ok(Selector {
            kind: kind.to_owned(),
            namespace: namespace.map(str::to_owned),
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        Key::new("", &self.kind, namespace, &self.name).fmt(f)
    }
}

impl Selector {
    /// Accepts a kind or a resource, in any case, with or without `.GROUP`.
    pub(super) fn matches(&self, Entry { key, record }: &Entry) -> bool {
        let (kind, group) = self
            .kind
            .split_once('.')
            .unwrap_or((&self.kind, &key.group));
        self.name == key.name
            && self.namespace.iter().all(|it| *it == key.namespace)
            && group == key.group
            && (kind.eq_ignore_ascii_case(&key.kind) || kind.eq_ignore_ascii_case(&record.resource))
    }
}

pub(super) fn check_selectors(entries: &[Entry], only: &[Selector]) -> Result<(), BinError> {
    let is_unused = |selector: &&Selector| !entries.iter().any(|it| selector.matches(it));
    let unused = only.iter().find(is_unused);
    unused.map_or(Ok(()), |it| Err(BinError::NoMatch(it.clone())))
}

/// One object to restore.
pub(super) struct Step {
    pub(super) entry: Entry,
    /// Its namespace, CRD, volume or service account, if they are in the plan.
    pub(super) needs: Vec<Key>,
    pub(super) skip: Option<prepare::Skip>,
    owners: Vec<Key>,
}

pub(super) struct Plan {
    /// The steps of one wave do not depend on each other.
    pub(super) waves: Vec<Vec<Step>>,
    pub(super) keys: HashSet<Key>,
    /// The Helm releases that have a revision in the state `deployed`.
    pub(super) deployed: HashSet<helm::Release>,
}

impl Plan {
    pub(super) fn new(mut entries: Vec<Entry>, only: &[Selector]) -> Self {
        // If a name was deleted twice, the later object is usually a controller's replacement.
        entries.sort_by_cached_key(|it| (it.record.not_saved.is_some(), it.time()));
        let mut keys = HashSet::new();
        entries.retain(|it| keys.insert(it.key.clone()));

        let is_named = |entry: &Entry| only.iter().any(|it| it.matches(entry));
        let mut deployed = HashSet::new();
        let mut steps = Vec::new();
        for entry in entries {
            let object = entry.object().unwrap_or_default();
            deployed.extend(helm::deployed(&object));
            let mut needs = needs(&entry, &object);
            needs.retain(|it| keys.contains(it));
            let references = items(&object, "/metadata/ownerReferences").iter();
            let owners = references.flat_map(|it| owners::keys(it, &entry.key.namespace));
            steps.push(Step {
                needs,
                skip: prepare::skip(&entry.key, &object).filter(|_| !is_named(&entry)),
                owners: owners.filter(|_| !precedes_owners(&entry.key)).collect(),
                entry,
            });
        }
        if !only.is_empty() {
            let named = steps.iter().filter(|it| is_named(&it.entry));
            keys = (named.flat_map(|it| it.needs.iter().chain([&it.entry.key])))
                .cloned()
                .collect();
            steps.retain(|it| keys.contains(&it.entry.key));
        }
        Plan {
            waves: waves(steps),
            keys,
            deployed,
        }
    }

    pub(super) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.waves.iter().flatten()
    }
}

fn needs(Entry { key, record }: &Entry, object: &Value) -> Vec<Key> {
    let of = |(group, kind), namespace, name: &str| Key::new(group, kind, namespace, name);
    let mut needs = vec![
        of(NAMESPACE, "", &key.namespace),
        of(CRD, "", &format!("{}.{}", record.resource, key.group)),
    ];
    match key.group_kind() {
        CLAIM => needs.push(of(VOLUME, "", text(object, "/spec/volumeName"))),
        // The token controller deletes a token whose account does not exist.
        SECRET => {
            let account = "/metadata/annotations/kubernetes.io~1service-account.name";
            needs.push(of(ACCOUNT, &key.namespace, text(object, account)));
        }
        _ => {}
    }
    needs.retain(|it| !it.name.is_empty());
    needs
}

/// These get their owner references at the end. Otherwise the owner's controller would be first to
/// create them, with an empty volume or a new password; or the owner needs them itself.
fn precedes_owners(key: &Key) -> bool {
    matches!(
        key.group_kind(),
        NAMESPACE | CRD | VOLUME | CLAIM | ACCOUNT | SECRET
    )
}

/// Whether a group may belong to a controller that keeps its state in `status`.
pub(super) fn is_custom(group: &str) -> bool {
    group.contains('.') && !group.ends_with(".k8s.io")
}

fn rank(key: &Key) -> u8 {
    match key.group_kind() {
        NAMESPACE | CRD => 0,
        // A pod must find its configuration, its Services and its network policy when it starts.
        ("apps" | "batch", _) | ("", "Pod" | "ReplicationController") => 2,
        // These would reject other objects until their own backend or controller is ready.
        ("admissionregistration.k8s.io", _) | ("", "ResourceQuota") => 4,
        ("apiregistration.k8s.io", _) => 3,
        // They may need a conversion webhook, which is a workload.
        (group, _) if is_custom(group) => 3,
        _ => 1,
    }
}

/// A topological sort. Objects that own each other stay in a wave that is too early for one of the
/// references, which is then added at the end.
fn waves(steps: Vec<Step>) -> Vec<Vec<Step>> {
    let mut dependents: HashMap<&Key, Vec<&Key>> = HashMap::new();
    // For each object: its rank and depth, and how many of its dependencies are not placed yet.
    let mut places: HashMap<&Key, ((u8, usize), usize)> = HashMap::new();
    for key in steps.iter().map(|it| &it.entry.key) {
        places.insert(key, ((rank(key), 0), 0));
    }
    for step in &steps {
        let key = &step.entry.key;
        let all = step.needs.iter().chain(&step.owners);
        let known: Vec<&Key> = all.filter(|it| places.contains_key(it)).collect();
        places.insert(key, ((rank(key), 0), known.len()));
        for dependency in known {
            dependents.entry(dependency).or_default().push(key);
        }
    }
    let free = places.iter().filter(|(_, (_, open))| *open == 0);
    let mut ready: Vec<_> = free.map(|(key, (place, _))| (*key, *place)).collect();
    while let Some((key, (rank, depth))) = ready.pop() {
        for dependent in dependents.remove(key).unwrap_or_default() {
            if let Some((place, open)) = places.get_mut(dependent) {
                *place = (*place).max((rank, depth + 1));
                *open -= 1;
                if *open == 0 {
                    ready.push((dependent, *place));
                }
            }
        }
    }
    let place = |step: &Step| places.get(&step.entry.key).map(|(place, _)| *place);
    let order: Vec<_> = steps.iter().map(place).collect();
    let mut waves: BTreeMap<_, Vec<Step>> = BTreeMap::new();
    for (place, step) in order.into_iter().zip(steps) {
        waves.entry(place).or_default().push(step);
    }
    let mut waves: Vec<_> = waves.into_values().collect();
    for wave in &mut waves {
        wave.sort_by(|a, b| a.entry.key.cmp(&b.entry.key));
    }
    waves
}
