//! An event while it is sorted: a key whose bytes order by time, then the fields that are used.
//!
//! The encoding lasts for one run of the program, so it has no version.

use std::hash::BuildHasher as _;
use std::io;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use foldhash::quality::FixedState;
use prost::Message;

use super::document::{Logged, Stage, Text, Who, text};
use crate::profile::UNAUTHENTICATED_CLIENT;

/// What identifies an event. Its copies are neighbors after the sort.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Key {
    pub(super) at: Duration,
    pub(super) stage: Stage,
    /// A hash of the ID and the request, or 0 if the event has no ID.
    identity: u64,
}

impl Key {
    const BYTES: usize = 8 + 4 + 1 + 8;

    fn of(event: &Logged<'_>) -> Self {
        // Clients choose their audit IDs, so distinct requests can share one.
        let request = (event.received, event.user.name, event.verb, event.uri);
        Key {
            at: event.at,
            stage: event.stage,
            identity: match event.id {
                "" => 0,
                id => FixedState::default().hash_one((id, request)) | 1,
            },
        }
    }

    pub(super) fn is_copy_of(self, other: Option<Key>) -> bool {
        self.identity != 0 && Some(self) == other
    }
}

/// The fields of an event. All are empty for an event that is only counted.
#[derive(Message)]
pub(super) struct Record {
    #[prost(string, tag = "1")]
    pub(super) user: String,
    /// As JSON.
    #[prost(string, tag = "2")]
    groups: String,
    #[prost(string, tag = "3")]
    impersonated: String,
    #[prost(string, tag = "4")]
    impersonated_groups: String,
    #[prost(string, tag = "5")]
    pub(super) verb: String,
    #[prost(string, tag = "6")]
    pub(super) uri: String,
    #[prost(bool, tag = "7")]
    pub(super) has_query: bool,
    #[prost(string, tag = "8")]
    pub(super) source: String,
    #[prost(string, tag = "9")]
    pub(super) agent: String,
    #[prost(uint32, tag = "10")]
    pub(super) code: u32,
    #[prost(uint64, tag = "11")]
    received_seconds: u64,
    #[prost(uint32, tag = "12")]
    received_nanos: u32,
    /// The same for all stages of a request.
    #[prost(fixed64, tag = "13")]
    pub(super) request: u64,

    // From Sluice's annotations.
    #[prost(string, tag = "14")]
    pub(super) cluster: String,
    #[prost(string, tag = "15")]
    pub(super) cache: String,
    #[prost(uint64, optional, tag = "16")]
    pub(super) counted_cost: Option<u64>,
    #[prost(uint64, optional, tag = "17")]
    pub(super) response_bytes: Option<u64>,
    #[prost(double, optional, tag = "18")]
    pub(super) latency_seconds: Option<f64>,
    #[prost(bool, tag = "19")]
    pub(super) is_refused: bool,
    #[prost(bool, tag = "20")]
    pub(super) would_refuse: bool,
    #[prost(bool, tag = "21")]
    pub(super) is_broken_off: bool,
    #[prost(uint64, optional, tag = "22")]
    pub(super) stored_bytes: Option<u64>,
    #[prost(double, optional, tag = "23")]
    pub(super) queue_seconds: Option<f64>,
    #[prost(double, optional, tag = "24")]
    pub(super) would_wait_seconds: Option<f64>,

    // From the user's token.
    #[prost(string, tag = "25")]
    pub(super) pod: String,
    #[prost(string, tag = "26")]
    pub(super) node: String,

    // Last, so that an event's position orders it only among its equals.
    #[prost(uint64, tag = "27")]
    pub(super) file: u64,
    #[prost(uint64, tag = "28")]
    pub(super) line: u64,
}

