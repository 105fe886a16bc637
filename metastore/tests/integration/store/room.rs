//! The free disk space that a store keeps for a checkpoint.
//!
//! Only a checkpoint frees the log, so the store delays or rejects puts before they take the space
//! for one: the bytes in use, a sixteenth more, and two segments. `defragment` requests a
//! checkpoint, and the file "other" stands for another process that uses the disk.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::common::*;
use sluice_metastore::engine::embedded::faulty::{FaultyDisk, On};
use sluice_metastore::engine::embedded::files::{File, Files, Lock};
use sluice_metastore::engine::embedded::{Embedded, EmbeddedOptions};
use sluice_metastore::engine::memory::Gate;
use sluice_metastore::{Error, LeaseId, Store, StoreOptions};

const DISK_BYTES: usize = 1 << 20;
const VALUE_BYTES: usize = 4 << 10;

/// A disk that reports its free space.
struct Measured(FaultyDisk);

impl Files for Measured {
    fn place(&self) -> &Path {
        self.0.place()
    }
    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }
    fn open(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.0.open(name)
    }
    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        self.0.create(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }
    fn sync_names(&self) -> io::Result<()> {
        self.0.sync_names()
    }
    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn Lock>>> {
        self.0.lock(name)
    }
    fn salt(&self) -> u32 {
        self.0.salt()
    }
    fn free_bytes(&self) -> Option<u64> {
        let length = |name: &String| self.0.open(name).ok()?.len().ok();
        let used = self.0.names().iter().filter_map(length).sum();
        Some((DISK_BYTES as u64).saturating_sub(used))
    }
}

fn open(disk: &FaultyDisk) -> Store {
    disk.set_room(Some(DISK_BYTES));
    let mut options = EmbeddedOptions::new("");
    options.segment_bytes = 64 << 10;
    options.spares = 0;
    let engine = Embedded::open_over(Arc::new(Measured(disk.clone())), options).unwrap();
    Store::open(engine, StoreOptions::default()).unwrap()
}

/// A store whose data takes a fifth of the disk.
async fn with_data() -> (FaultyDisk, Store) {
    let disk = FaultyDisk::new();
    let store = open(&disk);
    for number in 0..50 {
        assert!(accepts(&store, &format!("/pods/{number}")).await);
    }
    (disk, store)
}

async fn accepts(store: &Store, name: &str) -> bool {
    let op = put_op(name, "v".repeat(VALUE_BYTES), LeaseId::NONE);
    match store.txn(txn(vec![], vec![op], vec![])).await {
        Ok(_) => true,
        Err(Error::NoSpace) => false,
        Err(other) => panic!("{other}"),
    }
}

/// Writes twice the disk's size without adding data. Returns whether all was accepted.
async fn churn(store: Store) -> bool {
    for _ in 0..2 * DISK_BYTES / VALUE_BYTES {
        if !accepts(&store, "/pods/0").await {
            return false;
        }
        store.compact(store.revision()).await.unwrap();
    }
    true
}

#[tokio::test]
async fn a_store_that_a_client_has_filled_recovers() {
    let (_disk, store) = with_data().await;
    while accepts(&store, "/runaway").await {}
    assert!(store.is_full() && store.is_disk_full());
    assert!(store.size().in_use > DISK_BYTES as u64 / 3);
    let deleted = delete(&store, "/runaway", store.revision().get()).await;
    store.compact(deleted.revision).await.unwrap();
    until(&store, "the alarm clears", |store| !store.is_full()).await;
    assert!(churn(store.clone()).await);
    assert_eq!(store.stats().checkpoints_failed, 0);
    assert_eq!(count(&store, prefix("/"), None), 50);
}

#[tokio::test]
async fn writes_wait_for_a_slow_checkpoint_instead_of_taking_its_room() {
    let (disk, store) = with_data().await;
    let gate = Gate::new();
    disk.hold(On::Create, "checkpoint", &gate);
    let writer = tokio::spawn(churn(store.clone()));
    let reached = gate.clone();
    tokio::task::spawn_blocking(move || reached.wait_reached())
        .await
        .unwrap();
    // The writer is blocked once the revision stops rising.
    let mut revisions = store.subscribe();
    let quiet = Duration::from_millis(300);
    while tokio::time::timeout(quiet, revisions.changed())
        .await
        .is_ok()
    {}
    assert!(!writer.is_finished() && !store.is_full());
    gate.release();
    assert!(writer.await.unwrap());
    let stats = store.stats();
    assert_eq!((stats.checkpoints_failed, stats.undone), (0, 0));
    assert!(stats.checkpoints < 40, "{stats:?}");
}

