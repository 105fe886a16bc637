//! The `Snapshot` call, which streams the store at one revision.
//!
//! A blocking thread produces pieces as the client reads them. Writes continue meanwhile, but the
//! snapshot keeps superseded versions in memory, so a client that stops reading is disconnected.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{OwnedPermit, Sender, channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::errors;
use super::proto::etcdserverpb as pb;
use super::shared::Shared;
use crate::Error;
use crate::backup::Snapshot;

/// The limit on concurrent snapshots, each of which holds a thread and a revision.
const SNAPSHOTS_MAX: usize = 4;
/// Pieces buffered ahead of the connection.
const PIECES_AHEAD: usize = 2;
/// How long a client may read nothing before it is disconnected.
const STALL: Duration = Duration::from_secs(60);

pub(crate) type Pieces = ReceiverStream<Result<pb::SnapshotResponse, Status>>;

/// Limits the number of concurrent snapshots.
pub(crate) struct SnapshotSlots(Arc<Semaphore>);

impl Default for SnapshotSlots {
    fn default() -> Self {
        SnapshotSlots(Arc::new(Semaphore::new(SNAPSHOTS_MAX)))
    }
}

/// Starts a snapshot of the current revision.
pub(crate) fn stream(shared: &Arc<Shared>) -> Result<Pieces, Status> {
    let permit = Arc::clone(&shared.snapshots.0).try_acquire_owned();
    let permit = permit.map_err(|_none_left| errors::too_many_requests())?;
    let (pieces, stream) = channel(PIECES_AHEAD + 1);
    // Reserve a slot for an error, since a stream that simply ended would look complete.
    let error_slot = pieces.clone().try_reserve_owned();
    let error_slot = error_slot.map_err(|_new_and_full| errors::too_many_requests())?;
    let shared = Arc::clone(shared);
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || send(&shared, &pieces, error_slot, &runtime, permit));
    Ok(ReceiverStream::new(stream))
}

/// Why the stream ends early.
enum End {
    /// The client has disconnected.
    Gone,
    Failed(Status),
}

fn send(
    shared: &Shared,
    pieces: &Sender<Result<pb::SnapshotResponse, Status>>,
    error_slot: OwnedPermit<Result<pb::SnapshotResponse, Status>>,
    runtime: &Handle,
    _permit: OwnedSemaphorePermit,
) {
    let mut end = None;
    let outcome = Snapshot::take(&shared.store).and_then(|snapshot| {
        let revision = snapshot.revision();
        tracing::info!(%revision, bytes = snapshot.bytes(), "a snapshot is sent");
        snapshot.write(&mut |piece, left| {
            let message = message(shared, &snapshot, piece, left);
            runtime
                .block_on(send_piece(shared, pieces, message))
                .map_err(|why| {
                    end = Some(why);
                    // Any error stops the writer. The real reason is in `end`.
                    Error::Overloaded
                })
        })
    });
    let failure = match (outcome, end) {
        (Ok(()), _) | (_, Some(End::Gone)) => return,
        (_, Some(End::Failed(status))) => status,
        (Err(error), None) => {
            tracing::warn!(%error, "a snapshot ended early");
            errors::status(&error)
        }
    };
    error_slot.send(Err(failure));
}

fn message(shared: &Shared, of: &Snapshot, piece: Bytes, left: u64) -> pb::SnapshotResponse {
    pb::SnapshotResponse {
        header: shared.header(of.revision()),
        remaining_bytes: left,
        blob: piece,
        version: Snapshot::VERSION.to_owned(),
    }
}

async fn send_piece(
    shared: &Shared,
    pieces: &Sender<Result<pb::SnapshotResponse, Status>>,
    message: pb::SnapshotResponse,
) -> Result<(), End> {
    tokio::select! {
        biased;
        // A shutdown must not wait for the client.
        () = shared.stopping.cancelled() => Err(End::Failed(errors::stopped())),
        sent = tokio::time::timeout(STALL, pieces.send(Ok(message))) => match sent {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_closed)) => Err(End::Gone),
            Err(_elapsed) => Err(End::Failed(errors::too_many_requests())),
        },
    }
}
