//! Deletions, evictions and collection deletes.

use http::{Response, StatusCode};
use serde_json::Value;
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::status::Refusal;

use super::call::{Call, Variant};
use super::options::{NO_UID, Options};
use super::query::Query;
use super::{PINNED_ATTEMPTS, body};
use crate::ClusterGuards;
use crate::live::LiveReader;
use crate::rules::{Deletion, List, Operation, ReadError, Reader as _, text, uid};

/// The objects of one collection that are held for a decision.
const COLLECTION_MAX: usize = 20_000;

fn variant(options: Options, query: Query) -> Variant {
    Variant {
        query: Some(query),
        body: options.into_json(),
        is_json: true,
    }
}

/// What a deletion would remove.
struct Targets {
    objects: Vec<Value>,
    /// Of the object, or of the list.
    resource_version: String,
}

/// The preconditions of one attempt.
#[derive(PartialEq, Eq)]
struct Pin {
    uid: String,
    /// Empty to delete whichever version there is.
    version: String,
}

impl Targets {
    /// Only a protected object is pinned to its version: for any other the decision does not depend
    /// on it. The apiserver charges an eviction to its budget even if it then conflicts.
    fn pin(&self, op: &Operation<'_>, is_protected: bool) -> Pin {
        let has_version = op.is_collection() || (is_protected && !op.is_eviction());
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
        let object = reader.get(op.object()).await?;
        let version = object
            .as_ref()
            .map(|it| text(it, "/metadata/resourceVersion"));
        return Ok(Targets {
            resource_version: version.unwrap_or_default().to_owned(),
            objects: object.into_iter().collect(),
        });
    }
    let selector = |key| info.query_value(key).unwrap_or_default();
    let (labels, fields) = (selector("labelSelector"), selector("fieldSelector"));
    // With a limit, the apiserver deletes one page. A shard's page is another than ours, so then
    // all pages are checked.
    let limit = info
        .limit()
        .filter(|_| selector("shardSelector").is_empty());
    let mut pages = List::new(op.resource, op.namespace, &labels, &fields)
        .starting_at(info.continue_token(), limit.map(u64::from));
    let mut objects = Vec::new();
    while let Some(page) = pages.next(&reader).await? {
        objects.extend(page.into_iter().map(|it| slim(guards, op, it)));
        if objects.len() > COLLECTION_MAX {
            return Err(ReadError::TooMany(COLLECTION_MAX));
        }
        if limit.is_some() {
            break;
        }
    }
    let resource_version = pages.resource_version;
    Ok(Targets {
        objects,
        resource_version,
    })
}

/// Drops what no decision reads, since a collection can be large.
fn slim(guards: &ClusterGuards, op: &Operation<'_>, mut object: Value) -> Value {
    let is_concerned = guards.table.concerns(op, &object);
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, _| is_concerned || key == "metadata");
        if let Ok(metadata) = body::child(fields, "metadata") {
            metadata.remove("managedFields");
        }
    }
    object
}

/// The request, restricted to what was read.
fn pinned(call: &Call<'_>, op: &Operation<'_>, mut options: Options, pin: &Pin) -> Variant {
    let mut query = call.query.clone();
    if !op.is_collection() {
        options.require_uid(&pin.uid);
        options.require_version(&pin.version);
    } else if call.info.continue_token().is_empty() && !pin.version.is_empty() {
        query.set("resourceVersion", &pin.version);
        query.set("resourceVersionMatch", "Exact");
    }
    variant(options, query)
}

/// The apiserver's response, if it would reject the caller's request before it looks at the object.
async fn rejection(
    call: &mut Call<'_>,
    op: &Operation<'_>,
) -> Result<Option<Response<Body>>, Refusal> {
    // An authorizer can depend on the selectors. One object is enough for the probe to fail on.
    let mut query = call
        .query
        .only(&["labelSelector", "fieldSelector", "timeout"]);
    if op.is_collection() {
        query.set("limit", "1");
    }
    let probe = variant(Options::harmless(op), query);
    let response = call.dry_run(&probe).await?;
    let is_authorized = response.status().is_success() || response.status() == StatusCode::CONFLICT;
    Ok((!is_authorized).then_some(response))
}

async fn unverified(
    call: &mut Call<'_>,
    op: &Operation<'_>,
    why: &str,
) -> Result<Response<Body>, Refusal> {
    match rejection(call, op).await? {
        None => call.unverified(op, why).await,
        Some(_) if !call.guards.table.enforces(op) => call.send_original().await,
        Some(response) => Ok(response),
    }
}

pub(super) async fn run(
    call: &mut Call<'_>,
    mut op: Operation<'_>,
) -> Result<Response<Body>, Refusal> {
    let (guards, reader) = (call.guards, call.reader);
    let table = &guards.table;
    let options = Options::read(&op, &call.query, &call.media_type(), &call.body);
    op.is_dry_run = options.as_ref().is_ok_and(|it| it.is_dry_run(&call.query));
    let (op, is_enforced) = (&op, table.enforces(&op));
    if op.is_collection() {
        if table.is_cleanup(op, &reader, guards.now()).await? {
            return call.send_original().await;
        }
        // Before the list, which is too expensive to make for a caller without rights.
        match rejection(call, op).await? {
            Some(response) if is_enforced => return Ok(response),
            Some(_) => return call.send_original().await,
            None => {}
        }
    }
    let orphans = options.as_ref().is_ok_and(Options::orphans);
    let mut is_authorized = op.is_collection();
    let mut conflict: Option<(Pin, Response<Body>)> = None;
    for attempt in 0..=PINNED_ATTEMPTS {
        let targets = match read(call.guards, reader, call.info, op).await {
            Ok(targets) => targets,
            Err(ReadError::Shed(refusal)) => return Err(*refusal),
            Err(why) => return unverified(call, op, &why.to_string()).await,
        };
        let is_concerned = targets.objects.iter().any(|it| table.concerns(op, it));
        let is_last = attempt == PINNED_ATTEMPTS;
        let pin = targets.pin(op, is_concerned && !is_last);
        // The object is as it was, so the conflict is the caller's own.
        if conflict
            .as_ref()
            .is_some_and(|(earlier, _)| *earlier == pin)
        {
            break;
        }
        // A request for an earlier object of this name can only fail.
        if let Ok(options) = &options
            && !op.is_collection()
            && options.uid().is_some_and(|it| it != pin.uid)
            && !targets.objects.is_empty()
        {
            let request = variant(options.clone(), call.query.clone());
            return call.send(&request).await;
        }
        let request = match &options {
            Ok(options) if is_enforced && (is_concerned || !is_last) => {
                pinned(call, op, options.clone(), &pin)
            }
            Err(why) if is_concerned => return unverified(call, op, &why.to_string()).await,
            _ => call.original(),
        };
        if !is_authorized && (is_concerned || table.has_override(op, guards.now())) {
            match rejection(call, op).await? {
                Some(response) if is_enforced => return Ok(response),
                Some(_) => return call.send_original().await,
                None => is_authorized = true,
            }
        }
        let deletion = Deletion::new(op, &targets.objects).orphaning(orphans);
        let case = table.examine_deletion(deletion, &reader, guards.now());
        let decision = guards.decide(case.await?).await;
        let response = call.execute(op, decision, &request).await?;
        if response.status() != StatusCode::CONFLICT || !is_enforced || op.is_collection() {
            return Ok(response);
        }
        conflict = Some((pin, response));
    }
    Ok(conflict.expect("only a conflict repeats the loop").1)
}
