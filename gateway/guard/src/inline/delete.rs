//! Deletions, evictions and collection deletes.

use bytes::Bytes;
use http::{Response, StatusCode};
use serde_json::Value;
use sluice_core::body::Body;
use sluice_core::json::Share;
use sluice_core::request::RequestInfo;
use sluice_core::status::Refusal;

use super::body::JSON;
use super::call::{Call, Variant};
use super::options::{NO_UID, Options, Pin};
use super::{ATTEMPTS, lag};
use crate::ClusterGuards;
use crate::live::LiveReader;
use crate::rules::{Decision, Deletion, List, Operation, ReadError, text, uid};

/// Parameters of a collection delete that are certainly no `DeleteOptions`.
const LIST_OPTIONS: &[&str] = &[
    "labelSelector",
    "fieldSelector",
    "shardSelector",
    "limit",
    "timeout",
];

/// What a deletion would remove, as far as it matters to guards.
struct Targets {
    objects: Vec<Value>,
    /// Of the object, or of the list.
    resource_version: String,
    /// The apiserver's bytes of `objects`, unless they are from a list.
    encoded: Option<Vec<Bytes>>,
}

/// The result of one check.
struct Attempt {
    pin: Pin,
    decision: Decision,
    encoded: Option<Vec<Bytes>>,
    /// Whether the decision may have waited for further reads.
    is_concerned: bool,
}

impl Targets {
    /// Only a protected object is pinned to its version: for any other the decision does not depend
    /// on it.
    fn pin(&self, op: &Operation<'_>, is_protected: bool) -> Pin {
        let has_version = op.is_collection() || is_protected;
        Pin {
            uid: self.objects.first().map_or(NO_UID, uid).to_owned(),
            version: if has_version {
                self.resource_version.clone()
            } else {
                String::new()
            },
        }
    }
}

async fn read(
    guards: &ClusterGuards,
    reader: LiveReader<'_>,
    info: &RequestInfo,
    op: &Operation<'_>,
) -> Result<Targets, ReadError> {
    if !op.is_collection() {
        let encoded = reader.fetch(op.object(), JSON).await?;
        let object = match &encoded {
            Some(bytes) => Some(reader.decode(op.object(), bytes).await?),
            None => None,
        };
        let version = object
            .as_ref()
            .map(|it| text(it, "/metadata/resourceVersion"));
        return Ok(Targets {
            resource_version: version.unwrap_or_default().to_owned(),
            objects: object.into_iter().collect(),
            encoded: Some(encoded.into_iter().collect()),
        });
    }
    let selector = |key| info.query_value(key).unwrap_or_default();
    let labels = selector("labelSelector");
    let fields = selector("fieldSelector");
    // With a limit, the apiserver deletes one page.
    let limit = info.limit();
    let mut list = List::new(op.resource, op.namespace, &labels, &fields)
        .starting_at(info.continue_token(), limit.map(u64::from));
    list.shard = selector("shardSelector").into_owned();
    let read = guards
        .table
        .read_collection(op, &list, limit.is_some(), &reader, guards.now());
    let (objects, resource_version) = read.await?;
    Ok(Targets {
        objects,
        resource_version,
        encoded: None,
    })
}

/// The request, restricted to what was read where that is possible, and whether that added a
/// precondition.
pub(super) fn pinned(
    call: &Call<'_>,
    op: &Operation<'_>,
    options: &Options,
    pin: &Pin,
) -> (Variant, bool) {
    let mut request = call.original();
    let mut query = call.query.clone();
    if !call.guards.table.enforces(op) || op.is_eviction() {
        return (request, false);
    }
    let has_body = !call.body.is_empty();
    if op.is_collection() {
        // Without a body, the version would also be a precondition for each item. An added body
        // would replace the options in the query.
        let is_possible = has_body || query == query.only(LIST_OPTIONS);
        if !is_possible || !call.info.continue_token().is_empty() || pin.version.is_empty() {
            return (request, false);
        }
        if !has_body {
            request.body = Bytes::from_static(b"{}");
            request.media_type = Some(JSON);
        }
        query.set("resourceVersionMatch", "Exact");
    } else if has_body {
        let body = options.pinned(pin);
        let is_pinned = body.is_some();
        request.body = body.unwrap_or(request.body);
        return (request, is_pinned);
    } else if query.get("uid").or(query.get("resourceVersion")).is_some() {
        return (request, false);
    } else {
        query.set("uid", &pin.uid);
    }
    if !pin.version.is_empty() {
        query.set("resourceVersion", &pin.version);
    }
    request.query = Some(query);
    (request, !op.is_collection())
}

