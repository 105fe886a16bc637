//! Objects that are stored as differences: their bytes, their bases and their memory.

use std::collections::BTreeMap;
use std::io::Read as _;

use fastrand::Rng;
use sluice_proxy::gzip::Block;

use super::tests::ALL_REVISIONS;
use super::workloads::{Pod, RUNNING};
use super::*;
use crate::codec::tests::pod_codec;
use crate::codec::{Encoding, Form, ResourceType};

const ENCODINGS: [Encoding; 2] = [Encoding::Json, Encoding::Protobuf];
const HISTORY_EXPIRY: Duration = Duration::from_secs(601);

/// Contents, and the pods that their source has with their versions.
struct Cluster {
    contents: Arc<Contents>,
    pods: BTreeMap<String, (Pod, u64)>,
    now: Instant,
    rng: Rng,
}

impl Cluster {
    fn new(codec: Arc<Codec>, limit: u64, seed: u64) -> Self {
        let budget = Arc::new(Budget::default());
        budget.set_limit(limit);
        let now = sluice_core::runtime::clock::now();
        Cluster {
            contents: Contents::new(codec, Vec::new(), Store::new(&budget), 1, &budget, now),
            pods: BTreeMap::new(),
            now,
            rng: Rng::with_seed(seed),
        }
    }

    /// Returns the type and the object of the event.
    fn write(&mut self, pod: &Pod, deletes: bool) -> (&'static str, Vec<u8>) {
        let codec = &self.contents.codec;
        let revision = self.contents.revision() + 1;
        let item = pod.item(codec.encoding, revision);
        let object = codec.decode_item(&item).unwrap();
        let (event_type, event) = match self.pods.insert(pod.key(), (pod.clone(), revision)) {
            _ if deletes => {
                self.pods.remove(&pod.key());
                ("DELETED", Event::Deleted(object))
            }
            Some(_) => ("MODIFIED", Event::Put(object)),
            None => ("ADDED", Event::Put(object)),
        };
        self.contents.apply(event, self.now, None).unwrap();
        (event_type, item)
    }

    fn write_randomly(&mut self) -> (&'static str, Vec<u8>) {
        let existing = self
            .rng
            .choice(self.pods.values())
            .map(|(pod, _)| pod.clone());
        match (existing, self.rng.u8(..8)) {
            (Some(pod), 0) => self.write(&pod, true),
            (Some(mut pod), 1..6) => {
                pod.stage = RUNNING.min(pod.stage + 1);
                self.write(&pod, false)
            }
            _ => {
                let namespace = self.rng.choice(["a", "a-b"]).unwrap();
                let pod = Pod::new(
                    namespace,
                    self.rng.u64(..2),
                    self.rng.u64(..2),
                    &mut self.rng,
                );
                self.write(&pod, false)
            }
        }
    }

    /// Running pods, in key order, as a list has them.
    fn load(&mut self, workload: u64, replicas: usize) {
        let mut pods: Vec<_> = (0..replicas)
            .map(|_| Pod::new("a", workload, 0, &mut self.rng))
            .collect();
        pods.sort_by_key(Pod::key);
        for mut pod in pods {
            pod.stage = RUNNING;
            self.write(&pod, false);
        }
    }

    /// Replaces a workload's pods, so many at a time. The new ones start Pending.
    fn roll(&mut self, workload: u64, generation: u64, surge: usize) {
        let pods = self.pods.values().map(|(pod, _)| pod);
        let mut old: Vec<_> = pods
            .filter(|pod| pod.workload == workload)
            .cloned()
            .collect();
        self.rng.shuffle(&mut old);
        for batch in old.chunks(surge) {
            let mut new: Vec<_> = batch
                .iter()
                .map(|_| Pod::new("a", workload, generation, &mut self.rng))
                .collect();
            for stage in 0..=RUNNING {
                self.rng.shuffle(&mut new);
                for pod in &mut new {
                    pod.stage = stage;
                    self.write(pod, false);
                }
            }
            for pod in batch {
                self.write(pod, true);
            }
        }
    }

