//! Translates KubeGateway's flow control schemas to limits.

use std::collections::HashMap;

use super::Findings;
use super::global::GlobalSchema;
use super::input::{Bucket, Cluster, Max, Schema};
use super::policies::share_name;
use crate::located::{Located, Position};
use crate::rate::{InFlight, Rate, Refuse};
use crate::suggest::nearest;
use crate::units::{Count, TimeSpan};

/// The limit that a schema imposes.
#[derive(Clone, Debug)]
pub(super) enum Limit {
    /// No limit.
    Exempt,
    /// All requests are rejected.
    Refuse(Refuse),
    /// One concurrency limit for all requests.
    InFlight(InFlight),
    /// One rate limit for all requests.
    Rate(Rate),
}

/// The longest schema name. It may be hex-encoded into a DNS name, which doubles its length.
const NAME_BYTES_MAX: usize = 100;

/// The schemas by name. An invalid one is `None`.
#[derive(Debug, Default)]
pub(super) struct Schemas(HashMap<String, Option<Limit>>);

impl Schemas {
    /// The limit of a schema. Returns `None` if it is invalid, or if it is unknown, which is
    /// reported here.
    pub(super) fn find(
        &self,
        name: &Located<String>,
        findings: &mut Findings<'_>,
    ) -> Option<Limit> {
        if let Some(found) = self.0.get(name.as_str()) {
            return found.clone();
        }
        let near = nearest(name, self.0.keys().map(String::as_str));
        let help = match near {
            Some(near) => format!("did you mean `{near}`?"),
            None => "name a schema of spec.flowControl".to_owned(),
        };
        findings.error(
            name.at,
            format!("flowControlSchemaName `{}` is not a defined schema", **name),
            &help,
        );
        None
    }
}

pub(super) fn translate(
    cluster: &Cluster,
    findings: &mut Findings<'_>,
) -> (Schemas, Vec<GlobalSchema>) {
    let mut schemas = Schemas::default();
    let mut globals = Vec::new();
    let flow = cluster.spec.flow_control.as_ref();
    let written = flow.and_then(|flow| flow.flow_control_schemas.as_ref());
    for schema in written.into_iter().flatten() {
        globals.extend(global(&cluster.metadata.name, schema, findings));
        let limit = limit(schema, findings);
        let name = &schema.name;
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            let message = format!("a schema whose name has {} bytes", name.len());
            findings.error(name.at, message, "name it with 1 to 100 bytes");
        } else if schemas.0.insert(name.value.clone(), limit).is_some() {
            let message = format!("schema `{}` is given twice", **name);
            findings.error(name.at, message, "keep one");
        }
    }
    (schemas, globals)
}

fn limit(schema: &Located<Schema>, findings: &mut Findings<'_>) -> Option<Limit> {
    let name = &*schema.name;
    let given = [
        schema.exempt.is_some(),
        schema.max_requests_inflight.is_some(),
        schema.token_bucket.is_some(),
    ];
    if given.into_iter().filter(|it| *it).count() != 1 {
        let help = if has_global(schema) {
            "add the local limit of the same kind, which is the fallback for a global limit"
        } else {
            "give one of `exempt`, `maxRequestsInflight` and `tokenBucket`"
        };
        let message = format!("schema `{name}` must have exactly one limit");
        findings.error(schema.at, message, help);
        return None;
    }
    if let Some(max) = &schema.max_requests_inflight {
        return in_flight(max, findings);
    }
    match &schema.token_bucket {
        Some(bucket) => rate(bucket, findings),
        None => Some(Limit::Exempt),
    }
}

fn has_global(schema: &Schema) -> bool {
    schema.global_max_requests_inflight.is_some() || schema.global_token_bucket.is_some()
}

