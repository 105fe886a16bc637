//! Checkpoints that leave the history in the log.

use bytes::Bytes;
use sluice_metastore::events::{Change, Watch};
use sluice_metastore::read::{At, Range};
use sluice_metastore::txn::{Delete, Op, Txn};
use sluice_metastore::{KeyRange, Record, Revision};

use super::*;
use crate::format::Head;

const LARGE: usize = 50_000;

fn head(replica: &Replica) -> Head {
    Head::parse(replica.node.view.lock().stored_head.clone()).unwrap()
}

fn put(key: u64, bytes: usize, lease: LeaseId) -> Put {
    Put {
        key: key.to_string().into(),
        value: Some(vec![0; bytes].into()),
        lease: Some(lease),
        want_previous: false,
    }
}

/// All that clients can see of a store.
#[derive(PartialEq)]
struct Contents {
    revisions: (Revision, Revision),
    oldest: Vec<Record>,
    events: Vec<(Revision, Bytes, Option<Record>, Option<Record>)>,
    leases: Vec<(LeaseId, Vec<Bytes>)>,
}

fn contents(store: &Store) -> Contents {
    let oldest = Range {
        at: At::Exactly(store.compacted()),
        ..Range::of(KeyRange::All)
    };
    let watch = Watch {
        range: KeyRange::All,
        start: Some(store.compacted()),
        want_previous: true,
    };
    let (mut watcher, mut events) = (store.watch(watch).unwrap(), Vec::new());
    while watcher.through() < store.revision() {
        let batch = watcher.poll_now().unwrap();
        for event in batch.into_iter().flat_map(|it| it.events) {
            let (revision, key, record) = match event.change {
                Change::Put(it) => (it.mod_revision(), it.key_bytes(), Some(it)),
                Change::Delete { key, revision } => (revision, key, None),
            };
            events.push((revision, key, record, event.previous));
        }
    }
    let with_keys = |id| (id, store.lease_remaining(id).unwrap().keys);
    Contents {
        revisions: (store.compacted(), store.revision()),
        oldest: store.range(&oldest).unwrap().records,
        events,
        leases: store.leases().into_iter().map(with_keys).collect(),
    }
}

/// Writes against the order of the keys, deletes, and reuses three lease IDs.
async fn churn(store: &Store, step: u64) {
    let lease = LeaseId((1 + step % 3).cast_signed());
    if !store.leases().contains(&lease) {
        store.lease_grant(lease, 100_000 * SECOND).await.unwrap();
    }
    let delete = Delete {
        range: KeyRange::Key(((step * step + 1) % 7).to_string().into()),
        want_previous: false,
    };
    let success = vec![
        Op::Put(put(8 + step % 2, LARGE, LeaseId::NONE)),
        Op::Put(put(step * step % 7, 10, lease)),
        Op::Delete(delete),
    ];
    let txn = Txn {
        success,
        ..Txn::default()
    };
    store.txn(txn).await.unwrap();
    if step.is_multiple_of(4) {
        store.lease_revoke(lease).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_finds_the_same_history_and_leases() {
    let engine = Engine::default();
    let mut replica = leader(&engine).await;
    for round in 0..12 {
        let store = &replica.store;
        for step in 0..13 {
            churn(store, round * 13 + step).await;
        }
        // Some checkpoints follow the previous one without a compaction.
        if round % 3 != 2 {
            let revision = Revision::new(store.revision().get() - 4 - round % 5);
            store.compact(revision).await.unwrap();
        }
        store.defragment().await.unwrap();
        let checkpoint = head(&replica).checkpoint.unwrap();
        assert!(checkpoint.bytes < 4 * LARGE as u64, "{checkpoint:?}");
        assert!(checkpoint.history_bytes > 0, "{checkpoint:?}");
        let before = contents(store);
        replica.crash();
        replica = Replica::start(&engine, 1).await;
        until(|| replica.leads()).await;
        assert!(contents(&replica.store) == before, "round {round}");
        assert_eq!(head(&replica).sizes().1, 0, "no checkpoint is due");
    }
}

/// The entries that a checkpoint leaves of ten puts, and of a compaction to the fifth.
async fn entries_left(value_bytes: usize, compacts: bool) -> u64 {
    let replica = Replica::start(&Engine::default(), 1).await;
    for _ in 0..10 {
        let put = put(0, value_bytes, LeaseId::NONE);
        replica.store.put(put).await.unwrap();
    }
    if compacts {
        replica.store.compact(Revision::new(6)).await.unwrap();
    }
    replica.store.defragment().await.unwrap();
    let head = head(&replica);
    head.end.position - head.checkpoint.unwrap().at.position
}

#[tokio::test(start_paused = true)]
async fn only_large_batches_of_a_compacted_store_stay_in_the_log() {
    assert_eq!(entries_left(LARGE, true).await, 6);
    assert_eq!(entries_left(LARGE, false).await, 0);
    assert_eq!(entries_left(2000, true).await, 0);
}