impl Record {
    /// Replaces the fields with those of an encoded event, reusing their allocations.
    pub(super) fn load(&mut self, bytes: &[u8]) -> io::Result<Key> {
        let (mut key, fields) = bytes
            .split_at_checked(Key::BYTES)
            .ok_or(io::ErrorKind::InvalidData)?;
        self.clear();
        self.merge(fields).map_err(io::Error::other)?;
        Ok(Key {
            at: Duration::new(key.get_u64(), key.get_u32()),
            stage: match key.get_u8() {
                0 => Stage::Received,
                1 => Stage::Started,
                _ => Stage::Complete,
            },
            identity: key.get_u64(),
        })
    }

    pub(super) fn received(&self) -> Duration {
        Duration::new(self.received_seconds, self.received_nanos)
    }

    /// The user that rules see: the impersonated one, if there is one.
    pub(super) fn acting(&self) -> Who<'_> {
        let (name, groups) = match self.impersonated.as_str() {
            "" => (&self.user, &self.groups),
            _ => (&self.impersonated, &self.impersonated_groups),
        };
        Who {
            name,
            groups,
            extra: "",
        }
    }

    fn fill(&mut self, event: &Logged<'_>) {
        fn number<T: std::str::FromStr>(text: &Option<Text<'_>>) -> Option<T> {
            text.as_deref()?.parse().ok()
        }
        let notes = event.annotations;
        let impersonated = event.impersonated.unwrap_or_default();
        let [pod, node] = event.user.pod_and_node();
        for (field, value) in [
            (&mut self.user, client(event)),
            (&mut self.pod, pod),
            (&mut self.node, node),
            (&mut self.groups, event.user.groups),
            (&mut self.impersonated, impersonated.name),
            (&mut self.impersonated_groups, impersonated.groups),
            (&mut self.verb, event.verb),
            (&mut self.uri, event.uri),
            (&mut self.source, event.source),
            (&mut self.agent, event.agent),
            (&mut self.cluster, text(&notes.cluster)),
            (&mut self.cache, text(&notes.cache)),
        ] {
            field.push_str(value);
        }
        self.has_query = event.has_query;
        self.code = event.code.into();
        self.received_seconds = event.received.as_secs();
        self.received_nanos = event.received.subsec_nanos();
        self.request = FixedState::default().hash_one((event.id, event.user.name));
        self.counted_cost = number(&notes.cost);
        self.response_bytes = number(&notes.response_bytes);
        self.stored_bytes = number(&notes.stored_bytes);
        self.latency_seconds = number(&notes.latency_seconds);
        self.queue_seconds = number(&notes.queue_seconds);
        self.would_wait_seconds = number(&notes.would_wait_seconds);
        self.is_refused = notes.refused_by.is_some();
        self.would_refuse = notes.would_refuse.is_some();
        self.is_broken_off = notes.broken_off.is_some();
    }
}

/// Empty for a request that ended before authentication.
fn client<'a>(event: &Logged<'a>) -> &'a str {
    let has_failed = event.code == 401 || text(&event.annotations.refused_by) == "authn";
    match event.user.name {
        "" if has_failed => UNAUTHENTICATED_CLIENT,
        name => name,
    }
}

/// Encodes events without allocating for each.
#[derive(Default)]
pub(super) struct Encoder {
    record: Record,
    bytes: Vec<u8>,
}

impl Encoder {
    pub(super) fn encode(&mut self, event: &Logged<'_>, file: u64, line: u64) -> &[u8] {
        let key = Key::of(event);
        self.bytes.clear();
        self.bytes.put_u64(key.at.as_secs());
        self.bytes.put_u32(key.at.subsec_nanos());
        self.bytes.put_u8(key.stage as u8);
        self.bytes.put_u64(key.identity);
        // The first stage has no impersonated user yet, and a later one always follows.
        let is_request = event.stage != Stage::Received
            && !client(event).is_empty()
            && event.annotations.admin_target.is_none();
        if is_request {
            self.record.clear();
            self.record.fill(event);
            self.record.file = file;
            self.record.line = line;
            let encoded = self.record.encode(&mut self.bytes);
            encoded.expect("a vector has room");
        }
        &self.bytes
    }
}
