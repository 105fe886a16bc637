//! What a collection delete reads.

use parking_lot::Mutex;

use super::*;
use crate::rules::collection::COLLECTION_MAX;
use crate::rules::scope::{CRITICAL, KRUISE};

/// More unlabelled objects than a decision can hold, and then a labelled one.
#[derive(Default)]
struct Crowded {
    /// The selector of each list, and whether it has contents.
    lists: Mutex<Vec<(String, bool)>>,
}

impl Reader for Crowded {
    async fn get(&self, _: sluice_kube::Path) -> Result<Option<Value>, ReadError> {
        Ok(None)
    }

    async fn page(&self, list: &List, _: &str) -> Result<Page, ReadError> {
        self.lists
            .lock()
            .push((list.labels.clone(), list.has_contents));
        let plain = (0..=COLLECTION_MAX).map(|number| object("shop", &number.to_string()));
        let items = match &list.labels {
            labels if labels.contains(KRUISE) => Vec::new(),
            labels if labels.contains(CRITICAL) => vec![workload(2)],
            _ if list.limit == 1 => plain.take(1).collect(),
            _ => plain.chain([critical(object("shop", "web"))]).collect(),
        };
        Ok(Page {
            items,
            ..Page::default()
        })
    }

    fn snapshot(&self, _: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        None
    }
}

impl Crowded {
    fn read(
        &self,
        guard: GuardSpec,
        resource: Resource<'_>,
        limit: Option<u64>,
    ) -> Result<Vec<Value>, ReadError> {
        let guards = compile(&[guard]);
        let all = object("shop", "");
        let admin = user("admin");
        let op = operation(Action::Delete, resource, &all, &admin);
        let list = List::new(resource, "shop", "app=a", "").starting_at("", limit);
        let read = guards.read_collection(&op, &list, limit.is_some(), self, MONDAY);
        Ok(read.now_or_never().unwrap()?.0)
    }
}

#[test]
fn only_the_metadata_of_labelled_objects_is_listed() {
    let cluster = Crowded::default();
    let found = cluster.read(spec(RuleSpec::CascadingDelete), MAPS, None);
    assert_eq!(found.unwrap().len(), 1);
    let expected = [
        (format!("{KRUISE},app=a"), true),
        (format!("{CRITICAL}=true,app=a"), false),
    ];
    assert_eq!(*cluster.lists.lock(), expected);
}

#[test]
fn a_protected_object_beyond_the_clients_page_does_not_count() {
    let found = Crowded::default().read(spec(RuleSpec::CascadingDelete), MAPS, Some(1));
    assert!(found.unwrap().is_empty());
}

#[test]
fn workloads_are_remembered_as_owners_and_protected_ones_keep_their_contents() {
    let found = Crowded::default().read(spec(RuleSpec::ScaleBeforeDelete), DEPLOYMENTS, None);
    let found = found.unwrap();
    assert!(found.len() > COLLECTION_MAX && found.contains(&workload(2)));
}

#[test]
fn only_an_enforcing_limit_fails_on_too_many_objects() {
    for mode in [Mode::Enforce, Mode::Observe] {
        let cluster = Crowded::default();
        let limit = limits::limit(10, None);
        let found = cluster.read(GuardSpec { mode, ..limit }, NODES, None);
        assert_eq!(found.is_err(), mode == Mode::Enforce);
        assert_eq!(*cluster.lists.lock(), [("app=a".to_owned(), false)]);
    }
}
