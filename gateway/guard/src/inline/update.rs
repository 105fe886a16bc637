//! Updates and patches. A dry run shows the result, so no patch type is interpreted here.

use bytes::Bytes;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use sluice_core::body::Body;
use sluice_core::json::{self, Written};
use sluice_core::status::Refusal;
use sluice_objects::protobuf::TypeMeta;

use super::body::Unreadable;
use super::call::{Call, Variant};
use super::{PINNED_ATTEMPTS, body};
use crate::rules::{Operation, ReadError, Reader as _, text};

const VERSION: &str = "/metadata/resourceVersion";

/// An object of the 3 MiB that an apiserver accepts, with its managed fields.
const RESULT_BYTES_MAX: usize = 16 << 20;

pub(super) async fn run(
    call: &mut Call<'_>,
    mut op: Operation<'_>,
) -> Result<Response<Body>, Refusal> {
    let (guards, reader) = (call.guards, call.reader);
    op.is_dry_run = call.query.is_dry_run();
    let op = &op;
    // Kubelets patch the status of every pod and node. They need neither a read nor a feed.
    if call.is_patch() && guards.table.checks_only_labels(op) && keeps_labels(call) {
        return call.send_original().await;
    }
    let mut may_decode = call.is_small();
    let mut conflict: Option<(String, Response<Body>)> = None;
    for number in 0..=PINNED_ATTEMPTS {
        let old = match reader.get(op.object()).await {
            Ok(Some(old)) if guards.table.concerns(op, &old) => old,
            Ok(_) => return send_unprotected(call, op).await,
            Err(ReadError::Shed(refusal)) => return Err(*refusal),
            Err(why) => return unverified(call, op, &why.to_string()).await,
        };
        let version = text(&old, VERSION);
        if conflict.as_ref().is_some_and(|(seen, _)| seen == version) {
            break;
        }
        if !may_decode {
            let original = call.original();
            let response = call.dry_run(&original).await?;
            match response.status() {
                status if status.is_success() || status == StatusCode::CONFLICT => {
                    may_decode = true
                }
                _ if guards.table.enforces(op) => return call.rejected(op, response).await,
                _ => return call.send_original().await,
            }
        }
        match attempt(call, op, &old, number < PINNED_ATTEMPTS).await? {
            Attempt::Done(response) => return Ok(response),
            Attempt::Conflict(response) => conflict = Some((version.to_owned(), response)),
            Attempt::Stale => {}
            Attempt::Unreadable(why) => return unverified(call, op, &why.to_string()).await,
        }
    }
    Ok(conflict
        .expect("the last attempt ends the loop, and only a conflict breaks it")
        .1)
}

async fn send_unprotected(
    call: &mut Call<'_>,
    op: &Operation<'_>,
) -> Result<Response<Body>, Refusal> {
    let response = call.send_original().await?;
    if response.status().is_success() {
        call.guards.follow(op.resource);
    }
    Ok(response)
}

async fn unverified(
    call: &mut Call<'_>,
    op: &Operation<'_>,
    why: &str,
) -> Result<Response<Body>, Refusal> {
    let original = call.original();
    let response = call.dry_run(&original).await?;
    if response.status().is_success() {
        call.unverified(op, why).await
    } else if call.guards.table.enforces(op) {
        call.rejected(op, response).await
    } else {
        call.send(&original).await
    }
}

enum Attempt {
    Done(Response<Body>),
    /// The pin may be the cause.
    Conflict(Response<Body>),
    /// The dry run saw another version of the object than the read.
    Stale,
    Unreadable(Unreadable),
}

async fn attempt(
    call: &mut Call<'_>,
    op: &Operation<'_>,
    old: &Value,
    pins: bool,
) -> Result<Attempt, Refusal> {
    let is_enforced = call.guards.table.enforces(op);
    let pinned = match (is_enforced && pins).then(|| pin(call, old)) {
        Some(Ok(pinned)) => pinned,
        Some(Err(why)) => return Ok(Attempt::Unreadable(why)),
        None => Pinned::ByClient,
    };
    let mut variant = match &pinned {
        Pinned::Rewritten(variant) => variant.clone(),
        Pinned::ByClient | Pinned::ByResult if is_enforced => call.derived(),
        Pinned::ByClient | Pinned::ByResult => call.original(),
    };
    let outcome = |response: Response<Body>| match response.status() {
        StatusCode::CONFLICT if !matches!(pinned, Pinned::ByClient) => Attempt::Conflict(response),
        _ => Attempt::Done(response),
    };
    let response = call.dry_run(&variant).await?;
    if !response.status().is_success() {
        return Ok(match is_enforced {
            true => outcome(call.rejected(op, response).await?),
            false => Attempt::Done(call.send_original().await?),
        });
    }
    let result = response
        .into_body()
        .collect_up_to(RESULT_BYTES_MAX)
        .await
        .ok();
    let Some((Ok(new), result)) = result.map(|it| (json::read(&it), it)) else {
        return Ok(Attempt::Unreadable(Unreadable::DryRunResult));
    };
    if pins && text(&new, VERSION) != text(old, VERSION) {
        return Ok(Attempt::Stale);
    }
    if matches!(pinned, Pinned::ByResult) {
        (variant.body, variant.is_json) = (result, true);
    }
    let guards = call.guards;
    let case = guards.table.examine_update(op, (old, &new), guards.now());
    let decision = guards.decide(case).await;
    Ok(outcome(call.execute(op, decision, &variant).await?))
}

