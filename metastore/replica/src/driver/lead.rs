//! Leading: appends the store's batches, renews the lease, and confirms leadership for reads.

use std::time::Duration;

use sluice_metastore::engine::{AppendOutcome, Batch, Epoch};
use tokio::time::Instant;

use super::Driver;
use crate::backoff::Backoff;
use crate::format::{Head, encode};
use crate::journal::Row;
use crate::node::{Job, Route, Work};
use crate::{ReplicaError, log};

/// Heartbeats per lease, while there are no appends.
const HEARTBEATS: u32 = 6;
/// A replica that starts waits for one heartbeat before it forwards writes.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Why an epoch ends.
enum End {
    /// Another replica has swapped the head. The last swap was not written.
    Deposed,
    /// The last swap may have been written. If so, this replica reads it back as a follower.
    Uncertain(String),
    Handover,
    Stopped(ReplicaError),
}

impl End {
    fn reason(&self) -> String {
        match self {
            End::Deposed => "another replica was elected".to_owned(),
            End::Uncertain(reason) => reason.clone(),
            End::Handover => "handover".to_owned(),
            End::Stopped(error) => error.to_string(),
        }
    }
}

impl Driver {
    /// Leads until the epoch ends. The store is a follower again when this returns.
    pub(super) async fn lead(&mut self) -> Result<(), ReplicaError> {
        let epoch = self.head.epoch;
        self.store.lead(Epoch(epoch)).await?;
        self.node.synced(&self.head, &self.stored);
        self.node.set_route(Route::Local);
        tracing::info!(epoch, "this replica is the leader");
        let end = loop {
            if let Err(end) = self.serve().await {
                break end;
            }
        };
        self.node.set_route(Route::Unknown);
        tracing::info!(
            epoch,
            reason = end.reason(),
            "this replica is no longer the leader"
        );
        // During a handover, this replica still leads, so its last batch can be written.
        let mut may_append = match end {
            End::Stopped(error) => return Err(error),
            End::Handover => true,
            End::Deposed | End::Uncertain(_) => false,
        };
        // The store may have one more batch, and resigns only once that has an outcome.
        let store = self.store.clone();
        let mut resigned = std::pin::pin!(store.resign());
        loop {
            let job = tokio::select! {
                biased;
                result = &mut resigned => break result?,
                Some(job) = self.queues.jobs.recv() => job,
            };
            if may_append {
                may_append = self.work(job).await.is_ok();
            } else if let Work::Append(_, done) = job.work {
                done(AppendOutcome::Fenced);
            }
        }
        if may_append {
            let released = Head {
                leader: None,
                ..self.head.next()
            };
            // If this fails, the lease expires instead.
            drop(self.commit(released, None).await);
        }
        Ok(())
    }

    /// Handles one event. Every successful request also proves leadership to the waiting reads.
    async fn serve(&mut self) -> Result<(), End> {
        let interval = HEARTBEAT_INTERVAL_MAX.min(self.node.options.lease / HEARTBEATS);
        let heartbeat = self.changed + interval;
        tokio::select! {
            biased;
            () = self.node.leaving.cancelled() => Err(End::Handover),
            // Jobs come before heartbeats and reads, because a job's swap also renews the lease and
            // releases the waiting reads.
            Some(job) = self.queues.jobs.recv() => self.work(job).await,
            () = tokio::time::sleep_until(heartbeat) => self.heartbeat().await,
            Some(barrier) = self.queues.barriers.recv() => {
                self.waiting.push(barrier);
                self.confirm().await
            }
        }
    }

