//! The seats of a request that is not a list, by the size of the object that it reads or writes.
//!
//! A create or an update carries its object. Any other request has only a name, so it is priced by
//! earlier responses: of that object, or else of its resource in that namespace, or else of its
//! resource. A size never expires, because nearly all objects are small, and a
//! wrong guess here would slow down ordinary requests.

use std::hash::BuildHasher;

use foldhash::HashMap;
use sluice_core::cost::{SizeTable, next_size};
use sluice_core::request::{RequestInfo, Verb};

/// An object of up to this size takes one seat. Ordinary pods, nodes, Leases and Events are smaller.
const ONE_SEAT_BYTES: u64 = 32_000;

/// A larger one takes another seat for each of these, so that 200 kB take 25. The initial limit
/// then admits eight, which keep two cores busy and leave a heartbeat its turn.
const BYTES_PER_SEAT: u64 = 7_000;

/// The most seats of an object. It uses one core however large it is, and the largest objects are
/// mostly long strings, which are little work.
const OBJECT_SEATS_MAX: u64 = 25;

/// The most resources that are remembered.
const RESOURCES_MAX: usize = 16_384;

/// The seats of an object of `bytes`.
pub(super) fn seats_of(bytes: u64) -> u64 {
    let more = bytes
        .saturating_sub(ONE_SEAT_BYTES)
        .div_ceil(BYTES_PER_SEAT);
    OBJECT_SEATS_MAX.min(1 + more)
}

/// The least size of an object of `seats`, or 0 for one seat, which stands for any small size.
pub(super) fn bytes_of(seats: u64) -> u64 {
    match seats {
        0 | 1 => 0,
        _ => ONE_SEAT_BYTES + (seats - 2) * BYTES_PER_SEAT,
    }
}

/// What a request's price may rest on, beside its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Basis {
    /// Nothing, because the body is a new object.
    Body,
    /// Only the same object: an update carries the new one, and no other object's size may delay a
    /// heartbeat.
    SameObject,
    /// The same object, or else similar ones.
    Similar,
}

/// The requests that have a bound beside their seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Ordinary,
    /// A write of a CRD. It takes one seat and is always a trial, so eight run at once whatever the
    /// limit is. More can exhaust an apiserver's memory. Fewer make it rebuild its OpenAPI documents
    /// again and again, which costs more than the writes do.
    DefinitionWrite,
    Lease,
}

impl Kind {
    fn of(info: &RequestInfo) -> Self {
        match (info.group(), info.resource()) {
            ("apiextensions.k8s.io", "customresourcedefinitions")
                if !info.verb().is_read_only() =>
            {
                Kind::DefinitionWrite
            }
            ("coordination.k8s.io", "leases") => Kind::Lease,
            _ => Kind::Ordinary,
        }
    }
}

/// What the pipeline knows about a request, beyond its [`RequestInfo`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Payload {
    /// The length of its body, if the client has declared one.
    pub body_bytes: Option<u64>,
    /// Whether it asks for a table or for metadata, which say little about an object's size.
    pub is_partial: bool,
}

/// A request's keys in the tables, and the rest of what its price depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObjectQuery {
    /// `None` for a create, whose name is in its body.
    object: Option<u64>,
    /// Identifies its resource and namespace.
    pub(super) namespace: u64,
    pub(super) resource: u64,
    /// Identifies its resource and verb.
    pub(super) gate: u64,
    pub(super) kind: Kind,
    basis: Basis,
    body_seats: u64,
    /// Whether a successful response is the whole object.
    pub(super) returns_object: bool,
    /// Whether the gateway may read the object itself, since the response will not show its size.
    pub(super) needs_read: bool,
}

impl ObjectQuery {
    /// `None` for a request that takes one seat in any case. It must not be a list of a collection.
    pub(super) fn of(
        info: &RequestInfo,
        payload: Payload,
        is_essential: bool,
        hasher: &impl BuildHasher,
    ) -> Option<Self> {
        let verb = info.verb();
        if info.is_watch() || verb == Verb::DeleteCollection {
            return None;
        }
        let (resource, name) = if info.is_resource() {
            // A request for the status handles the whole object.
            let part = Some(info.subresource()).filter(|it| *it != "status");
            let resource = (info.group(), info.resource(), part.unwrap_or_default());
            (hasher.hash_one(resource), info.name())
        } else {
            (hasher.hash_one(family_of(info.path())), info.path())
        };
        let namespace = hasher.hash_one((resource, info.namespace()));
        let is_never_delayed = is_essential
            || matches!(
                (info.group(), info.resource()),
                ("coordination.k8s.io", "leases") | ("" | "events.k8s.io", "events")
            );
        let basis = match (verb, payload.body_bytes) {
            (Verb::Create, Some(_)) => Basis::Body,
            (Verb::Update, Some(_)) => Basis::SameObject,
            _ if is_never_delayed => Basis::SameObject,
            _ => Basis::Similar,
        };
        let is_whole_object = info.is_resource() && matches!(info.subresource(), "" | "status");
        let is_blind_patch = verb == Verb::Patch && payload.is_partial && is_whole_object;
        Some(ObjectQuery {
            object: (!name.is_empty()).then(|| hasher.hash_one((namespace, name))),
            namespace,
            resource,
            gate: hasher.hash_one((resource, verb)),
            kind: Kind::of(info),
            basis,
            body_seats: seats_of(payload.body_bytes.unwrap_or(0)),
            returns_object: !payload.is_partial && verb != Verb::Delete,
            needs_read: is_blind_patch && basis == Basis::Similar,
        })
    }

