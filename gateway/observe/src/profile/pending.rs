//! What requests count without an audit event, until the next tick of the profiles takes it.
//!
//! A stream joins the list with its first bytes after a tick. So a quiet watch costs nothing, and the
//! list has at most one entry for each stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use sluice_core::cost::BYTES_PER_UNIT;
use sluice_core::identity::UserInfo;

use super::counts::{Counts, Step};
use super::engine::Engine;
use super::row::{OwnedRowKey, RowKey};
use super::sample::{Sample, UNAUTHENTICATED_CLIENT};
use crate::audit::{Details, Event};

#[derive(Default)]
pub(crate) struct Pending {
    streams: Mutex<Vec<Arc<Stream>>>,
    failed_authentications: AtomicU64,
}

struct Stream {
    client: Arc<UserInfo>,
    row: OwnedRowKey,
    is_cached: bool,
    bytes: AtomicU64,
}

/// Counts the bytes of a watch or log as they are sent.
pub struct StreamMeter {
    stream: Arc<Stream>,
    pending: Arc<Pending>,
}

impl StreamMeter {
    pub(crate) fn new(pending: &Arc<Pending>, event: &Event, details: &Details) -> Option<Self> {
        let sample = Sample::of_event(event, details)?;
        let stream = Stream {
            client: Arc::clone(event.impersonator.as_ref().or(event.user.as_ref())?),
            row: RowKey::of(&sample).into(),
            is_cached: sample.outcome.is_cached,
            bytes: AtomicU64::new(0),
        };
        Some(StreamMeter {
            stream: Arc::new(stream),
            pending: Arc::clone(pending),
        })
    }

    /// Counts bytes that were sent.
    pub fn add(&self, bytes: u64) {
        if bytes > 0 && self.stream.bytes.fetch_add(bytes, Ordering::Relaxed) == 0 {
            self.pending.streams.lock().push(Arc::clone(&self.stream));
        }
    }
}

impl Pending {
    pub(crate) fn add_failed_authentication(&self) {
        self.failed_authentications.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn move_to(&self, engine: &mut Engine) {
        let streams = std::mem::take(&mut *self.streams.lock());
        for stream in streams {
            let bytes = stream.bytes.swap(0, Ordering::Relaxed);
            // The totals have whole units, and get the stream's cost at its end.
            let totals = Counts {
                bytes,
                ..Counts::default()
            };
            let load = bytes as f32 / BYTES_PER_UNIT as f32;
            let step = Step {
                load,
                cost: if stream.is_cached { 0.0 } else { load },
                ..totals.into()
            };
            engine.count(
                &stream.client.name,
                Some(stream.row.borrowed()),
                totals,
                step,
            );
        }
        let requests = self.failed_authentications.swap(0, Ordering::Relaxed);
        if requests > 0 {
            let totals = Counts {
                requests,
                load: requests,
                rejected: requests,
                ..Counts::default()
            };
            engine.count(UNAUTHENTICATED_CLIENT, None, totals, totals.into());
        }
    }
}
