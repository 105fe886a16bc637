//! Deletions, evictions and collection deletes.

use bytes::Bytes;
use http::{Response, StatusCode};
use serde_json::{Map, Value, json};
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_core::status::Refusal;
use sluice_objects::protobuf::TypeMeta;
use sluice_policy::guard::{ClusterState as _, Operation, Pages, escape, text};

use super::call::{Call, Variant};
use super::{ATTEMPTS_MAX, body};
use crate::guard::ClusterGuards;

/// No object has this UID, so a deletion that requires it can only fail.
const NO_UID: &str = "00000000-0000-0000-0000-000000000000";

/// The objects of one collection that are held for a decision.
const COLLECTION_MAX: usize = 20_000;

/// A request's DeleteOptions, and the Eviction around them if it is one.
#[derive(Clone)]
struct Options {
    fields: Map<String, Value>,
    eviction: Option<Map<String, Value>>,
}

impl Options {
    /// As in kube-apiserver, the query counts only if there is no body.
    fn read(call: &Call<'_>, op: &Operation<'_>) -> Result<Self, String> {
        if call.body.is_empty() && !op.is_eviction() {
            let fields = from_query(call.info, op);
            return Ok(Options {
                fields,
                eviction: None,
            });
        }
        let (api_version, kind) = match op.is_eviction() {
            true => ("policy/v1", "Eviction"),
            false => ("v1", "DeleteOptions"),
        };
        let decoded = body::decode(
            &call.media_type(),
            &call.body,
            TypeMeta { api_version, kind },
        )?;
        let (mut fields, mut eviction) = (body::object(decoded.value)?, None);
        if op.is_eviction() {
            let inner = std::mem::take(body::child(&mut fields, "deleteOptions")?);
            eviction = Some(std::mem::replace(&mut fields, inner));
        }
        body::child(&mut fields, "preconditions")?;
        Ok(Options { fields, eviction })
    }

    /// Options that cannot delete anything, even on a server that ignores dry runs.
    fn harmless(op: &Operation<'_>) -> Self {
        let map = |value| body::object(value).unwrap_or_default();
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": op.name}});
        // Without a version, the apiserver retries a conflicting eviction for ten seconds.
        let preconditions = json!({"uid": NO_UID, "resourceVersion": "1"});
        Options {
            fields: map(json!({"dryRun": ["All"], "preconditions": preconditions})),
            eviction: op.is_eviction().then(|| map(eviction)),
        }
    }

    fn is_dry_run(&self, call: &Call<'_>) -> bool {
        let in_body = self.fields.get("dryRun").and_then(|it| it.get(0));
        in_body.is_some_and(|it| it == "All")
            || (self.eviction.is_some() && call.has_dry_run_query())
    }

    fn precondition(&self, key: &str) -> Option<&str> {
        self.fields.get("preconditions")?.get(key)?.as_str()
    }

    /// Adds a precondition, unless the client has its own.
    fn require(&mut self, key: &str, value: &str) {
        if self.precondition(key).is_none()
            && !value.is_empty()
            && let Ok(preconditions) = body::child(&mut self.fields, "preconditions")
        {
            preconditions.insert(key.to_owned(), value.into());
        }
    }

    fn into_variant(self, query: String) -> Variant {
        let body = match self.eviction {
            Some(mut eviction) => {
                eviction.insert("deleteOptions".to_owned(), self.fields.into());
                eviction
            }
            None => self.fields,
        };
        Variant {
            query,
            body: Bytes::from(Value::from(body).to_string()),
            is_json: true,
        }
    }
}

fn from_query(info: &RequestInfo, op: &Operation<'_>) -> Map<String, Value> {
    let (mut fields, mut preconditions) = (Map::new(), Map::new());
    let mut copy = |key: &str, convert: fn(&str) -> Value| {
        fields.extend(
            info.query_value(key)
                .map(|it| (key.to_owned(), convert(&it))),
        );
    };
    let flag = |it: &str| Value::from(it != "0" && !it.eq_ignore_ascii_case("false"));
    // What is not a number stays text, for the apiserver to reject.
    copy("gracePeriodSeconds", |it| {
        it.parse::<i64>().map_or_else(|_| it.into(), Value::from)
    });
    copy("propagationPolicy", |it| it.into());
    copy("dryRun", |it| json!([it]));
    copy("orphanDependents", flag);
    copy("ignoreStoreReadErrorWithClusterBreakingPotential", flag);
    for key in ["uid", "resourceVersion"]
        .into_iter()
        .filter(|_| !op.is_collection())
    {
        preconditions.extend(
            info.query_value(key)
                .map(|it| (key.to_owned(), Value::from(&*it))),
        );
    }
    fields.insert("preconditions".to_owned(), preconditions.into());
    fields
}