/// Translates a schema that is counted across replicas. Only rates can be shared in Sluice.
fn global(object: &str, schema: &Schema, findings: &mut Findings<'_>) -> Option<GlobalSchema> {
    let is_global = match schema.strategy.as_ref().map(|it| it.as_str()) {
        None | Some("" | "local") => false,
        Some("globalAllocate" | "globalCount") => true,
        Some(other) => {
            let at = schema.strategy.as_ref().map_or(schema.name.at, |it| it.at);
            let message = format!("unknown schema strategy `{other}`");
            let help = "write `local`, `globalAllocate` or `globalCount`";
            findings.error(at, message, help);
            false
        }
    };
    if !is_global && !has_global(schema) {
        return None;
    }
    let name = &*schema.name;
    let at = schema.name.at;
    let bucket = schema.global_token_bucket.as_ref();
    let rate = bucket
        .filter(|_| is_global && schema.token_bucket.is_some())
        .and_then(global_rate);
    let why = match rate {
        Some(_) => "its global bucket applies only if the configuration file has `globalLimits`",
        None => "its local limit applies, and no limiter service is called",
    };
    findings.difference(at, format!("schema `{name}` is counted per replica"), why);
    let message = format!("schema `{name}` is shared through `globalLimits`");
    let why = "without the store, each replica admits its part of the global rate, not tokenBucket";
    Some(GlobalSchema {
        object: object.to_owned(),
        share: share_name(name),
        rate: rate?,
        local_note: findings.differences.last()?.clone(),
        global_note: findings
            .source
            .diagnostic(at, message, Some(why.to_owned())),
    })
}

/// `None` for a bucket that cannot be used; the schema then keeps its local one.
fn global_rate(bucket: &Located<Bucket>) -> Option<Rate> {
    let count = |number: i32| u32::try_from(number).ok().and_then(Count::new);
    let per_second = count(bucket.qps)?;
    let burst = count(bucket.burst)?;
    let mut rate = unkeyed_rate(per_second, burst.max(per_second), bucket.at);
    rate.global.value = true;
    Some(rate)
}

fn in_flight(max: &Located<Max>, findings: &mut Findings<'_>) -> Option<Limit> {
    if max.max == 0 {
        findings.difference(
            max.at,
            "max: 0 rejects with 429 and Retry-After",
            "KubeGateway sends no Retry-After, so clients do not retry",
        );
        return Some(Limit::Refuse(Refuse::Busy));
    }
    let count = count("maxRequestsInflight.max", max.max, max.at, findings)?;
    findings.difference(
        max.at,
        "watches, logs and tunnels have a separate limit of the same size",
        "in KubeGateway they occupy the permits of short requests",
    );
    Some(Limit::InFlight(InFlight {
        queue: None,
        max: count,
        key: Located {
            value: Vec::new(),
            at: max.at,
        },
    }))
}

fn rate(bucket: &Located<Bucket>, findings: &mut Findings<'_>) -> Option<Limit> {
    if bucket.qps == 0 {
        let help = "to refuse all, write `maxRequestsInflight: { max: 0 }`";
        findings.error(bucket.at, "tokenBucket.qps is zero", help);
        return None;
    }
    let per_second = count("tokenBucket.qps", bucket.qps, bucket.at, findings)?;
    let burst = count("tokenBucket.burst", bucket.burst, bucket.at, findings)?;
    if burst < per_second {
        let message = format!(
            "tokenBucket.burst {} is below qps {}",
            bucket.burst, bucket.qps
        );
        findings.error(bucket.at, message, "write a burst of at least qps");
        return None;
    }
    Some(Limit::Rate(unkeyed_rate(per_second, burst, bucket.at)))
}

fn unkeyed_rate(per_second: Count, burst: Count, at: Position) -> Rate {
    Rate {
        per_second,
        period: TimeSpan::from_secs(1),
        burst: Some(burst),
        wait: None,
        global: Located::default(),
        key: Located {
            value: Vec::new(),
            at,
        },
    }
}

fn count(key: &str, number: i32, at: Position, findings: &mut Findings<'_>) -> Option<Count> {
    let count = u32::try_from(number).ok().and_then(Count::new);
    if count.is_none() {
        findings.error(at, format!("{key} is {number}"), "write one or more");
    }
    count
}