    async fn work(&mut self, job: Job) -> Result<(), End> {
        if job.epoch != self.head.epoch {
            // The job is from an earlier epoch. Dropping it reports a failure to its sender.
            return Ok(());
        }
        match job.work {
            Work::Append(batch, done) => {
                let started = Instant::now();
                let result = self.append(&batch).await;
                // The store reuses the buffer if nobody else holds it.
                drop(batch);
                done(match &result {
                    Ok(()) => AppendOutcome::Durable,
                    Err(End::Deposed) => AppendOutcome::Fenced,
                    Err(end) => AppendOutcome::Failed {
                        reason: end.reason(),
                    },
                });
                result?;
                self.applied = self.head.end;
                self.node.view.lock().counts.appends.add(started.elapsed());
            }
            Work::Swap(checkpoint, reply) => {
                let mut next = self.head.next();
                next.checkpoint = checkpoint.or(next.checkpoint);
                self.commit(next, None).await?;
                drop(reply.send(self.head.clone()));
            }
        }
        Ok(())
    }

    async fn append(&mut self, batch: &Batch) -> Result<(), End> {
        let encoded = log::encode_batch(&self.head, batch);
        // Parts need no swap, because they count only once their entry is written. Their keys
        // include the epoch, so a deposed leader cannot overwrite its successor's.
        for part in encoded.parts {
            let written = self.journal.put_retrying(part).await;
            let written = written.inspect_err(|error| self.node.failed(error));
            written.map_err(|error| End::Uncertain(error.to_string()))?;
            // Parts do not change the head, so the lease could expire during a long upload.
            if self.changed.elapsed() > self.node.options.lease / HEARTBEATS {
                self.heartbeat().await?;
            }
        }
        let next = Head {
            end: encoded.end,
            ..self.head.next()
        };
        self.commit(next, Some(encoded.entry)).await
    }

    async fn heartbeat(&mut self) -> Result<(), End> {
        self.commit(self.head.next(), None).await
    }

    /// A read of the head is cheaper than a swap, and proves as much.
    async fn confirm(&mut self) -> Result<(), End> {
        self.collect_barriers();
        match self.journal.read(None).await {
            Ok(page) if page.head.as_ref() == Some(&self.stored) => {
                self.release_barriers().await.map_err(End::Stopped)
            }
            Ok(_) => Err(End::Deposed),
            // A heartbeat is the same proof, and it is retried for one lease.
            Err(_) => self.heartbeat().await,
        }
    }

    /// Replaces the head, and retries for one lease.
    async fn commit(&mut self, next: Head, row: Option<Row>) -> Result<(), End> {
        // The swap proves leadership only to the reads that arrived before it was sent.
        self.collect_barriers();
        let started = Instant::now();
        let deadline = started + self.node.options.lease;
        let mut is_clean = self.swap(next, row, deadline).await?;
        // A head that was only read back may not have reached a PostgreSQL standby yet. A later
        // commit that is acknowledged covers it.
        while !is_clean {
            let again = self.swap(self.head.next(), None, deadline).await;
            // The first swap is in the engine, so `Deposed` would wrongly report it as not written.
            is_clean = again.map_err(|end| End::Uncertain(end.reason()))?;
        }
        self.node.committed(started.elapsed());
        self.node.synced(&self.head, &self.stored);
        self.node.succeeded();
        self.release_barriers().await.map_err(End::Stopped)
    }

    /// Returns whether the engine acknowledged the swap, as opposed to showing it in a later read.
    async fn swap(&mut self, next: Head, row: Option<Row>, deadline: Instant) -> Result<bool, End> {
        let stored = encode(&next);
        let mut is_first = true;
        let mut backoff = Backoff::default();
        let is_acknowledged = loop {
            let expected = Some(self.stored.clone());
            let error = match self
                .journal
                .swap(expected, stored.clone(), row.clone())
                .await
            {
                Ok(true) => break true,
                Ok(false) if is_first => return Err(End::Deposed),
                // An earlier attempt may have been written.
                Ok(false) => match self.journal.read(None).await {
                    Ok(page) if page.head.as_ref() == Some(&stored) => break false,
                    // Another replica was elected, either before or after that attempt.
                    Ok(_) => return Err(End::Uncertain(End::Deposed.reason())),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            self.node.failed(&error);
            if Instant::now() >= deadline {
                return Err(End::Uncertain(error.to_string()));
            }
            is_first = false;
            backoff.wait().await;
        };
        self.set_head(next, stored);
        Ok(is_acknowledged)
    }
}
