//! The contents against a plain map, under seeded random writes.

use std::collections::BTreeMap;
use std::io::Read as _;

use serde_json::{Value, json};
use sluice_proxy::gzip::Block;

use super::*;
use crate::codec::Encoding;
use crate::codec::tests::pod_codec;

/// Keys with their versions.
type Model = BTreeMap<String, u64>;

pub(super) const ALL_REVISIONS: RevisionRange = RevisionRange {
    after: 0,
    through: u64::MAX,
};

pub(super) struct Rig {
    pub(super) contents: Arc<Contents>,
    pub(super) now: Instant,
    batch_for: Option<Duration>,
    random: fastrand::Rng,
}

impl Rig {
    pub(super) fn new(limit: u64, seed: u64) -> Self {
        let budget = Arc::new(Budget::default());
        let now = sluice_core::runtime::clock::now();
        budget.set_limit(limit);
        let codec = pod_codec(Encoding::Json);
        let store = Store::new(&budget);
        let contents = Contents::new(codec, Vec::new(), store, 1, &budget, now);
        Rig {
            contents,
            now,
            batch_for: None,
            random: fastrand::Rng::with_seed(seed),
        }
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random.u64(..below)
    }

    pub(super) fn write(&self, namespace: &str, name: &str, app: u64, node: u64, deletes: bool) {
        let revision = self.contents.revision() + 1;
        self.write_at(revision, (namespace, name), (app, node), deletes)
            .unwrap();
    }

    pub(super) fn write_at(
        &self,
        revision: u64,
        (namespace, name): (&str, &str),
        (app, node): (u64, u64),
        deletes: bool,
    ) -> Result<(), Malformed> {
        let revision = revision.to_string();
        let labels = json!({"app": format!("a{app}")});
        let metadata = json!({"name": name, "namespace": namespace, "resourceVersion": revision, "labels": labels});
        let spec = json!({"nodeName": format!("n{node}"), "padding": "x".repeat(200)});
        let item = json!({"metadata": metadata, "spec": spec}).to_string();
        let object = self.contents.codec.decode_item(item.as_bytes()).unwrap();
        let event = if deletes {
            Event::Deleted(object)
        } else {
            Event::Put(object)
        };
        self.contents.apply(event, self.now, self.batch_for)
    }

    fn write_randomly(&mut self) {
        let namespace = ["a", "a-b", "a0"][usize::try_from(self.draw(3)).unwrap()];
        let name = format!("p{}", self.draw(10));
        let exists = self.contents.get(&format!("{namespace}/{name}")).is_some();
        let app = self.draw(3);
        let node = self.draw(3);
        let deletes = exists && self.draw(4) == 0;
        self.write(namespace, &name, app, node, deletes);
    }

    pub(super) fn selector(
        &self,
        (namespace, labels, fields): (&str, &str, &str),
    ) -> Arc<Selector> {
        Arc::new(Selector::new(&self.contents.codec, namespace, labels, fields).unwrap())
    }

    /// Without index, ring or key ranges.
    fn scan(&self, selector: &Selector) -> Model {
        let (objects, _) = self.contents.objects().unwrap();
        let selected = objects.values().filter(|it| selector.matches(it));
        selected
            .map(|it| (it.key.to_string(), it.resource_version()))
            .collect()
    }

    fn list(&self, selector: &Arc<Selector>, revision: u64, limit: u64) -> Vec<(String, u64)> {
        let mut all = Vec::new();
        let mut start = String::new();
        loop {
            let snapshot = self
                .contents
                .snapshot(selector, &start, Some(revision))
                .unwrap();
            let mut page = snapshot.select(&self.contents.codec, Arc::clone(selector), Some(limit));
            while !page.items.is_empty() {
                page.items.take_while(|object| {
                    all.push((object.key.to_string(), object.resource_version()));
                    all.len() % 100 != 0
                });
            }
            let Some(last) = page.continues_after else {
                return all;
            };
            start = format!(
                "{}\0",
                last.key.strip_prefix(selector.token_prefix()).unwrap()
            );
        }
    }

    /// Applies a watcher's pending events to `model`, as an informer would.
    fn follow(&self, watcher: &Watcher, model: &mut Model) -> Result<(), Overtaken> {
        let mut out = Vec::new();
        while !watcher.is_idle() {
            out.extend(self.contents.next_events(watcher, ALL_REVISIONS, 1000)?);
        }
        for event in serde_json::Deserializer::from_slice(&out).into_iter::<Value>() {
            let event = event.unwrap();
            let text = |name: &str| event["object"]["metadata"][name].as_str().unwrap();
            let key = format!("{}/{}", text("namespace"), text("name"));
            let revision = text("resourceVersion").parse().unwrap();
            match event["type"].as_str().unwrap() {
                "ADDED" => assert_eq!(model.insert(key, revision), None),
                "MODIFIED" => assert!(model.insert(key, revision).unwrap() < revision),
                _ => assert!(model.remove(&key).unwrap() < revision),
            }
        }
        Ok(())
    }
}