/// A collection delete that an apiserver can list from etcd. A version of the client's own is left
/// out too: at an old one, the selectors could match objects that were not checked.
fn without_version(call: &Call<'_>) -> Variant {
    let mut query = call.query.clone();
    query.remove("resourceVersion");
    query.remove("resourceVersionMatch");
    Variant {
        query: (query != call.query).then_some(query),
        ..call.original()
    }
}

/// Reads what the request would delete, and decides. `None` if nothing is left to check.
/// `conflicted` is the pin with which an earlier attempt got a conflict.
async fn check(
    call: &mut Call<'_>,
    op: &Operation<'_>,
    options: &Options,
    conflicted: Option<&Pin>,
    is_last: bool,
) -> Result<Option<Attempt>, ReadError> {
    let guards = call.guards;
    let manager = call.field_manager();
    let share = Share::default();
    let table = &guards.table;
    let reader = call.reader(&share);
    if op.is_collection() && table.is_cleanup(op, &reader, guards.now()).await? {
        return Ok(None);
    }
    let targets = read(guards, reader, call.info, op).await?;
    let is_concerned = targets.objects.iter().any(|it| table.concerns(op, it));
    // The last attempt leaves out the version of an object, so that one that keeps changing can
    // still be deleted.
    let pin = targets.pin(op, is_concerned && !is_last);
    // The object is as it was, so the conflict is the caller's own.
    if conflicted == Some(&pin) {
        return Ok(None);
    }
    // A request for an earlier object of this name can only fail.
    let decision = if !op.is_collection() && !options.uid.is_empty() && options.uid != pin.uid {
        Decision::default()
    } else {
        let deletion = Deletion::new(op, &targets.objects)
            .orphaning(options.orphans)
            .with_options(options.fields.as_ref())
            .by_manager(&manager);
        let case = table.examine_deletion(deletion, &reader, guards.now());
        call.decide(case.await?).await?
    };
    Ok(Some(Attempt {
        pin,
        decision,
        encoded: targets.encoded,
        is_concerned,
    }))
}

pub(super) async fn run(
    call: &mut Call<'_>,
    mut op: Operation<'_>,
) -> Result<Response<Body>, Refusal> {
    let options = Options::read(&op, &call.query, &call.media_type(), &call.body);
    op.is_dry_run = options.is_dry_run;
    let mut conflict: Option<(Pin, Response<Body>)> = None;
    let mut has_lagged = false;
    for attempt in 1..=ATTEMPTS {
        let conflicted = conflict.as_ref().map(|(pin, _)| pin);
        let is_last = attempt == ATTEMPTS;
        let checked = match check(call, &op, &options, conflicted, is_last).await {
            Ok(Some(checked)) => checked,
            Ok(None) => break,
            Err(ReadError::Shed(refusal)) if call.guards.table.enforces(&op) => {
                return Err(*refusal);
            }
            // The object may be corrupt. Sending the request unchecked is safe, because an
            // apiserver that honours the option refuses to delete a readable object with it.
            Err(ReadError::Status(_, StatusCode::INTERNAL_SERVER_ERROR))
                if options.is_unsafe && Box::pin(call.honours_unsafe_deletion(&op)).await? =>
            {
                return call.send(&call.original()).await;
            }
            Err(why) => return call.unverified(&op, &why.to_string()).await,
        };
        let pin = checked.pin;
        let (request, is_pinned) = if has_lagged {
            (without_version(call), false)
        } else {
            pinned(call, &op, &options, &pin)
        };
        // The bin must not save an object that has changed during a slow decision.
        let is_current = !checked.is_concerned || (is_pinned && !pin.version.is_empty());
        call.read = checked.encoded.filter(|_| is_current && call.is_saved());
        let response = call.execute(&op, checked.decision, &request).await?;
        // Without a query of the guards, the version that it lags behind is the client's own.
        if lag::is_lagging(&response) && request.query.is_some() && !has_lagged {
            has_lagged = true;
            continue;
        }
        if response.status() != StatusCode::CONFLICT || !is_pinned {
            return Ok(response);
        }
        // The guards' own precondition may have caused the conflict, so the object is checked
        // again.
        conflict = Some((pin, response));
    }
    match conflict {
        Some((_, response)) => Ok(response),
        None => call.send(&call.original()).await,
    }
}
