//! Removes a store from its engine.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::format::{Head, REMOVED, decode, encode, only};
use crate::journal::{HEAD, Journal};
use crate::trim::Trim;
use crate::{EngineOptions, ReplicaError};

/// Added to the lease, for a running follower to win the election.
const ELECTION_TIME: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// Deletes the log, the checkpoints and the head of a store whose replicas have stopped. Returns
/// whether the store existed. If it did not, this deletes what an interrupted import has left.
///
/// # Errors
/// `Invalid` while a replica runs. `Unavailable`; calling it again finishes the removal.
pub async fn remove(engine: &EngineOptions) -> Result<bool, ReplicaError> {
    engine.validate()?;
    let mut journal = Journal::bulk(engine);
    let stored = journal.read(None).await?.head;
    if let Some(stored) = &stored {
        wait_for_silence(&mut journal, stored).await?;
    }
    // From here on no replica starts, and one that was only paused stops.
    let removed = Head {
        format: REMOVED,
        ..Head::first()
    };
    if !journal.swap(stored.clone(), encode(&removed), None).await? {
        return Err(in_use());
    }
    if let Some(Ok(head)) = stored.clone().map(Head::parse) {
        // Other stores may use the engine, so they get half of its time.
        let mut trim = Trim::new(&mut journal, |took, _deleted| took);
        trim.log(head.end).await?;
    }
    // The head goes last, so that an interrupted removal leaves no store that opens.
    let head = only(HEAD.to_owned());
    journal.delete(String::new()..head.start.clone()).await?;
    journal.delete(head.end.clone().."~".to_owned()).await?;
    journal.delete(head).await?;
    journal.reclaim().await?;
    Ok(stored.is_some())
}

/// A running replica changes the head within one lease, as the leader or by its election.
async fn wait_for_silence(journal: &mut Journal, stored: &Bytes) -> Result<(), ReplicaError> {
    // A store with a damaged head can be removed too.
    let head: Head = decode("the head", stored.clone()).unwrap_or_default();
    let lease = Duration::from_millis(head.leader.map_or(0, |it| it.lease_ms));
    let started = Instant::now();
    while started.elapsed() < lease + ELECTION_TIME {
        tokio::time::sleep(POLL).await;
        if journal.read(None).await?.head.as_ref() != Some(stored) {
            return Err(in_use());
        }
    }
    Ok(())
}

fn in_use() -> ReplicaError {
    ReplicaError::Invalid("the store is in use: stop all its replicas first".to_owned())
}