#[tokio::test]
async fn the_alarm_follows_other_files_on_the_disk() {
    let (disk, store) = with_data().await;
    disk.put("other", vec![0; 600 << 10]);
    while accepts(&store, "/k").await {}
    assert!(store.is_disk_full() && store.stats().undone == 0);
    disk.take_away("other");
    until(&store, "the alarm clears", |store| !store.is_full()).await;
    assert!(accepts(&store, "/k").await);
}

#[tokio::test]
async fn a_store_that_opens_without_room_accepts_writes_and_keeps_room_once_it_has_some() {
    let (disk, store) = with_data().await;
    store.close().await;
    // A checkpoint would just fit.
    disk.put("other", vec![0; 500 << 10]);
    let store = open(&disk);
    for other in (0..=500).rev().step_by(50) {
        assert!(accepts(&store, "/k").await && !store.is_full());
        disk.put("other", vec![0; other << 10]);
    }
    while accepts(&store, "/runaway").await {}
    store.defragment().await.unwrap();
}

#[tokio::test]
async fn failing_checkpoints_are_reported_and_keep_no_write_waiting() {
    let (disk, store) = with_data().await;
    for _ in 0..1000 {
        disk.fail(On::Create, "checkpoint", 0, io::ErrorKind::PermissionDenied);
    }
    assert!(!churn(store.clone()).await);
    assert!(store.checkpoint_error().unwrap().contains("denied"));
    while store.defragment().await.is_err() {}
    assert_eq!(store.checkpoint_error(), None);
    assert_eq!(store.stats().checkpoints_failed, 1000);
    until(&store, "the alarm clears", |store| !store.is_full()).await;
}

/// Leaves `bytes` of the disk free, by the size of another file.
fn leave_free(disk: &FaultyDisk, bytes: u64) {
    let length = |name: &String| disk.content(name).map_or(0, |it| it.len());
    let names = disk.names();
    let used: usize = names.iter().filter(|it| *it != "other").map(length).sum();
    let other = DISK_BYTES - used - usize::try_from(bytes).unwrap();
    disk.put("other", vec![0; other]);
}

#[tokio::test]
async fn a_checkpoint_that_cannot_fit_waits_until_it_can() {
    let (disk, store) = with_data().await;
    // This leaves an old version, so that the compaction below takes the size under `in_use`.
    assert!(accepts(&store, "/pods/0").await);
    let in_use = store.size().in_use;
    leave_free(&disk, in_use / 2);
    assert_eq!(store.disk_free_bytes(), Some(in_use / 2));
    while accepts(&store, "/pods/0").await {}
    let before = store.stats().checkpoints;
    store.compact(store.revision()).await.unwrap();
    until(&store, "the sweep ends", |it| it.size().in_use < in_use).await;
    // A requested checkpoint is still tried. It would run after any automatic one, so a single
    // failure shows that the store started none itself.
    assert!(matches!(store.defragment().await, Err(Error::NoSpace)));
    assert!(!accepts(&store, "/pods/0").await);
    assert_eq!(store.stats().checkpoints_failed, 1);
    disk.take_away("other");
    let has_recovered = |it: &Store| it.stats().checkpoints > before && !it.is_full();
    until(&store, "a checkpoint is written", has_recovered).await;
    assert_eq!(store.stats().checkpoints_failed, 1);
}

#[tokio::test]
async fn a_checkpoint_that_barely_fits_is_written() {
    let (disk, store) = with_data().await;
    let in_use = store.size().in_use;
    assert!(accepts(&store, "/pods/0").await);
    leave_free(&disk, in_use / 2);
    while accepts(&store, "/pods/0").await {}
    let before = store.stats().checkpoints;
    store.compact(store.revision()).await.unwrap();
    // This is enough for the data, but less than the store's estimate, which adds a sixteenth.
    leave_free(&disk, in_use + in_use / 32);
    let is_written = |it: &Store| it.stats().checkpoints > before;
    until(&store, "a checkpoint is written", is_written).await;
    assert_eq!(store.stats().checkpoints_failed, 0);
}

#[tokio::test]
async fn a_store_that_opens_with_no_room_for_a_checkpoint_says_so_until_it_has_some() {
    let (disk, store) = with_data().await;
    assert!(!store.opened_without_room());
    let in_use = store.size().in_use;
    store.close().await;
    leave_free(&disk, in_use / 2);
    let store = open(&disk);
    until(&store, "it reports the disk", Store::opened_without_room).await;
    disk.take_away("other");
    until(&store, "it has room", |store| !store.opened_without_room()).await;
}