/// What a deletion would remove.
struct Targets {
    objects: Vec<Value>,
    /// Of the object, or of the list.
    resource_version: String,
}

async fn read(
    guards: &ClusterGuards,
    info: &RequestInfo,
    op: &Operation<'_>,
) -> Result<Targets, String> {
    let upstream = &guards.upstream;
    if !op.is_collection() {
        let object = upstream.read(&op.path()).await?;
        let version = object
            .as_ref()
            .map(|it| text(it, "/metadata/resourceVersion"));
        return Ok(Targets {
            resource_version: version.unwrap_or_default().to_owned(),
            objects: object.into_iter().collect(),
        });
    }
    let selector = |key| info.query_value(key).unwrap_or_default();
    let mut pages = Pages::new(
        &op.path(),
        &selector("labelSelector"),
        &selector("fieldSelector"),
    )
    .starting_at(info.continue_token(), info.limit().map(u64::from));
    let mut objects = Vec::new();
    while let Some(page) = pages.next(upstream).await? {
        objects.extend(page.into_iter().map(|it| slim(guards, op, it)));
        if objects.len() > COLLECTION_MAX {
            return Err(format!(
                "the collection has more than {COLLECTION_MAX} objects; narrow it with a selector"
            ));
        }
        // With a limit, the apiserver deletes one page.
        if info.limit().is_some() {
            break;
        }
    }
    let resource_version = pages.resource_version().to_owned();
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
fn pin(call: &Call<'_>, op: &Operation<'_>, mut options: Options, targets: &Targets) -> Variant {
    let mut query = call.original().query;
    if !op.is_collection() {
        let uid = targets
            .objects
            .first()
            .map_or(NO_UID, |it| text(it, "/metadata/uid"));
        options.require("uid", uid);
        // The apiserver charges an eviction to the budget even if it then conflicts.
        if !op.is_eviction() {
            options.require("resourceVersion", &targets.resource_version);
        }
    } else if call.info.continue_token().is_empty() && !targets.resource_version.is_empty() {
        // The first value of a parameter counts.
        let version = escape(&targets.resource_version);
        query = format!("resourceVersion={version}&resourceVersionMatch=Exact&{query}");
    }
    options.into_variant(query)
}

/// The apiserver's response, if it would reject the caller's request before it looks at the object.
async fn rejection(
    call: &mut Call<'_>,
    op: &Operation<'_>,
) -> Result<Option<Response<Body>>, Refusal> {
    let probe = Options::harmless(op).into_variant(call.original().query);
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
    let (table, upstream) = (&call.guards.table, &call.guards.upstream);
    let options = Options::read(call, &op);
    op.is_dry_run = options.as_ref().is_ok_and(|it| it.is_dry_run(call));
    let (op, is_enforced) = (&op, table.enforces(&op));
    if op.is_collection() {
        if table
            .is_namespace_cleanup(op, upstream, clock::wall())
            .await
        {
            return call.send_original().await;
        }
        // Before the list, which is too expensive to make for a caller without rights.
        match rejection(call, op).await? {
            Some(response) if is_enforced => return Ok(response),
            Some(_) => return call.send_original().await,
            None => {}
        }
    }
    let mut conflict: Option<(String, Response<Body>)> = None;
    for _ in 0..ATTEMPTS_MAX {
        let targets = match read(call.guards, call.info, op).await {
            Ok(targets) => targets,
            Err(why) => return unverified(call, op, &why).await,
        };
        if conflict
            .as_ref()
            .is_some_and(|(version, _)| *version == targets.resource_version)
        {
            break;
        }
        // A request for an earlier object of this name can only fail.
        if let (Ok(options), [object]) = (&options, targets.objects.as_slice())
            && !op.is_collection()
            && options
                .precondition("uid")
                .is_some_and(|it| it != text(object, "/metadata/uid"))
        {
            let variant = options.clone().into_variant(call.original().query);
            return call.send(&variant).await;
        }
        let is_concerned = targets.objects.iter().any(|it| table.concerns(op, it));
        let variant = match &options {
            Ok(options) if is_enforced => pin(call, op, options.clone(), &targets),
            Err(why) if is_concerned => return unverified(call, op, why).await,
            _ => call.original(),
        };
        if is_concerned && !op.is_collection() && conflict.is_none() {
            match rejection(call, op).await? {
                Some(response) if is_enforced => return Ok(response),
                Some(_) => return call.send_original().await,
                None => {}
            }
        }
        let decision = table
            .decide_delete(op, &targets.objects, upstream, clock::wall())
            .await;
        let response = call.execute(op, decision, &variant).await?;
        if response.status() != StatusCode::CONFLICT || !is_enforced || op.is_collection() {
            return Ok(response);
        }
        conflict = Some((targets.resource_version, response));
    }
    Ok(conflict.expect("only a conflict repeats the loop").1)
}
