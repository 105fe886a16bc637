//! Updates and patches. The body or a dry run shows the result, and then the client's own request is sent.

use bytes::Bytes;
use http::Response;
use serde_json::{Value, json};
use sluice_core::body::Body;
use sluice_core::json::{Budget, Share};
use sluice_core::status::Refusal;

use super::body::{self, ANY_TYPE, APPLY, JSON};
use super::call::Call;
use super::{ATTEMPTS, estimate, predict};
use crate::rules::{Case, Change, Decision, Operation, ReadError, Reader as _, text};

const VERSION: &str = "/metadata/resourceVersion";

/// An object without its contents, from a server that can leave them out.
const METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";

/// An object of the 3 MiB that an apiserver accepts, with its managed fields.
const RESULT_BYTES_MAX: usize = 16 << 20;

enum UpdateOutcome {
    Unprotected,
    Decided(Decision),
    /// The dry run failed, and the body does not show that the update is harmless.
    Rejected(Response<Bytes>),
}

pub(super) async fn run(
    call: &mut Call<'_>,
    mut op: Operation<'_>,
) -> Result<Response<Body>, Refusal> {
    op.is_dry_run = call.query.is_dry_run();
    let op = &op;
    let guards = call.guards;
    let original = call.original();
    match check(call, op).await {
        Ok(UpdateOutcome::Unprotected) => {
            let response = call.send(&original).await?;
            // Only a success starts a feed, so a caller without rights cannot fill the cache.
            if response.status().is_success() {
                guards.follow(op.resource);
            }
            Ok(response)
        }
        Ok(UpdateOutcome::Decided(decision)) => call.execute(op, decision, &original).await,
        Ok(UpdateOutcome::Rejected(_)) if !guards.table.enforces(op) => call.send(&original).await,
        Ok(UpdateOutcome::Rejected(_)) if guards.table.has_override(op, guards.now()) => {
            call.unverified(op, "its dry run failed").await
        }
        Ok(UpdateOutcome::Rejected(response)) => call.rejected(op, response).await,
        Err(ReadError::Shed(refusal)) if guards.table.enforces(op) => Err(*refusal),
        // Every guard that covers the request counts the failed check as a finding.
        Err(why) => call.unverified(op, &why.to_string()).await,
    }
}

/// Kubelets patch the status of every pod and node. They need no review, no read and no feed.
pub(super) fn is_harmless(call: &Call<'_>, op: &Operation<'_>) -> bool {
    call.is_patch() && call.guards.table.checks_only_labels(op) && keeps_labels(call)
}

fn keeps_labels(call: &Call<'_>) -> bool {
    let media_type = call.media_type();
    media_type != APPLY
        && body::decode_small(&media_type, &call.body, ANY_TYPE)
            .is_some_and(|it| estimate::keeps_labels(&it))
}

/// Compares a protected object with what the update would make of it.
///
/// The result comes from the request body if the guards check only labels and the body shows that
/// they pass. Otherwise it comes from a dry run, or from a local prediction if the server might
/// store a dry run. If another writer may have caused the findings, the check starts again, for
/// `ATTEMPTS` attempts in all.
async fn check(call: &mut Call<'_>, op: &Operation<'_>) -> Result<UpdateOutcome, ReadError> {
    let table = &call.guards.table;
    let only_labels = table.checks_only_labels(op);
    let accept = if only_labels { METADATA } else { JSON };
    let mut attempts = 0;
    loop {
        attempts += 1;
        let Some(old) = read_protected(call, op, accept).await? else {
            return Ok(UpdateOutcome::Unprotected);
        };
        // A dry run would wait for the admission webhooks.
        if only_labels && let Some(decision) = decide_by_body(call, op, &old).await? {
            return Ok(UpdateOutcome::Decided(decision));
        }
        // This reserves memory for the decoded objects, so it must live as long as they do.
        let share = Share::default();
        if !call.reader(&share).honours_dry_runs(op.resource).await? {
            return decide_by_prediction(call, op).await;
        }
        let (head, result) = call.dry_run(accept).await?.into_parts();
        let Ok(result) = result.collect_up_to(RESULT_BYTES_MAX).await else {
            return Err(ReadError::DryRun);
        };
        if !head.status.is_success() {
            // A webhook may treat the real request differently, so it is sent if that is safe.
            if table.checks_only_labels_and_replicas(op)
                && let Some(decision) = decide_by_body(call, op, &old).await?
            {
                return Ok(UpdateOutcome::Decided(decision));
            }
            return Ok(UpdateOutcome::Rejected(Response::from_parts(head, result)));
        }
        let old = call.reader(&share).decode(op.object(), &old).await?;
        let new = share.read(&result).await?.map_err(|_| ReadError::DryRun)?;
        let case = examine(call, op, &old, &new);
        // Another writer's change between the read and the dry run is not the caller's.
        let is_stale = text(&new, VERSION) != text(&old, VERSION);
        if !is_stale || !case.has_findings() || attempts == ATTEMPTS {
            return Ok(UpdateOutcome::Decided(call.decide(case).await?));
        }
    }
}