    fn objects(&self) -> Vec<Arc<Object>> {
        self.contents
            .objects()
            .unwrap()
            .0
            .values()
            .cloned()
            .collect()
    }

    fn differences(&self) -> usize {
        self.objects()
            .iter()
            .filter(|object| object.stored.is_difference())
            .count()
    }

    /// The memory of each base that a current object uses. Its users must be of one namespace.
    fn bases(&self) -> Vec<u64> {
        let mut bases = BTreeMap::new();
        for object in self.objects() {
            let base = object.stored.base().unwrap();
            let found = (object.namespace().to_owned(), base.held_bytes());
            assert_eq!(
                *bases.entry(Arc::as_ptr(base)).or_insert(found.clone()),
                found
            );
        }
        bases.into_values().map(|(_, bytes)| bytes).collect()
    }

    fn selector(&self, form: Form) -> Arc<Selector> {
        Arc::new(
            Selector::default()
                .in_form(&self.contents.codec, form)
                .unwrap(),
        )
    }

    /// The source's objects, which no store has touched.
    fn whole_objects(&self) -> Vec<Arc<Object>> {
        let codec = &self.contents.codec;
        let items = self
            .pods
            .values()
            .map(|(pod, revision)| pod.item(codec.encoding, *revision));
        items
            .map(|item| codec.decode_item(&item).unwrap())
            .collect()
    }

    /// Compares a plain list, a compressed one and each GET with those of whole objects.
    fn assert_reads(&self, form: Form, revision: u64, whole: &[Arc<Object>]) {
        let selector = self.selector(form);
        let codec = self.contents.codec_for(&selector);
        let mut expected = Vec::new();
        for (index, object) in whole.iter().enumerate() {
            codec.write_item(&mut expected, object, index == 0);
        }
        let page = || {
            let snapshot = self
                .contents
                .snapshot(&selector, "", Some(revision))
                .unwrap();
            snapshot.select(codec, Arc::clone(&selector), None)
        };
        let mut plain = Vec::new();
        let mut whole = whole.iter();
        page().items.take_while(|object| {
            let is_first = plain.is_empty();
            codec.write_item(&mut plain, object, is_first);
            assert!(codec.whole_object(object) == codec.whole_object(whole.next().unwrap()));
            true
        });
        assert!(plain == expected);
        assert_eq!(page().bytes, expected.len());

        let mut items = page().items;
        let mut deflated = Vec::new();
        while !items.is_empty() {
            let block = self
                .contents
                .blocks
                .next(codec, &mut items, deflated.is_empty(), self.now);
            deflated.extend(block.deflated);
        }
        deflated.extend(Block::compress(b"", true).deflated);
        let mut inflated = Vec::new();
        flate2::read::DeflateDecoder::new(&deflated[..])
            .read_to_end(&mut inflated)
            .unwrap();
        assert!(inflated == expected);
    }

    fn pass_time(&mut self, time: Duration) {
        self.now += time;
        self.contents.tick(self.now);
    }

    fn assert_nothing_is_charged(&self) {
        let budget = &self.contents.budget;
        assert!(budget.has_free(budget.usable() - 1), "{budget:?}");
        let sizes = self.contents.sizes();
        assert_eq!((sizes.held_bytes, sizes.ring_held_bytes), (0, 0));
    }
}

