//! The objects that the garbage collector will remove after a CRD's objects.
//!
//! They are searched for beforehand, because the controller manager often bypasses the gateway.
//! The search reads only metadata, and is best effort: what it misses is saved if it passes later.

use std::collections::{BTreeSet, HashSet};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use sluice_objects::raw;

use super::contents::{LISTS_AT_ONCE, discover};
use super::job::{Job, Role};
use crate::error::SaveError;
use crate::object::{Head, NAMESPACES, Resource};
use crate::reader::{Items, List, Reader, Selection};
use crate::recent::Key;

/// With objects in more namespaces than this, one list of the whole cluster is cheaper.
const NAMESPACES_MAX: usize = 4;

/// Owner references that the search holds, at about 70 bytes each.
const REFERENCES_MAX: usize = 250_000;

/// Generations of dependents. Real chains have two or three.
const DEPTH_MAX: usize = 8;

/// A CRD and its objects.
pub(super) struct Owners {
    uids: HashSet<Key>,
    /// `None` if dependents can be in any namespace.
    namespaces: Option<BTreeSet<String>>,
    is_namespaced: bool,
}

impl Owners {
    pub(super) fn new(definition_uid: &str, is_namespaced: bool) -> Self {
        Owners {
            uids: HashSet::from([Key::of(definition_uid)]),
            namespaces: is_namespaced.then(BTreeSet::new),
            is_namespaced,
        }
    }

    pub(super) fn extend(&mut self, items: &Items) {
        for head in heads(items) {
            self.uids.insert(Key::of(&head.metadata.uid));
            if let Some(namespaces) = &mut self.namespaces {
                namespaces.insert(head.metadata.namespace);
            }
            self.namespaces.take_if(|it| it.len() > NAMESPACES_MAX);
        }
    }
}

fn heads(items: &Items) -> impl Iterator<Item = Head> {
    items.objects.iter().filter_map(|it| raw::typed(it).ok())
}

/// An object that has owners.
pub(super) struct Candidate {
    pub(super) uid: Key,
    pub(super) owners: Vec<Key>,
    /// Where it was found.
    pub(super) place: usize,
}

pub(super) async fn save(job: &Job<'_>, own: &Resource, owners: Owners) -> Result<(), SaveError> {
    if owners.uids.len() == 1 {
        return Ok(());
    }
    let (scope, search) = (&job.bin.settings.scope, job.reader.part(2));
    let namespaces = (owners.namespaces).unwrap_or_else(|| BTreeSet::from([String::new()]));
    let mut places = Vec::new();
    for found in discover(job, "", search.part(2)).await.resources {
        let resource = Resource::new(&found.group, &found.version, &found.plural);
        // A namespaced object cannot own one that is not. A namespace would lack its contents.
        let id = resource.id();
        // Of what controllers make again, only the revisions in `apps` are saved.
        let is_saved = !scope.is_derived(id) || id.0 == "apps";
        if (found.is_namespaced || !owners.is_namespaced)
            && ![own.id(), NAMESPACES].contains(&id)
            && is_saved
        {
            places.extend(namespaces.iter().map(|it| (resource.clone(), it.clone())));
        }
    }
    let candidates = candidates(&places, search.metadata_only()).await;
    let (uids, found_in) = doomed(owners.uids, candidates);
    for (resource, namespace) in found_in.into_iter().filter_map(|it| places.get(it)) {
        let mut list = List::new(resource.collection(namespace), &Selection::default());
        while let Some(mut items) = list.next(&job.reader).await? {
            let is_doomed = |it: Head| uids.contains(&Key::of(&it.metadata.uid));
            (items.objects).retain(|it| raw::typed(it).is_ok_and(is_doomed));
            job.add(resource, &items, Role::Content).await?;
        }
    }
    Ok(())
}

async fn candidates(places: &[(Resource, String)], reader: Reader<'_>) -> Vec<Candidate> {
    let all = Mutex::new((Vec::new(), 0));
    let search = |(place, (resource, namespace)): (usize, &(Resource, String))| {
        let mut list = List::new(resource.collection(namespace), &Selection::default());
        let all = &all;
        async move {
            while let Ok(Some(items)) = list.next(&reader).await {
                let (candidates, references) = &mut *all.lock();
                for object in heads(&items).map(|it| it.metadata) {
                    let owners: Vec<Key> = object.owners().map(Key::of).collect();
                    *references += owners.len();
                    if *references > REFERENCES_MAX {
                        return;
                    }
                    let uid = Key::of(&object.uid);
                    candidates.extend((!owners.is_empty()).then_some(Candidate {
                        uid,
                        owners,
                        place,
                    }));
                }
            }
        }
    };
    let searches: Vec<_> = places.iter().enumerate().map(search).collect();
    let searches = stream::iter(searches).buffer_unordered(LISTS_AT_ONCE);
    searches.collect::<()>().await;
    all.into_inner().0
}

/// The UIDs of all that goes, and the places that have dependents. An object goes with its last owner.
pub(super) fn doomed(
    mut uids: HashSet<Key>,
    mut candidates: Vec<Candidate>,
) -> (HashSet<Key>, BTreeSet<usize>) {
    let mut places = BTreeSet::new();
    for _ in 0..DEPTH_MAX {
        let before = candidates.len();
        candidates.retain(|it| {
            let goes = it.owners.iter().all(|owner| uids.contains(owner));
            if goes {
                uids.insert(it.uid);
                places.insert(it.place);
            }
            !goes
        });
        if candidates.len() == before {
            break;
        }
    }
    (uids, places)
}
