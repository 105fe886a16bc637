//! Counts what has no audit event: the bytes of open streams, and failed authentications that were
//! too many to record.

use sluice_core::cost::BYTES_PER_UNIT;

use super::counts::{Counts, Step};
use super::engine::Engine;
use super::row::RowKey;
use super::sample::{UNAUTHENTICATED_CLIENT, is_cached};
use crate::audit::Pending;

pub(super) fn count(pending: &Pending, engine: &mut Engine) {
    pending.take_streams(|stream, bytes| {
        // The totals have whole units, and get the stream's cost at its end.
        let totals = Counts {
            bytes,
            ..Counts::default()
        };
        let load = bytes as f32 / BYTES_PER_UNIT as f32;
        let step = Step {
            load,
            cost: if is_cached(stream.cache) { 0.0 } else { load },
            ..totals.into()
        };
        engine.count(
            &stream.client.name,
            Some(RowKey::of_stream(stream)),
            totals,
            step,
        );
    });
    let requests = pending.take_failed_authentications();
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
