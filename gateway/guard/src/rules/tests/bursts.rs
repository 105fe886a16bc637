//! Deletions that arrive together, and reads that fail for a guard that only observes.

use futures_util::future::join_all;
use parking_lot::Mutex;
use sluice_core::status::{Refusal, Stage};
use tokio::time::{sleep, timeout};

use super::limits::limit;
use super::*;

const LIST_TIME: Duration = Duration::from_secs(1);

/// Has no feeds. It sheds every GET, and lists of all objects are slow.
#[derive(Default)]
struct Uncached {
    nodes: Mutex<Vec<Value>>,
    sheds_lists: bool,
    /// For each list of all objects, whether it was shared.
    lists: Mutex<Vec<bool>>,
}

impl Reader for Uncached {
    async fn get(&self, _: sluice_kube::Path) -> Result<Option<Value>, ReadError> {
        Err(shed())
    }

    async fn page(&self, list: &List, _: &str) -> Result<Page, ReadError> {
        let mut page = Page::default();
        if !list.labels.is_empty() {
            page.resource_version = "7".to_owned();
            return Ok(page);
        }
        self.lists.lock().push(list.is_shared);
        page.items = self.nodes.lock().clone();
        sleep(LIST_TIME).await;
        if self.sheds_lists {
            Err(shed())
        } else {
            Ok(page)
        }
    }

    fn snapshot(&self, _: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        None
    }
}

impl Uncached {
    fn with_nodes(count: u32) -> Self {
        Uncached {
            nodes: Mutex::new((0..count).map(node).collect()),
            ..Uncached::default()
        }
    }

    fn overloaded() -> Self {
        Uncached {
            sheds_lists: true,
            ..Uncached::default()
        }
    }

    async fn delete(
        &self,
        rig: &Rig,
        resource: Resource<'_>,
        object: Value,
    ) -> Result<Decision, Refusal> {
        let op = operation(Action::Delete, resource, &object, &rig.user);
        let deletion = Deletion::new(&op, std::slice::from_ref(&object));
        let case = Box::pin(rig.guards.examine_deletion(deletion, self, rig.now)).await?;
        Ok(rig.guards.decide_alone(&case, rig.now))
    }
}

fn shed() -> ReadError {
    let code = http::StatusCode::TOO_MANY_REQUESTS;
    Refusal::new(Stage::Limit, code, "TooManyRequests", "shed").into()
}

fn node(number: u32) -> Value {
    object("", &format!("n{number}"))
}

/// An enforcing guard of labelled objects, and a limit on all objects of a resource.
fn beside_labels(mode: Mode, resource: Resource<'_>) -> Rig {
    let mut limit = limit(100, Some(80));
    limit.id = "all/limit".to_owned();
    limit.mode = mode;
    limit.scope.resources = vec![resource.plural.to_owned()];
    Rig::new(&[limit, spec(RuleSpec::CascadingDelete)])
}

#[tokio::test(start_paused = true)]
async fn a_burst_shares_one_list_and_each_deletion_is_charged() {
    let rig = Rig::new(&[limit(100, Some(80))]);
    let cluster = Uncached::with_nodes(100);
    let decisions = join_all((0..40).map(|it| cluster.delete(&rig, NODES, node(it)))).await;
    let denials = decisions.into_iter().filter_map(|it| it.unwrap().denial);
    assert_eq!(denials.count(), 20);
    // The first began its list before the others arrived.
    assert_eq!(*cluster.lists.lock(), [true, true]);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_uses_no_list_that_began_before_it_arrived() {
    let rig = Rig::new(&[limit(100, Some(80))]);
    let cluster = Uncached::with_nodes(100);
    let late = async {
        sleep(LIST_TIME / 2).await;
        cluster.nodes.lock().truncate(50);
        cluster.delete(&rig, NODES, node(1)).await
    };
    let (first, late) = tokio::join!(cluster.delete(&rig, NODES, node(0)), late);
    allowed(first.unwrap());
    denied(late.unwrap(), "48 nodes would remain");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_during_its_list_fails_no_other() {
    let rig = Rig::new(&[limit(100, Some(80))]);
    let cluster = Uncached::with_nodes(100);
    let leaving = timeout(LIST_TIME / 2, cluster.delete(&rig, NODES, node(0)));
    let others = join_all((1..10).map(|it| cluster.delete(&rig, NODES, node(it))));
    let (left, others) = tokio::join!(biased; leaving, others);
    assert!(left.is_err());
    others.into_iter().for_each(|it| allowed(it.unwrap()));
    assert_eq!(cluster.lists.lock().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_list_is_shared_and_rejects_only_for_an_enforcing_limit() {
    let rig = beside_labels(Mode::Observe, NODES);
    let cluster = Uncached::overloaded();
    for decision in join_all((0..40).map(|it| cluster.delete(&rig, NODES, node(it)))).await {
        let decision = decision.unwrap();
        assert!(decision.observed[0].message.contains("cannot be checked"));
        allowed(decision);
    }
    assert_eq!(cluster.lists.lock().len(), 2);
    let protected = cluster.delete(&rig, NODES, critical(node(0))).await;
    denied(protected.unwrap(), "is protected");

    let rig = beside_labels(Mode::Enforce, NODES);
    let refusal = cluster.delete(&rig, NODES, node(0)).await.unwrap_err();
    assert_eq!(refusal.code, 429);
}

#[tokio::test(start_paused = true)]
async fn a_shed_read_of_the_namespace_rejects_only_what_an_enforcing_guard_protects() {
    let mut rig = beside_labels(Mode::Observe, MAPS);
    let cluster = Uncached::overloaded();
    rig.user = user(COLLECTOR);
    let map = object("shop", "settings");
    allowed(cluster.delete(&rig, MAPS, map.clone()).await.unwrap());
    let refusal = cluster.delete(&rig, MAPS, critical(map)).await.unwrap_err();
    assert_eq!(refusal.code, 429);
}

#[tokio::test(start_paused = true)]
async fn a_collection_is_read_without_the_list_that_only_an_observing_guard_needs() {
    for (mode, resource, version) in [
        (Mode::Observe, MAPS, Some("7")),
        (Mode::Enforce, MAPS, None),
        // Their pods can follow only if all of them are known.
        (Mode::Observe, DEPLOYMENTS, None),
    ] {
        let rig = beside_labels(mode, resource);
        let cluster = Uncached::overloaded();
        let all = object("shop", "");
        let op = operation(Action::Delete, resource, &all, &rig.user);
        let list = List::new(resource, "shop", "", "");
        let read = rig
            .guards
            .read_collection(&op, &list, false, &cluster, rig.now);
        assert_eq!(read.await.ok().map(|it| it.1).as_deref(), version);
    }
}