fn examine<'a, 'c: 'a>(
    call: &Call<'c>,
    op: &'a Operation<'a>,
    old: &'a Value,
    new: &'a Value,
) -> Case<'a> {
    let options = json!({
        "dryRun": call.query.get("dryRun").map(|value| [value]),
        "fieldManager": call.query.get("fieldManager"),
        "fieldValidation": call.query.get("fieldValidation"),
    });
    let manager = call.field_manager();
    let guards = call.guards;
    let change = Change { old, new };
    guards
        .table
        .examine_update(op, Some(&manager), Some(&options), change, guards.now())
}

/// `None` unless the body shows that the labels and replicas of the result pass the guards.
async fn decide_by_body(
    call: &mut Call<'_>,
    op: &Operation<'_>,
    old: &[u8],
) -> Result<Option<Decision>, ReadError> {
    let share = Share::default();
    let old = call.reader(&share).decode(op.object(), old).await?;
    let media_type = call.media_type();
    let bytes = &call.body;
    let decode = |budget: &Budget| body::decode(&media_type, bytes, ANY_TYPE, budget);
    let body = share.decode(bytes.len(), decode).await?;
    let Some(new) = body.and_then(|it| estimate::result(&media_type, it, &old)) else {
        return Ok(None);
    };
    let case = examine(call, op, &old, &new);
    if case.has_findings() {
        Ok(None)
    } else {
        Ok(Some(call.decide(case).await?))
    }
}

/// For a server that may store a dry run. A patch can depend on any field, so this reads them all.
async fn decide_by_prediction(
    call: &mut Call<'_>,
    op: &Operation<'_>,
) -> Result<UpdateOutcome, ReadError> {
    let share = Share::default();
    let Some(old) = call.reader(&share).get(op.object()).await? else {
        return Ok(UpdateOutcome::Unprotected);
    };
    let media_type = call.media_type();
    let bytes = &call.body;
    let decode = |budget: &Budget| body::decode(&media_type, bytes, ANY_TYPE, budget);
    let body = share.decode(bytes.len(), decode).await?;
    let new = body.and_then(|body| predict::result(&media_type, body, &old, &call.field_manager()));
    let new = new.ok_or(ReadError::Unpredictable)?;
    let case = examine(call, op, &old, &new);
    Ok(UpdateOutcome::Decided(call.decide(case).await?))
}

/// The object if it is protected. It stays encoded, because a dry run may follow.
async fn read_protected(
    call: &mut Call<'_>,
    op: &Operation<'_>,
    accept: &'static str,
) -> Result<Option<Bytes>, ReadError> {
    let share = Share::default();
    let reader = call.reader(&share);
    let Some(bytes) = reader.fetch(op.object(), accept).await? else {
        return Ok(None);
    };
    let object = reader.decode(op.object(), &bytes).await?;
    Ok(call.guards.table.concerns(op, &object).then_some(bytes))
}
