//! The guards as a validating admission webhook, for requests that bypass the gateway.
//!
//! The apiserver has authorized the caller and supplies the objects, so there is no dry run and no
//! pinning. It reviews a collection item by item, with an empty name.
//!
//! Its reads do not queue in the overload policy: the request under review may hold a seat, and
//! would wait for itself.

use std::borrow::Cow;

use axum::Router;
use bytes::Bytes;
use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use sluice_core::json::Share;
use sluice_kube::admission::{self, IsAuthenticated, Webhook};
use sluice_objects::json_path;

use crate::rules::{Action, Change, Decision, Deletion, Operation, Reader as _, Resource, text};
use crate::{ClusterGuards, Clusters};

/// Marks a denial among the causes of a `Status`, which the apiserver passes on to its client.
const CAUSE: &str = "SluiceGuard";

/// The guard and its message, if this `Status` is a denial by the webhook of any replica.
pub(crate) fn denial_in(status: &Value) -> Option<(&str, &str)> {
    let causes = status.pointer("/details/causes")?.as_array()?;
    let cause = causes.iter().find(|it| text(it, "/reason") == CAUSE)?;
    Some((text(cause, "/field"), text(cause, "/message")))
}

/// Serves `POST /clusters/NAME` to authenticated clients.
pub fn router(clusters: Clusters, is_authenticated: IsAuthenticated) -> Router {
    admission::router(clusters, is_authenticated)
}

impl Webhook for ClusterGuards {
    const ROUTE: &'static str = "/clusters/{cluster}";
    const NOT_FOUND: &'static str = "this cluster has no guards";

    fn admit(&self, body: &Bytes) -> impl Future<Output = Option<Value>> + Send {
        review(self, body)
    }
}

async fn review(guards: &ClusterGuards, bytes: &Bytes) -> Option<Value> {
    let share = Share::default();
    let review = match share.read(bytes).await {
        Ok(review) => review.ok()?,
        // An HTTP error would let the request pass, because failures of this webhook are ignored.
        Err(busy) => {
            let status = json!({
                "code": 429, "reason": "TooManyRequests", "message": busy.to_string(),
                "details": {"retryAfterSeconds": 1},
            });
            let uid = json_path::text(bytes, &json_path::path("request.uid"));
            let is_allowed = !guards.table.enforces_any();
            return Some(json!({"uid": uid, "allowed": is_allowed, "status": status}));
        }
    };
    let request = review.get("request")?;
    let decision = decide(guards, request, &share).await;
    let status = decision.denial.as_ref().map(|denial| {
        let (code, reason) = if denial.is_temporary {
            (429, "TooManyRequests")
        } else {
            (403, "Forbidden")
        };
        let cause = json!({"reason": CAUSE, "field": denial.guard, "message": denial.message});
        let retry_after = denial.retry_after(text(request, "/subResource"));
        let details = json!({"causes": [cause], "retryAfterSeconds": retry_after});
        json!({"code": code, "reason": reason, "message": denial.message, "details": details})
    });
    // For the apiserver's audit log, since the gateway's may never see this request.
    let annotations = decision.denial.as_ref().map(|it| json!({"rule": it.guard}));
    let warnings: Vec<&str> = decision
        .observed
        .iter()
        .map(|it| it.message.as_str())
        .collect();
    Some(json!({
        "uid": text(request, "/uid"),
        "allowed": status.is_none(),
        "status": status,
        "warnings": warnings,
        "auditAnnotations": annotations,
    }))
}

async fn decide(guards: &ClusterGuards, request: &Value, share: &Share) -> Decision {
    let user = user(request);
    let Some(op) = operation(request, &user).filter(|it| guards.table.watches(it)) else {
        return Decision::default();
    };
    let table = &guards.table;
    let reader = guards.reader(None, share);
    let now = guards.now();
    let field = |name: &str| request.get(name).unwrap_or(&Value::Null);
    let old = match op.subresource {
        // A Scale and an Eviction do not carry the labels of their object.
        "scale" | "eviction" => reader.get(op.object()).await.map(|it| it.map(Cow::Owned)),
        _ => Ok(Some(Cow::Borrowed(field("oldObject"))).filter(|it| it.is_object())),
    };
    let evicted_uid = text(request, "/object/deleteOptions/preconditions/uid");
    let options = match op.subresource {
        "eviction" => field("object").get("deleteOptions").or(Some(&Value::Null)),
        _ => request.get("options"),
    };
    let decision = match old {
        Err(why) => {
            guards
                .decide(table.unverifiable(&op, &why.to_string()))
                .await
        }
        Ok(None) => Decision::default(),
        Ok(Some(old)) if op.action == Action::Update => {
            let change = Change {
                old: &old,
                new: field("object"),
            };
            let case = table.examine_update(&op, None, options, change, now);
            guards.decide(case).await
        }
        // The apiserver will reject this eviction.
        Ok(Some(old)) if !evicted_uid.is_empty() && evicted_uid != text(&old, "/metadata/uid") => {
            Decision::default()
        }
        Ok(Some(old)) => {
            let by_field = request
                .pointer("/options/orphanDependents")
                .and_then(Value::as_bool);
            let orphans =
                by_field.unwrap_or(text(request, "/options/propagationPolicy") == "Orphan");
            let deletion = Deletion::new(&op, std::slice::from_ref(&*old))
                .orphaning(orphans)
                .with_options(options);
            let case = table.examine_deletion(deletion, &reader, now).await;
            let case = case.unwrap_or_else(|shed| table.unverifiable(&op, &shed.message));
            guards.decide(case).await
        }
    };
    guards.record(&op, &decision).await;
    decision
}

fn user(request: &Value) -> UserInfo {
    let groups = sluice_kube::fields::strings(request, "/userInfo/groups").into_iter();
    UserInfo {
        name: text(request, "/userInfo/username").to_owned(),
        uid: text(request, "/userInfo/uid").to_owned(),
        groups: groups.map(str::to_owned).collect(),
        extra: Vec::new(),
    }
}

fn operation<'a>(request: &'a Value, user: &'a UserInfo) -> Option<Operation<'a>> {
    let resource = Resource {
        group: text(request, "/resource/group"),
        version: text(request, "/resource/version"),
        plural: text(request, "/resource/resource"),
    };
    let subresource = text(request, "/subResource");
    let action = match (text(request, "/operation"), subresource) {
        ("DELETE", "") | ("CREATE", "eviction") => Action::Delete,
        ("UPDATE", _) => Action::Update,
        _ => return None,
    };
    let is_namespace = resource.is("", "namespaces");
    Some(Operation {
        action,
        resource,
        subresource,
        namespace: if is_namespace {
            ""
        } else {
            text(request, "/namespace")
        },
        name: text(request, "/name"),
        user,
        is_dry_run: request.get("dryRun") == Some(&Value::Bool(true))
            || (subresource == "eviction"
                && text(request, "/object/deleteOptions/dryRun/0") == "All"),
    })
}