#[test]
fn every_response_has_the_sources_bytes_and_the_memory_returns() {
    for (seed, encoding) in (0..4).zip(ENCODINGS.into_iter().cycle()) {
        println!("seed {seed}");
        let mut cluster = Cluster::new(pod_codec(encoding), 1 << 30, seed);
        let contents = Arc::clone(&cluster.contents);
        let forms = [Form::Whole, Form::Metadata];
        let watchers = forms.map(|form| {
            contents
                .watch(cluster.selector(form), WatchStart::Now)
                .unwrap()
                .0
        });
        let mut earlier = (1, Vec::new());
        for _ in 0..12 {
            let count = cluster.rng.usize(1..30);
            let events: Vec<_> = (0..count).map(|_| cluster.write_randomly()).collect();
            let current = (contents.revision(), cluster.whole_objects());
            for (form, watcher) in forms.into_iter().zip(&watchers) {
                let mut expected = Vec::new();
                for (event_type, item) in &events {
                    contents.codec_for(&watcher.selector).write_event(
                        &mut expected,
                        event_type,
                        item,
                    );
                }
                let mut sent = Vec::new();
                while !watcher.is_idle() {
                    let bytes_max = cluster.rng.usize(1..20_000);
                    sent.extend(
                        contents
                            .next_events(watcher, ALL_REVISIONS, bytes_max)
                            .ok()
                            .unwrap(),
                    );
                }
                assert!(sent == expected);
                for (revision, whole) in [&earlier, &current] {
                    cluster.assert_reads(form, *revision, whole);
                }
            }
            earlier = current;
            cluster.pass_time(Duration::from_secs(1));
            // What remains is the index, with two terms for each pod.
            let own: u64 = cluster
                .objects()
                .iter()
                .map(|object| object.own_bytes())
                .sum();
            let index = contents.sizes().held_bytes - own - cluster.bases().iter().sum::<u64>();
            assert!(index <= 2 * 108 * cluster.pods.len() as u64);
        }
        assert!(cluster.differences() > cluster.pods.len() / 3);
        for (pod, _) in cluster.pods.clone().into_values() {
            cluster.write(&pod, true);
        }
        cluster.pass_time(HISTORY_EXPIRY);
        cluster.assert_nothing_is_charged();
    }
}

#[test]
fn memory_does_not_creep_up_as_workloads_roll() {
    for encoding in ENCODINGS {
        for (replicas, surge) in [(5, 1), (5, 5), (30, 1), (30, 8), (100, 100)] {
            let mut cluster = Cluster::new(pod_codec(encoding), 1 << 30, 1);
            (0..2).for_each(|workload| cluster.load(workload, replicas));
            let loaded = cluster.contents.sizes().held_bytes;
            assert_eq!(cluster.bases().len(), 2);
            for generation in 1..=3 {
                (0..2).for_each(|workload| cluster.roll(workload, generation, surge));
                let held = cluster.contents.sizes().held_bytes;
                assert_eq!(
                    cluster.bases().len(),
                    2,
                    "{replicas} pods, {surge} at a time"
                );
                assert!(held < loaded * 5 / 4, "{held} after {loaded}");
            }
            let sizes = cluster.contents.sizes();
            assert!(sizes.ring_held_bytes < sizes.ring_bytes / 4, "{sizes:?}");
        }
    }
}

#[test]
fn pods_that_start_in_any_order_end_with_one_base() {
    for seed in 0..4 {
        let mut cluster = Cluster::new(pod_codec(Encoding::Protobuf), 1 << 30, seed);
        let mut starting: Vec<_> = (0..60)
            .map(|_| Pod::new("a", 0, 0, &mut cluster.rng))
            .collect();
        for pod in &starting {
            cluster.write(pod, false);
        }
        while !starting.is_empty() {
            let mut pod = starting.swap_remove(cluster.rng.usize(..starting.len()));
            pod.stage += 1;
            cluster.write(&pod, false);
            starting.extend((pod.stage < RUNNING).then_some(pod));
        }
        assert_eq!(cluster.bases().len(), 1);
        let sizes = cluster.contents.sizes();
        assert!(sizes.held_bytes < sizes.raw_bytes / 5, "{sizes:?}");
    }
}

