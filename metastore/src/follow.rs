//! Appends another store's changes to a data directory, keeping their revisions.
//!
//! A [`Store`](crate::Store) assigns revisions itself. A follower is given them, so an import at
//! revision R followed by R+1, R+2 and so on reproduces the other store. It keeps no state and
//! serves nothing. Leases do not expire meanwhile; their deletes arrive like any other change.
//!
//! Only the caller's current batch is in memory.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::change::Change;
use crate::codec::{self, Entry, encode_delete, encode_put};
use crate::engine::{AppendOutcome, Batch, Engine, Epoch, Recovered};
use crate::{Error, LeaseId, Revision};

/// How often a batch with an unknown outcome is sent before the append fails.
const TRIES: u32 = 10;
/// The pause between those attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// Writes to an engine with the revisions of another store.
pub struct Follower {
    engine: Arc<dyn Engine>,
    epoch: Epoch,
    revision: Revision,
}

impl std::fmt::Debug for Follower {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Follower")
            .field("revision", &self.revision)
            .finish_non_exhaustive()
    }
}

impl Follower {
    /// Takes the engine's lock and reads its last revision, which is [`Revision::ZERO`] if it is
    /// empty. Blocks.
    ///
    /// # Errors
    /// As for [`crate::Store::open`].
    pub fn open(engine: Arc<dyn Engine>, holder: &str) -> Result<Follower, Error> {
        let epoch = engine.acquire(holder)?;
        let mut revision = Revision::ZERO;
        engine.recover(epoch, &mut |part| {
            match part {
                Recovered::Checkpoint(at) => revision = at,
                Recovered::Chunk(_) => {}
                Recovered::Batch(batch) => revision = batch.last,
            }
            Ok(())
        })?;
        Ok(Follower {
            engine,
            epoch,
            revision,
        })
    }

    /// The last revision written.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Durably appends `leases`, which are granted or restarted, and then `changes`, which must be
    /// whole, consecutive revisions that follow the last one.
    ///
    /// # Errors
    /// `Import` if a revision is out of sequence or changes a key twice, or `NoSpace`; nothing is
    /// written then. After `Uncertain` or `Stopped`, reopen it to see what was written.
    ///
    /// # Cancellation
    /// A batch passed to the engine is written anyway, so reopen the follower.
    pub async fn append(
        &mut self,
        leases: &[(LeaseId, Duration)],
        changes: &[Change],
    ) -> Result<(), Error> {
        let last = self.check(changes)?;
        let mut payload = codec::payload(0);
        for (id, ttl) in leases {
            Entry::Grant { id: *id, ttl: *ttl }.encode(&mut payload);
        }
        for change in changes {
            match change {
                Change::Put(record) => encode_put(&mut payload, record),
                Change::Delete { key, revision } => encode_delete(&mut payload, key, *revision),
            }
        }
        if codec::is_blank(&payload) {
            return Ok(());
        }
        let batch = Batch {
            previous: self.revision,
            last,
            payload: payload.freeze(),
        };
        self.write(batch).await?;
        self.revision = last;
        Ok(())
    }

    /// Validates the changes, and returns their last revision.
    fn check(&self, changes: &[Change]) -> Result<Revision, Error> {
        let mut last = self.revision;
        let mut seen = HashSet::new();
        for change in changes {
            let at = change.revision();
            if at == last.next() {
                last = at;
                seen.clear();
            }
            if at != last || last == self.revision {
                return Err(Error::Import {
                    reason: format!("revision {at} does not follow {last}: import again"),
                });
            }
            if !seen.insert(change.key()) {
                let key = change.key().escape_ascii();
                return Err(Error::Import {
                    reason: format!("revision {at} changes key {key} twice: import again"),
                });
            }
        }
        Ok(last)
    }

    async fn write(&self, batch: Batch) -> Result<(), Error> {
        let mut unknown = String::new();
        for _ in 0..TRIES {
            let (done, outcome) = oneshot::channel();
            let callback = Box::new(move |outcome| {
                // The caller may have been cancelled.
                let _gone = done.send(outcome);
            });
            self.engine.append(self.epoch, batch.clone(), callback);
            match outcome.await {
                Ok(AppendOutcome::Durable) => return Ok(()),
                Ok(AppendOutcome::Uncertain { reason }) => unknown = reason,
                Ok(AppendOutcome::NoSpace) => {
                    self.engine.resume(self.epoch);
                    return Err(Error::NoSpace);
                }
                Ok(AppendOutcome::Failed { reason }) => return Err(Error::Stopped { reason }),
                Ok(AppendOutcome::Fenced) => {
                    let reason = "another process took the data directory over".to_owned();
                    return Err(Error::Stopped { reason });
                }
                Err(_dropped) => {
                    let reason = "the engine ended before it answered".to_owned();
                    return Err(Error::Uncertain { reason });
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(Error::Uncertain { reason: unknown })
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.engine.close();
    }
}