    /// The seats of the object, if the request carries all of it.
    pub(super) fn carried_seats(&self) -> Option<u64> {
        (self.basis == Basis::Body).then_some(self.body_seats)
    }

    /// The seats that this request takes for an object of `seats`.
    pub(super) fn price(&self, seats: u64) -> u64 {
        seats.max(self.body_seats)
    }
}

/// What stands for the resource of a path that has none: `/openapi/v3`, `/apis` or `/metrics`.
fn family_of(path: &str) -> (&str, &str) {
    let mut segments = path.split('/').skip(1);
    match segments.next().unwrap_or_default() {
        "openapi" => ("openapi", segments.next().unwrap_or_default()),
        first => (first, ""),
    }
}

/// What a response has shown about its object.
#[derive(Clone, Copy, Debug)]
pub(super) enum Finding {
    Seats(u64),
    /// The response was a part of the object, or was not read to its end.
    AtLeast(u64),
    /// There is no such object, which says nothing about the others.
    Missing,
}

impl Finding {
    fn applied_to(self, before: Option<u64>) -> u64 {
        let before = before.unwrap_or(1);
        match self {
            Finding::Seats(seats) => next_size(before, seats),
            Finding::AtLeast(seats) => seats.max(before),
            Finding::Missing => 1,
        }
    }
}

/// The seats of recently seen objects, and of the objects that are like them.
#[derive(Debug, Default)]
pub(super) struct ObjectSizes {
    /// Only the objects that are large, or would be taken for large. Ordinary ones would push
    /// those out.
    objects: SizeTable<u64>,
    namespaces: SizeTable<u64>,
    /// Only successful requests add a resource, so these are real ones.
    resources: HashMap<u64, u64>,
}

impl ObjectSizes {
    /// The seats of a request; `None` if nothing is known yet.
    pub(super) fn seats(&self, query: &ObjectQuery) -> Option<u64> {
        let same = || self.objects.get(query.object?);
        let seats = match query.basis {
            Basis::Body => Some(1),
            Basis::SameObject => same().or(Some(1)),
            Basis::Similar => same().or_else(|| self.similar(query)),
        };
        // A large body is enough to price a request, so it need not wait at a gate.
        let by_body = (query.body_seats > 1).then_some(1);
        seats.or(by_body).map(|it| query.price(it))
    }

    fn similar(&self, query: &ObjectQuery) -> Option<u64> {
        let in_namespace = self.namespaces.get(query.namespace);
        in_namespace.or_else(|| self.resources.get(&query.resource).copied())
    }

    pub(super) fn record(&mut self, query: &ObjectQuery, finding: Finding) {
        let expected = self.similar(query);
        // Such patches are priced by reads. Their own responses would undo what those have shown.
        if let Finding::AtLeast(seats) = finding
            && query.needs_read
            && self.seats(query) >= Some(seats)
        {
            return;
        }
        if let Some(object) = query.object {
            let before = self.objects.get(object);
            let seats = finding.applied_to(before);
            let is_lower_bound = matches!(finding, Finding::AtLeast(_));
            let is_surprisingly_small = expected != Some(1) && !is_lower_bound;
            if before.is_some() || seats > 1 || is_surprisingly_small {
                self.objects.set(object, seats);
            }
            // The other tables price objects that were never seen. One large object that is read
            // all the time must not make those look large.
            if before == Some(seats) && expected.is_some() {
                return;
            }
        }
        let (seen, before) = match finding {
            Finding::Seats(seats) | Finding::AtLeast(seats @ 2..) => {
                (seats, self.namespaces.get(query.namespace))
            }
            // These prove nothing about the other objects, so they cannot open a gate. But they wear
            // down a guess, or one large object would set the price of such requests for ever.
            Finding::AtLeast(_) | Finding::Missing if expected.is_some() => (1, expected),
            Finding::AtLeast(_) | Finding::Missing => return,
        };
        let in_namespace = Finding::Seats(seen).applied_to(before);
        self.namespaces.set(query.namespace, in_namespace);
        // Deleted custom resources would otherwise stay for ever.
        if self.resources.len() >= RESOURCES_MAX {
            self.resources.clear();
        }
        let resource = self.resources.entry(query.resource).or_insert(1);
        *resource = Finding::Seats(seen).applied_to(Some(*resource));
    }
}