#[test]
fn lists_pages_and_watches_agree_with_a_scan() {
    for seed in 0..8 {
        let mut rig = Rig::new(1 << 30, seed);
        let selectors = [
            ("", "", ""),
            ("a", "", ""),
            ("", "app=a1", ""),
            ("a-b", "app!=a1", ""),
            ("", "app=a0", "spec.nodeName=n2"),
            ("", "", "metadata.namespace=a"),
            ("a0", "", "metadata.name=p3"),
        ];
        let mut readers = selectors.map(|selection| {
            let selector = rig.selector(selection);
            let (watcher, _) = rig
                .contents
                .watch(Arc::clone(&selector), WatchStart::Now)
                .unwrap();
            (selector, watcher, Model::new(), Vec::new())
        });
        for _ in 0..40 {
            for _ in 0..rig.draw(8) {
                rig.write_randomly();
            }
            for (selector, watcher, model, history) in &mut readers {
                assert!(rig.follow(watcher, model).is_ok());
                assert_eq!(*model, rig.scan(selector), "seed {seed}, {selector:?}");
                history.push((rig.contents.revision(), Vec::from_iter(model.clone())));
                let pick = rig.draw(history.len() as u64);
                for (revision, expected) in [
                    &history[usize::try_from(pick).unwrap()],
                    history.last().unwrap(),
                ] {
                    let limit = 1 + rig.draw(5);
                    assert_eq!(
                        rig.list(selector, *revision, limit),
                        *expected,
                        "seed {seed}, {selector:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_ring_overtakes_a_slow_watcher_but_not_an_idle_one() {
    let rig = Rig::new(100_000, 0);
    let watch = |fields| {
        rig.contents
            .watch(rig.selector(("", "", fields)), WatchStart::Now)
            .unwrap()
            .0
    };
    let slow = watch("");
    let idle = watch("spec.nodeName=n1");
    for _ in 0..200 {
        rig.write("a", "busy", 0, 0, false);
    }
    assert!(rig.contents.sizes().ring_bytes <= 20_000);
    rig.write("a", "rare", 0, 1, false);
    let mut model = Model::new();
    assert!(rig.follow(&slow, &mut model).is_err());
    assert!(rig.follow(&idle, &mut model).is_ok());
    assert_eq!(model, Model::from([("a/rare".to_owned(), 202)]));
    assert!(
        rig.contents
            .watch(rig.selector(("", "", "")), WatchStart::After(2))
            .is_none()
    );
}

#[test]
fn tokens_are_relative_to_the_path_even_with_a_namespace_selector() {
    let rig = Rig::new(1 << 30, 0);
    for (namespace, name) in [("a", "p"), ("b", "p"), ("b", "q"), ("c", "p")] {
        rig.write(namespace, name, 0, 0, false);
    }
    for labels in ["", "app=a0"] {
        let selector = rig.selector(("", labels, "metadata.namespace=b"));
        for (start, expected) in [("a/p\0", 2), ("b/p\0", 1), ("c/a\0", 0)] {
            let snapshot = rig.contents.snapshot(&selector, start, None).unwrap();
            let mut page = snapshot.select(&rig.contents.codec, Arc::clone(&selector), None);
            let mut count = 0;
            page.items.take_while(|_| {
                count += 1;
                true
            });
            assert_eq!(count, expected, "{start:?}");
        }
    }
}

#[test]
fn history_expires_by_age() {
    let rig = Rig::new(1 << 30, 0);
    let all = rig.selector(("", "", ""));
    rig.write("a", "p", 0, 0, false);
    rig.write("a", "p", 1, 0, false);
    let can = || {
        let watch = rig.contents.watch(Arc::clone(&all), WatchStart::After(2));
        (
            rig.contents.snapshot(&all, "", Some(2)).is_some(),
            watch.is_some(),
        )
    };
    assert_eq!(can(), (true, true));
    rig.contents.tick(rig.now + Duration::from_secs(61));
    assert_eq!(can(), (false, true));
    rig.contents.tick(rig.now + Duration::from_secs(601));
    assert_eq!(can(), (false, false));
}

#[test]
fn a_change_recompresses_only_its_own_block() {
    let rig = Rig::new(1 << 30, 0);
    for n in 0..5000 {
        rig.write("a", &format!("p{n}"), 0, 0, false);
    }
    rig.contents.tick(rig.now);
    let all = rig.selector(("", "", ""));
    let codec = &rig.contents.codec;
    let compress = || {
        let snapshot = rig.contents.snapshot(&all, "", None).unwrap();
        let mut items = snapshot.select(codec, Arc::clone(&all), None).items;
        let mut blocks = Vec::new();
        while !items.is_empty() {
            blocks.push(
                rig.contents
                    .blocks
                    .next(codec, &mut items, blocks.is_empty(), rig.now)
                    .deflated,
            );
        }
        blocks
    };
    let before = compress();
    rig.write("a", "p1", 1, 0, false);
    let after = compress();
    let redone = after
        .iter()
        .filter(|new| !before.iter().any(|old| old.as_ptr() == new.as_ptr()));
    assert!(after.len() > 20);
    assert_eq!(redone.count(), 1);

    let head = Block::compress(b"[", false);
    let tail = Block::compress(b"]", true);
    let stream = [&head.deflated[..], &after.concat(), &tail.deflated].concat();
    let mut text = String::new();
    flate2::read::DeflateDecoder::new(&stream[..])
        .read_to_string(&mut text)
        .unwrap();
    let items: Vec<Value> = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (items.len(), &items[1]["metadata"]["labels"]["app"]),
        (5000, &json!("a1"))
    );
    assert_eq!(rig.list(&all, 5002, 4500).len(), 5000);
}

#[test]
fn events_that_contradict_the_contents_are_refused() {
    let rig = Rig::new(1 << 30, 0);
    rig.write("a", "p", 0, 0, false);
    let object = rig.contents.get("a/p").unwrap();
    rig.write("a", "p", 1, 0, false);
    assert!(
        rig.contents
            .apply(Event::Put(object), rig.now, None)
            .is_err()
    );
    let unknown = br#"{"metadata":{"name":"q","namespace":"a","resourceVersion":"9"}}"#;
    let unknown = rig.contents.codec.decode_item(unknown).unwrap();
    assert!(
        rig.contents
            .apply(Event::Deleted(unknown), rig.now, None)
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn only_frequent_events_for_many_watches_of_one_client_are_batched() {
    struct Flag(AtomicBool);
    impl std::task::Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    // So long that the next batch is not due by chance.
    let window = Duration::from_secs(86_400);
    let mut rig = Rig::new(1 << 20, 1);
    rig.batch_for = Some(window);
    rig.now += BATCHES_IN_RING_MIN * window;
    let watch = |user: String, fields: &str| {
        let watch = rig
            .contents
            .watch(rig.selector(("", "", fields)), WatchStart::Now);
        let watcher = watch.unwrap().0;
        watcher.set_client(client_id(&user));
        (watcher, Arc::new(Flag(AtomicBool::new(false))))
    };
    let nodes = (0..100).map(|n| watch(format!("system:node:n{n}"), ""));
    let agents = (0..100).map(|n| watch("agent".into(), &format!("spec.nodeName=n{n}")));
    let people = (0..100).map(|n| watch(format!("user-{n}"), ""));
    let clients: [Vec<_>; 3] = [nodes.collect(), agents.collect(), people.collect()];
    let listen = || {
        for (watcher, flag) in clients.iter().flatten() {
            rig.contents
                .next_events(watcher, ALL_REVISIONS, 1 << 20)
                .ok();
            flag.0.store(false, Ordering::Relaxed);
            watcher.waker.register(&Arc::clone(flag).into());
        }
    };
    let woken_after = async |pause| {
        tokio::time::sleep(pause).await;
        let is_woken = |(_, flag): &&(_, Arc<Flag>)| flag.0.load(Ordering::Relaxed);
        clients
            .each_ref()
            .map(|it| it.iter().filter(is_woken).count())
    };
    let moment = Duration::from_millis(1);
    listen();
    rig.write("a", "p1", 0, 0, false);
    assert_eq!(woken_after(moment).await, [100, 1, 100]);
    listen();
    rig.write("a", "p2", 0, 0, false);
    rig.write("a", "p3", 0, 0, false);
    assert_eq!(woken_after(moment).await, [0, 1, 100]);
    assert_eq!(
        woken_after((BATCHES_IN_RING_MIN + 2) * window).await,
        [100, 1, 100]
    );
    let batch = rig
        .contents
        .next_events(&clients[0][0].0, ALL_REVISIONS, 1 << 20);
    assert_eq!(batch.ok().unwrap().split(|it| *it == b'\n').count(), 3);

    listen();
    rig.contents.clear_ring();
    rig.write("a", "p4", 0, 0, false);
    assert_eq!(woken_after(moment).await, [100, 1, 100]);
}