/// How a request is made to fail if the object has changed since it was read.
enum Pinned {
    /// It names a resource version itself, or is not to be pinned.
    ByClient,
    Rewritten(Variant),
    /// Rewriting it could lose fields, so the result of the dry run is sent in its place.
    ByResult,
}

fn decode(call: &Call<'_>) -> Result<Written, Unreadable> {
    let unknown = TypeMeta {
        api_version: "",
        kind: "",
    };
    body::decode(&call.media_type(), &call.body, unknown)
}

/// An empty version or a zero makes an update unconditional.
fn is_version(text: &str) -> bool {
    text.parse::<u64>().is_ok_and(|it| it != 0)
}

fn pin(call: &Call<'_>, old: &Value) -> Result<Pinned, Unreadable> {
    let (media_type, version) = (call.media_type(), text(old, VERSION));
    let is_rewritable = call.is_patch() || media_type == body::JSON;
    let Written { value, duplicates } = match decode(call) {
        Ok(decoded) => decoded,
        // The apiserver may know the kind or the encoding.
        Err(_) if !is_rewritable => return Ok(Pinned::ByResult),
        Err(why) => return Err(why),
    };
    let rewritten = match value {
        Value::Array(mut operations) if media_type == "application/json-patch+json" => {
            // Last, so that no operation can undo it. A client's own version still has to hold.
            let own = operations.iter().filter_map(written_version).next_back();
            let version = own
                .filter(|it| is_version(it))
                .unwrap_or(version)
                .to_owned();
            operations.push(json!({"op": "add", "path": VERSION, "value": version}));
            Value::from(operations)
        }
        value if is_version(text(&value, VERSION)) && duplicates.is_empty() => {
            return Ok(Pinned::ByClient);
        }
        _ if !is_rewritable => return Ok(Pinned::ByResult),
        value => {
            let has_version = is_version(text(&value, VERSION));
            let mut object = body::object(value)?;
            let metadata = body::child(&mut object, "metadata")?;
            if !has_version {
                metadata.insert("resourceVersion".to_owned(), version.into());
            }
            // Without it, an apply would create the object again if it is deleted meanwhile.
            if media_type == body::APPLY {
                metadata
                    .entry("uid")
                    .or_insert(text(old, "/metadata/uid").into());
            }
            Value::from(object)
        }
    };
    Ok(Pinned::Rewritten(Variant {
        body: Bytes::from(rewritten.to_string()),
        ..call.derived()
    }))
}

/// The resource version that an operation of a JSON patch writes.
fn written_version(operation: &Value) -> Option<&str> {
    if !matches!(text(operation, "/op"), "add" | "replace") {
        return None;
    }
    let rest = VERSION.strip_prefix(text(operation, "/path"))?;
    operation.get("value")?.pointer(rest)?.as_str()
}

/// Whether a patch certainly leaves the labels as they are.
fn keeps_labels(call: &Call<'_>) -> bool {
    let media_type = call.media_type();
    if media_type == body::APPLY || !call.is_small() {
        return false;
    }
    match decode(call) {
        Ok(Written { value, duplicates }) => duplicates.is_empty() && avoids_labels(&value),
        Err(_) => false,
    }
}

fn avoids_labels(patch: &Value) -> bool {
    // Directives of a strategic merge, such as `$patch: replace`, can drop what they do not name.
    let is_plain = |key: &String| !key.starts_with('$') || key.starts_with("$setElementOrder/");
    match patch {
        Value::Object(fields) => {
            let keeps = |it: &Value| {
                it.as_object()
                    .is_some_and(|it| it.keys().all(|key| is_plain(key) && key != "labels"))
            };
            fields.keys().all(is_plain) && fields.get("metadata").is_none_or(keeps)
        }
        Value::Array(operations) => operations.iter().all(|operation| {
            let path = text(operation, "/path");
            matches!(
                text(operation, "/op"),
                "add" | "replace" | "remove" | "test"
            ) && [
                "/spec/",
                "/status/",
                "/metadata/annotations/",
                "/metadata/finalizers",
            ]
            .iter()
            .any(|prefix| path.starts_with(prefix))
        }),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patches_that_cannot_reach_labels_skip_the_read() {
        for patch in [
            json!({"status": {"$setElementOrder/conditions": [], "phase": "Running"}}),
            json!({"metadata": {"uid": "1", "annotations": {"labels": "x"}}}),
            json!([{"op": "replace", "path": "/spec/unschedulable", "value": true}]),
        ] {
            assert!(avoids_labels(&patch), "{patch}");
        }
        for patch in [
            json!({"metadata": {"labels": {"a": null}}}),
            json!({"metadata": null}),
            json!({"metadata": {"$patch": "replace", "name": "a"}}),
            json!({"$retainKeys": ["spec"]}),
            json!([{"op": "remove", "path": "/metadata/labels"}]),
            json!([{"op": "replace", "path": "", "value": {}}]),
            json!([{"op": "move", "from": "/metadata/labels", "path": "/spec/x"}]),
        ] {
            assert!(!avoids_labels(&patch), "{patch}");
        }
    }

    #[test]
    fn a_json_patch_keeps_its_own_resource_version() {
        let direct = json!({"op": "replace", "path": VERSION, "value": "7"});
        let nested = json!({"op": "add", "path": "/metadata", "value": {"resourceVersion": "8"}});
        let test = json!({"op": "test", "path": VERSION, "value": "9"});
        assert_eq!(written_version(&direct), Some("7"));
        assert_eq!(written_version(&nested), Some("8"));
        assert_eq!(written_version(&test), None);
    }
}
