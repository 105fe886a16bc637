//! Lets few patches of one object run at once, while a crowd of clients really changes it.
//!
//! An apiserver repeats a patch, with its admission, until no other write has come in between. Of
//! any number that run, one succeeds in each round, so the others only cost CPU and requests to etcd.
//! `objects` decides who waits. A patch waits before it asks for seats, and holds none meanwhile.

mod objects;

#[cfg(test)]
mod tests;

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::CONTENT_ENCODING;
use http::{Response, StatusCode};
use sluice_core::body::{Body, BodyObserver};
use sluice_core::priority::Lane;
use sluice_core::request::{RequestInfo, Verb};
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_objects::protobuf::wire;
use sluice_objects::raw::{self, Encoding};

use super::pool::LONG_WAIT;
use super::{Caller, Overload, WaitReason};
pub(super) use objects::SharedObjects;
use objects::Turn;

/// The largest patch that is buffered, and the largest response whose version is read. An apiserver
/// compresses larger objects, and they take so many seats that few run at once anyway.
const BYTES_MAX: usize = 128 << 10;

/// A patch of one object, from its arrival to the end of its response.
#[derive(Debug)]
pub struct Patch {
    overload: Arc<Overload>,
    key: u64,
    needs_turn: bool,
    turn: Option<Turn>,
}

impl Overload {
    /// `None` if the request never waits for other patches of its object.
    #[must_use]
    pub fn start_patch(self: &Arc<Self>, info: &RequestInfo, caller: Caller<'_>) -> Option<Patch> {
        let body_bytes = caller.payload.body_bytes;
        let impersonator = caller.impersonator.map(Arc::as_ref);
        // An update with a stale version gets a 409 at once, and is not repeated.
        let may_wait = info.verb() == Verb::Patch
            && body_bytes.is_some_and(|bytes| bytes <= BYTES_MAX as u64)
            && self.is_stored(info)
            && !caller.is_exempt
            && self.lane(info, caller.user, impersonator) == Lane::Workload
            && !self.is_observing();
        if !may_wait {
            return None;
        }
        // A subresource has its own webhooks, so its patches can be far quicker than the object's.
        let resource = (info.group(), info.resource(), info.subresource());
        let name = (resource, info.namespace(), info.name());
        let key = self.hasher.hash_one(name);
        let needs_turn = self.shared_objects.lock().arrive(key);
        Some(Patch {
            overload: Arc::clone(self),
            key,
            needs_turn,
            turn: None,
        })
    }
}

impl Patch {
    /// Whether responses have shown that its object changes. It must then
    /// [take a turn](Patch::take_turn).
    #[must_use]
    pub fn needs_turn(&self) -> bool {
        self.needs_turn
    }

    /// Counts the patch, and returns whether it has to [wait](Patch::wait). Its body must have
    /// arrived, or an unfinished upload would hold up everybody else's patches.
    pub fn take_turn(&mut self, now: Instant) -> bool {
        self.turn = self.overload.shared_objects.lock().take_turn(self.key, now);
        let must_wait = self.turn.as_ref().is_some_and(|turn| turn.woken.is_some());
        if must_wait {
            // An idle policy ticks only once a second.
            self.overload.loaded.notify_waiters();
        }
        must_wait
    }

    /// Waits for its turn. An apiserver would have repeated it for over half a minute, so it may
    /// wait for longer than `max_wait`.
    ///
    /// # Errors
    /// 429 with `Retry-After` when it has waited for a minute.
    pub async fn wait(&mut self) -> Result<(), Refusal> {
        let Some(turn) = &mut self.turn else {
            return Ok(());
        };
        let ticket = turn.ticket;
        let settings = self.overload.settings();
        let max_wait = settings.max_wait.max(LONG_WAIT);
        if let Some(woken) = turn.woken.take() {
            // Its turn may come just as it times out, so only the state under the lock decides.
            let _ = tokio::time::timeout(max_wait, woken).await;
        }
        let mut objects = self.overload.shared_objects.lock();
        if !objects.is_waiting(self.key, ticket) {
            return Ok(());
        }
        objects.end_turn(self.key, ticket, clock::now());
        objects.counts.rejected += 1;
        drop(objects);
        self.turn = None;
        let noise = self.overload.hasher.hash_one(ticket);
        Err(WaitReason::SharedObject.rejection(&settings.name, max_wait, noise))
    }

    /// Takes the response, which `took` so long. The turn ends now, however slowly the client reads.
    #[must_use]
    pub fn respond(
        mut self,
        response: Response<Body>,
        took: Duration,
        now: Instant,
    ) -> Response<Body> {
        let status = response.status();
        let mut objects = self.overload.shared_objects.lock();
        let is_wanted = status.is_success() && objects.record_success(self.key, took);
        // A 429 or a timeout may be the result of too many patches, so it makes room for no more.
        if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS {
            objects.record_denial(self.key, now);
        }
        if let Some(turn) = self.turn.take() {
            objects.end_turn(self.key, turn.ticket, now);
        }
        drop(objects);
        if !is_wanted || response.headers().contains_key(CONTENT_ENCODING) {
            return response;
        }
        let reader = VersionReader {
            patch: self,
            body: Some(Vec::new()),
        };
        response.map(|body| body.watched(reader))
    }
}

impl Drop for Patch {
    fn drop(&mut self) {
        let mut objects = self.overload.shared_objects.lock();
        if let Some(turn) = &self.turn
            && objects.end_turn(self.key, turn.ticket, clock::now())
        {
            objects.counts.cancelled += 1;
        }
        objects.leave(self.key);
    }
}

/// Finds the resource version in a response as it passes.
struct VersionReader {
    patch: Patch,
    /// `None` once it is too large.
    body: Option<Vec<u8>>,
}

impl BodyObserver for VersionReader {
    fn inspect_data(&mut self, data: &[u8]) {
        self.body
            .take_if(|body| body.len() + data.len() > BYTES_MAX);
        if let Some(body) = &mut self.body {
            body.extend_from_slice(data);
        }
    }

    fn ended(&mut self, is_whole: bool) {
        let body = self.body.take().filter(|_| is_whole);
        if let Some(version) = body.as_deref().and_then(version_of) {
            let mut objects = self.patch.overload.shared_objects.lock();
            objects.record_version(self.patch.key, version, clock::now());
        }
    }
}

fn version_of(body: &[u8]) -> Option<u64> {
    let item = match wire::open(body) {
        Ok((_, message)) => raw::item(Encoding::Protobuf, message, &[]),
        Err(_) => raw::item(Encoding::Json, body, &[]),
    };
    item.ok()?.resource_version.parse().ok()
}
