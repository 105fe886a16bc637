//! Its flow-control schemas: what a policy that names one is held to.

use std::collections::HashMap;

use super::Said;
use super::global::GlobalSchema;
use super::policies::share_name;
use super::shape::{Bucket, Cluster, Max, Schema};
use crate::located::{Located, Position};
use crate::rate::{InFlight, Rate, Refuse};
use crate::suggest::nearest;
use crate::units::{Count, TimeSpan};

/// What requests under a schema are held to.
#[derive(Clone, Debug)]
pub(super) enum Limit {
    /// Nothing.
    Exempt,
    /// They are not served.
    Refuse(Refuse),
    /// So many at once, all together.
    AtOnce(InFlight),
    /// So often, all together.
    Rate(Rate),
}

/// The longest name of a schema: it becomes part of a DNS name, spelt out at worst.
const NAME_BYTES_MAX: usize = 100;

/// All of them by name.
#[derive(Debug, Default)]
pub(super) struct Schemas(HashMap<String, Option<Limit>>);

impl Schemas {
    /// That of a name; none when there is no such schema or it is faulty, which is said.
    pub(super) fn find(&self, name: &Located<String>, said: &mut Said<'_>) -> Option<Limit> {
        if let Some(found) = self.0.get(name.as_str()) {
            return found.clone();
        }
        let near = nearest(name, self.0.keys().map(String::as_str));
        let help = match near {
            Some(near) => format!("did you mean `{near}`?"),
            None => "name a schema of spec.flowControl".to_owned(),
        };
        said.fault(
            name.at,
            format!("flowControlSchemaName `{}` is not a defined schema", **name),
            &help,
        );
        None
    }
}

pub(super) fn translate(cluster: &Cluster, said: &mut Said<'_>) -> (Schemas, Vec<GlobalSchema>) {
    let (mut schemas, mut globals) = (Schemas::default(), Vec::new());
    let flow = cluster.spec.flow_control.as_ref();
    let written = flow.and_then(|flow| flow.flow_control_schemas.as_ref());
    for schema in written.into_iter().flatten() {
        globals.extend(global(&cluster.metadata.name, schema, said));
        let limit = limit(schema, said);
        let name = &schema.name;
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            let message = format!("a schema whose name has {} bytes", name.len());
            said.fault(name.at, message, "name it with 1 to 100 bytes");
        } else if schemas.0.insert(name.value.clone(), limit).is_some() {
            let message = format!("schema `{}` is given twice", **name);
            said.fault(name.at, message, "keep one");
        }
    }
    (schemas, globals)
}

fn limit(schema: &Located<Schema>, said: &mut Said<'_>) -> Option<Limit> {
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
        said.fault(schema.at, message, help);
        return None;
    }
    if let Some(max) = &schema.max_requests_inflight {
        return at_once(max, said);
    }
    match &schema.token_bucket {
        Some(bucket) => rate(bucket, said),
        None => Some(Limit::Exempt),
    }
}

fn has_global(schema: &Schema) -> bool {
    schema.global_max_requests_inflight.is_some() || schema.global_token_bucket.is_some()
}

/// The forms that count over several gateways. Only a rate can be shared here.
fn global(object: &str, schema: &Schema, said: &mut Said<'_>) -> Option<GlobalSchema> {
    let is_global = match schema.strategy.as_ref().map(|it| it.as_str()) {
        None | Some("" | "local") => false,
        Some("globalAllocate" | "globalCount") => true,
        Some(other) => {
            let at = schema.strategy.as_ref().map_or(schema.name.at, |it| it.at);
            let message = format!("unknown schema strategy `{other}`");
            let help = "write `local`, `globalAllocate` or `globalCount`";
            said.fault(at, message, help);
            false
        }
    };
    if !is_global && !has_global(schema) {
        return None;
    }
    let (name, at) = (&*schema.name, schema.name.at);
    let bucket = schema.global_token_bucket.as_ref();
    let rate = bucket
        .filter(|_| is_global && schema.token_bucket.is_some())
        .and_then(global_rate);
    let why = match rate {
        Some(_) => "its global bucket applies only if the configuration file has `globalLimits`",
        None => "its local limit applies, and no limiter service is called",
    };
    said.differs(at, format!("schema `{name}` is counted per replica"), why);
    let message = format!("schema `{name}` is shared through `globalLimits`");
    let why = "without the store, each replica admits its part of the global rate, not tokenBucket";
    Some(GlobalSchema {
        object: object.to_owned(),
        share: share_name(name),
        rate: rate?,
        local_note: said.differences.last()?.clone(),
        global_note: said.source.fault(at, message, Some(why.to_owned())),
    })
}

/// `None` for a bucket that cannot be used; the schema then keeps its local one.
fn global_rate(bucket: &Located<Bucket>) -> Option<Rate> {
    let count = |number: i32| u32::try_from(number).ok().and_then(Count::new);
    let (per_second, burst) = (count(bucket.qps)?, count(bucket.burst)?);
    let mut rate = for_all(per_second, burst.max(per_second), bucket.at);
    rate.global.value = true;
    Some(rate)
}

fn at_once(max: &Located<Max>, said: &mut Said<'_>) -> Option<Limit> {
    if max.max == 0 {
        said.differs(
            max.at,
            "max: 0 rejects with 429 and Retry-After",
            "KubeGateway sends no Retry-After, so clients do not retry",
        );
        return Some(Limit::Refuse(Refuse::Busy));
    }
    let count = count("maxRequestsInflight.max", max.max, max.at, said)?;
    said.differs(
        max.at,
        "watches, logs and tunnels have a separate limit of the same size",
        "in KubeGateway they occupy the permits of short requests",
    );
    Some(Limit::AtOnce(InFlight {
        queue: None,
        max: count,
        key: Located {
            value: Vec::new(),
            at: max.at,
        },
    }))
}

fn rate(bucket: &Located<Bucket>, said: &mut Said<'_>) -> Option<Limit> {
    if bucket.qps == 0 {
        let help = "to refuse all, write `maxRequestsInflight: { max: 0 }`";
        said.fault(bucket.at, "tokenBucket.qps is zero", help);
        return None;
    }
    let per_second = count("tokenBucket.qps", bucket.qps, bucket.at, said)?;
    let burst = count("tokenBucket.burst", bucket.burst, bucket.at, said)?;
    if burst < per_second {
        let message = format!(
            "tokenBucket.burst {} is below qps {}",
            bucket.burst, bucket.qps
        );
        said.fault(bucket.at, message, "write a burst of at least qps");
        return None;
    }
    Some(Limit::Rate(for_all(per_second, burst, bucket.at)))
}

fn for_all(per_second: Count, burst: Count, at: Position) -> Rate {
    Rate {
        per_second,
        period: TimeSpan::from_secs(1),
        burst: Some(burst),
        global: Located::default(),
        key: Located {
            value: Vec::new(),
            at,
        },
    }
}

fn count(key: &str, number: i32, at: Position, said: &mut Said<'_>) -> Option<Count> {
    let count = u32::try_from(number).ok().and_then(Count::new);
    if count.is_none() {
        said.fault(at, format!("{key} is {number}"), "write one or more");
    }
    count
}
