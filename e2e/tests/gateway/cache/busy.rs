//! Random reads and watches while objects change, compared with the apiserver's at the same version.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use sluice_e2e::robust::rng::SeededRng;

use super::cluster::{Cluster, Reads};
use super::objects::{Kind, MUTABLE, Selection};
use super::quiet::{STREAMING, assert_exact, assert_initial_events, assert_pages};
use super::wire::{Event, Watch, assert_same_events};

/// Rounds of every form of read, per encoding.
const ROUNDS: usize = 8;
const WRITES_MIN: usize = 120;
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// Marks the last write, which every watch selects.
const LAST: &str = "last";

/// The state that the writer and the readers of one kind share.
#[derive(Default)]
struct Progress {
    acknowledged: Cell<u64>,
    readers_done: Cell<bool>,
    /// Reads that wait for a barrier, by form: those from the cache, and all. On a slow machine the
    /// barrier may time out, so only some have to be hits.
    barriers: RefCell<BTreeMap<&'static str, (usize, usize)>>,
}

impl Progress {
    fn count(&self, form: &'static str, cached: bool) {
        let mut barriers = self.barriers.borrow_mut();
        let (hits, all) = barriers.entry(form).or_default();
        *hits += usize::from(cached);
        *all += 1;
    }
}

pub(super) async fn reads_and_watches(cluster: &Cluster, kind: &'static Kind, seed: u64) {
    let encodings = kind.encodings.iter();
    let feeds: Vec<Reads> = encodings.map(|it| cluster.reads(kind, *it)).collect();
    let start = join_all(feeds.iter().map(Reads::warm)).await;
    let start = start.into_iter().max().unwrap();
    let progress = &Progress::default();
    let selections = kind.selections();
    progress.acknowledged.set(start);
    let mut watches = Vec::new();
    for reads in &feeds {
        for selection in &selections {
            let query = format!("watch=1&allowWatchBookmarks=true&resourceVersion={start}");
            let path = selection.with(&query);
            let gzip = reads.user.gateway.with("accept-encoding", "gzip");
            watches.push((reads, gzip.cached_watch(&path).await));
        }
    }
    let readers = async {
        let readers = feeds.iter().zip(1..);
        let readers = readers.map(|(reads, n)| read(reads, SeededRng::new(seed, n), progress));
        let streams = join_all(readers).await;
        progress.readers_done.set(true);
        streams
    };
    let (streams, ()) = tokio::join!(
        readers,
        write(cluster, kind, SeededRng::new(seed, 0), progress)
    );

    let mut types = BTreeMap::<String, usize>::new();
    for (reads, mut live) in watches {
        let path = live.path.clone();
        let mut direct = reads.user.direct.watch(&path).await;
        let expected = direct.until(is_last).await;
        assert_eq!(live.content_type(), direct.content_type(), "{path}");
        assert_rest(&mut live, start, &expected).await;
        let mut replayed = reads.user.gateway.watch(&path).await;
        assert!(replayed.is_cached(), "{path} was not served from history");
        assert_rest(&mut replayed, start, &expected).await;
        for event in expected {
            *types.entry(event.kind).or_default() += 1;
        }
    }
    for (reads, streams) in feeds.iter().zip(streams) {
        for (selection, version, mut stream) in streams {
            let path = selection.with(&format!("watch=1&resourceVersion={version}"));
            let expected = reads.user.direct.watch(&path).await.until(is_last).await;
            assert_rest(&mut stream, version, &expected).await;
        }
    }
    let barriers = progress.barriers.borrow();
    eprintln!(
        "{}: events {types:?}, (hits, reads) {barriers:?}",
        kind.resource
    );
    assert!(
        ["ADDED", "MODIFIED", "DELETED"]
            .iter()
            .all(|it| types.contains_key(*it))
    );
    assert!(barriers.values().all(|(hits, _)| *hits > 0), "{barriers:?}");
}

fn is_last(event: &Event) -> bool {
    event.object.has_annotation(LAST)
}

/// Asserts that a watch continues from `version` with these events, and that no bookmark skips one.
async fn assert_rest(watch: &mut Watch, mut version: u64, expected: &[Event]) {
    let events = watch.until(is_last).await;
    assert_same_events(&watch.path, &events, expected);
    for event in &events {
        let is_in_order = event.object.version >= version + u64::from(!event.is_bookmark());
        assert!(
            is_in_order && !event.ends_initial_events(),
            "{}: {events:?}",
            watch.path
        );
        version = event.object.version;
    }
}

