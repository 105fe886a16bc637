//! Creates a store in an engine from a restored snapshot.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use sluice_metastore::Error;
use sluice_metastore::engine::embedded::{Embedded, EmbeddedOptions};
use sluice_metastore::engine::{Engine as _, Recovered};
use tokio::sync::mpsc;

use crate::error::stopped;
use crate::format::{Head, Mark, encode, piece_key};
use crate::journal::Journal;
use crate::{EngineOptions, ReplicaError, checkpoint};

/// Copies the data directory `restored`, which a snapshot was just restored into, to an engine that
/// does not hold the store yet. The store appears there completely or not at all.
///
/// # Errors
/// `Invalid` when the store exists or does not fit. `Unavailable`. `Fatal` when `restored` cannot
/// be read, or has been written to.
pub async fn import(engine: &EngineOptions, restored: &Path) -> Result<(), ReplicaError> {
    engine.validate()?;
    let exists = || {
        ReplicaError::Invalid(format!(
            "the engine already holds a store named {}: choose another store name, or an empty engine",
            engine.store
        ))
    };
    let mut journal = Journal::bulk(engine);
    if journal.read(None).await?.head.is_some() {
        return Err(exists());
    }
    let files = std::fs::read_dir(restored).into_iter().flatten().flatten();
    let bytes: u64 = files.filter_map(|it| Some(it.metadata().ok()?.len())).sum();
    let needed = bytes.saturating_mul(crate::open::ENGINE_QUOTA_SHARE);
    if let Some(quota) = journal.inspect().await?.filter(|quota| *quota < needed) {
        return Err(ReplicaError::Invalid(format!(
            "the snapshot needs an engine quota of {needed} bytes, but the engine has {quota}: raise it"
        )));
    }
    let mut head = Head::first();
    // Replicas start at position 0, and load the checkpoint because entry 1 does not exist.
    head.end = Mark::default().after(&[]);
    let id = checkpoint::new_id(&head);
    let dir = restored.to_owned();
    let (sender, chunks) = mpsc::channel(2);
    let reading = tokio::task::spawn_blocking(move || read_chunks(dir, &sender));
    let no_pause = |_: Duration, _: u64| Duration::ZERO;
    let written = checkpoint::write(&mut journal, id.clone(), head.end, chunks, no_pause).await;
    let read = reading
        .await
        .map_err(|it| ReplicaError::Fatal(it.to_string()))?;
    let error = match (written, read) {
        (Ok(written), _) => {
            head.checkpoint = Some(written);
            if journal.swap(None, encode(&head), None).await? {
                return Ok(());
            }
            exists()
        }
        (Err(ReplicaError::Fatal(_)), Err(error)) => error.into(),
        (Err(error), _) => error,
    };
    // Otherwise the store's first checkpoint removes them.
    drop(
        journal
            .delete(piece_key(&id, 0)..piece_key(&id, u64::MAX))
            .await,
    );
    Err(error)
}

fn read_chunks(dir: PathBuf, chunks: &mpsc::Sender<Option<Bytes>>) -> Result<(), Error> {
    let engine = Embedded::open(EmbeddedOptions::new(&dir))?;
    let epoch = engine.acquire("sluice restore")?;
    let mut is_empty = true;
    let not_restored = || Error::Import {
        reason: format!("{} is not a freshly restored snapshot", dir.display()),
    };
    let result = engine.recover(epoch, &mut |part| match part {
        Recovered::Checkpoint(_) => Ok(()),
        Recovered::Chunk(chunk) => {
            is_empty = false;
            chunks.blocking_send(Some(chunk)).map_err(stopped)
        }
        Recovered::Batch(_) => Err(not_restored()),
    });
    engine.close();
    result?;
    if is_empty {
        return Err(not_restored());
    }
    chunks.blocking_send(None).map_err(stopped)
}