#[test]
fn a_deleted_base_counts_while_others_use_it() {
    let mut cluster = Cluster::new(pod_codec(Encoding::Json), 1 << 30, 0);
    cluster.load(0, 2);
    let pods: Vec<_> = cluster.pods.values().map(|(pod, _)| pod.clone()).collect();
    let base_bytes = cluster.bases()[0];
    let base = Arc::downgrade(cluster.objects()[0].stored.own_base().unwrap());
    cluster.write(&pods[0], true);
    cluster.pass_time(HISTORY_EXPIRY);
    assert!(cluster.contents.sizes().held_bytes > base_bytes);

    // It passes to the history, and then to a response that is still being sent.
    let unsent = cluster.objects();
    cluster.write(&pods[1], true);
    let sizes = cluster.contents.sizes();
    assert!(sizes.held_bytes == 0 && sizes.ring_held_bytes > base_bytes);
    assert!(sizes.ring_bytes >= sizes.ring_held_bytes);
    cluster.pass_time(HISTORY_EXPIRY);
    let budget = &cluster.contents.budget;
    assert!(!budget.has_free(budget.usable() - base_bytes));
    drop(unsent);
    cluster.assert_nothing_is_charged();
    assert!(base.upgrade().is_none());
}

#[test]
fn a_full_history_takes_less_memory_instead_of_growing_longer() {
    let limit = 2 << 20;
    let mut cluster = Cluster::new(pod_codec(Encoding::Protobuf), limit, 0);
    cluster.load(0, 30);
    (1..=3).for_each(|generation| cluster.roll(0, generation, 8));
    let sizes = cluster.contents.sizes();
    assert!(cluster.contents.oldest_revision() > 1);
    assert!(sizes.ring_held_bytes < limit / 5 / 4, "{sizes:?}");
}

#[test]
fn unrelated_objects_take_hardly_more_than_whole_ones() {
    for encoding in ENCODINGS {
        for stage in 0..=RUNNING {
            let mut cluster = Cluster::new(pod_codec(encoding), 1 << 30, 0);
            for workload in 0..20 {
                let mut pod = Pod::new("a", workload, 0, &mut cluster.rng);
                pod.name = format!("object-{workload}");
                cluster.write(&pod, false);
                pod.stage = stage;
                cluster.write(&pod, false);
            }
            let objects = cluster.objects();
            let held: u64 = objects.iter().map(|object| object.held_bytes()).sum();
            let whole: u64 = objects.iter().map(|object| object.whole_bytes()).sum();
            assert!(held <= whole + whole / 15, "{held} for {whole}");
        }
    }
}

#[test]
fn secrets_and_other_namespaces_share_nothing() {
    let secret = ResourceType {
        api_version: "v1",
        kind: "Secret",
        list_kind: "SecretList",
        is_namespaced: true,
        is_custom: false,
    };
    let secrets = Arc::new(Codec::new(Encoding::Json, &secret));
    for (codec, namespaces, differences) in [
        (pod_codec(Encoding::Json), ["a", "a"], 1),
        (pod_codec(Encoding::Json), ["a", "b"], 0),
        (secrets, ["a", "a"], 0),
    ] {
        let mut cluster = Cluster::new(codec, 1 << 30, 0);
        for namespace in namespaces {
            let pod = Pod::new(namespace, 0, 0, &mut cluster.rng);
            cluster.write(&pod, false);
        }
        assert_eq!(cluster.differences(), differences);
    }
}

#[test]
fn the_blocks_of_a_whole_list_fit_beside_the_differences() {
    let mut cluster = Cluster::new(pod_codec(Encoding::Protobuf), 1 << 30, 0);
    (0..4).for_each(|workload| cluster.load(workload, 30));
    cluster.pass_time(Duration::from_secs(1));
    let contents = &cluster.contents;
    let selector = cluster.selector(Form::Whole);
    let items = || {
        let snapshot = contents.snapshot(&selector, "", None).unwrap();
        snapshot
            .select(&contents.codec, Arc::clone(&selector), None)
            .items
    };
    let mut listed = items();
    let mut deflated = 0;
    while !listed.is_empty() {
        deflated += contents
            .blocks
            .next(&contents.codec, &mut listed, false, cluster.now)
            .deflated
            .len();
    }
    assert!(contents.sizes().compressed_bytes > deflated as u64);
    let mut streamed = items();
    while !streamed.is_empty() {
        contents
            .blocks
            .next_events(&contents.codec, &mut streamed, cluster.now);
    }
    let sizes = contents.sizes();
    assert!(sizes.compressed_bytes <= sizes.held_bytes, "{sizes:?}");
}