async fn write(cluster: &Cluster, kind: &Kind, mut rng: SeededRng, progress: &Progress) {
    let mut exists = [true; MUTABLE];
    let mut writes = 0;
    while writes < WRITES_MIN || !progress.readers_done.get() {
        let n = usize::try_from(rng.below(MUTABLE as u64)).unwrap();
        if !exists[n] {
            let version = kind.create(cluster, n, json!({})).await;
            progress.acknowledged.set(version);
            exists[n] = true;
        } else if rng.chance(20) {
            cluster.delete(&kind.path(n)).await;
            exists[n] = false;
        } else {
            // A patch that changes nothing returns the object's old version.
            let version = kind.change(cluster, n, &mut rng).await;
            progress
                .acknowledged
                .set(version.max(progress.acknowledged.get()));
        }
        writes += 1;
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    if exists[0] {
        cluster.delete(&kind.path(0)).await;
    }
    for n in (1..MUTABLE).filter(|n| !exists[*n]) {
        kind.create(cluster, n, json!({})).await;
    }
    kind.create(cluster, 0, json!({LAST: "true"})).await;
}

/// Returns the streaming lists that it opened, each with the version of its initial events.
async fn read(
    reads: &Reads,
    mut rng: SeededRng,
    progress: &Progress,
) -> Vec<(Selection, u64, Watch)> {
    let selections = reads.kind.selections();
    let mut streams = Vec::new();
    for round in 0..ROUNDS {
        // The first rounds read everything, so that every form meets a list that can be cached.
        let selection = rng.pick(&selections[..if round < 3 { 1 } else { selections.len() }]);
        let selection = selection.unwrap();
        read_lists(reads, selection, rng.chance(50), progress).await;

        let limit = 3 + rng.below(6);
        for (form, cached) in assert_pages(reads, selection, limit, round % 2 == 0).await {
            progress.count(form, cached);
        }

        let acknowledged = progress.acknowledged.get();
        let (form, version, floor) = match round % 3 {
            0 => ("consistent streaming list", String::new(), acknowledged),
            1 => (
                "streaming list from N",
                acknowledged.to_string(),
                acknowledged,
            ),
            _ => ("streaming list from 0", "0".to_owned(), 0),
        };
        let path = selection.with(&format!("{STREAMING}&resourceVersion={version}"));
        let mut stream = reads.user.gateway.watch(&path).await;
        progress.count(form, stream.is_cached());
        assert!(stream.is_cached() || version != "0", "{path} was forwarded");
        let version = assert_initial_events(reads, selection, &mut stream).await;
        assert!(version >= floor, "{path} is at {version}, before {floor}");
        streams.push((selection.clone(), version, stream));
    }
    streams
}

async fn read_lists(reads: &Reads, selection: &Selection, gzip: bool, progress: &Progress) {
    let coding = if gzip { "gzip" } else { "identity" };
    let gateway = reads.user.gateway.with("accept-encoding", coding);
    let any = gateway.get(&selection.with("resourceVersion=0")).await;
    assert!(any.is_cached(), "{any:?}");
    let first = assert_exact(reads, selection, &any).await;
    let is_compressed = any.header("content-encoding") == "gzip";
    assert_eq!(is_compressed, gzip && any.body.len() > 128 << 10, "{any:?}");

    for form in ["consistent list", "list from N", "list not older than N"] {
        let floor = progress.acknowledged.get();
        let query = match form {
            "consistent list" => String::new(),
            "list from N" => format!("resourceVersion={floor}"),
            _ => format!("resourceVersion={floor}&resourceVersionMatch=NotOlderThan"),
        };
        let reply = gateway.get(&selection.with(&query)).await;
        progress.count(form, reply.is_cached());
        let version = assert_exact(reads, selection, &reply).await;
        assert!(
            version >= floor,
            "{floor} was acknowledged before {reply:?}"
        );
    }

    let past = gateway.get(&selection.at(first)).await;
    assert!(past.is_cached(), "{past:?}");
    past.assert_equals(&any);
}
