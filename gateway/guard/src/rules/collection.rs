//! Reads what the decision on a collection delete needs: usually the metadata of labelled objects.
//!
//! A collection is often deleted because it has grown too large, so what no guard protects must
//! neither take memory nor get the request denied.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use serde_json::Value;
use sluice_core::mode::Mode;
use sluice_core::runtime::bounds::Bound;

use super::contents::needs_contents;
use super::object::Labelled as _;
use super::operation::Operation;
use super::reader::{List, ReadError, Reader};
use super::scope::is_workload;
use super::table::{Guards, Rule, can_own};

/// The objects of one list that are held for a decision.
pub(super) const COLLECTION_MAX: usize = 20_000;

/// What the guards need of the objects that one label selector finds.
#[derive(Default)]
struct Demand {
    has_contents: bool,
    is_enforced: bool,
}

impl Guards {
    /// The objects of `list` that matter, and the resource version of the first read, if there was
    /// one. With `is_one_page`, the request deletes only the first page.
    pub(crate) async fn read_collection(
        &self,
        op: &Operation<'_>,
        list: &List,
        is_one_page: bool,
        reader: &impl Reader,
        now: Duration,
    ) -> Result<(Vec<Value>, String), ReadError> {
        let mut found = BTreeMap::new();
        let mut version = None;
        let mut first_page = None;
        if is_one_page {
            // A narrower list has other pages, so only the client's own shows what is deleted.
            let mut pages = list.clone().with_contents(false);
            let page = pages.next(reader).await?.unwrap_or_default();
            first_page = Some(page.iter().map(key).collect::<HashSet<_>>());
            version = Some(pages.resource_version);
        }
        'lists: for (selector, demand) in self.demands(op, now) {
            let mut pages = list.narrowed(&selector).with_contents(demand.has_contents);
            let mut count = 0;
            // The enforcing guards must not reject the request for an observing one's list.
            let has_owners = selector.is_empty() && self.needs_owners(op, now);
            let is_optional = !demand.is_enforced && !has_owners && self.enforces(op);
            while let Some(mut page) = match pages.next(reader).await {
                Err(_) if is_optional => continue 'lists,
                page => page?,
            } {
                if let Some(keys) = &first_page {
                    page.retain(|object| keys.contains(&key(object)));
                }
                count += page.len();
                for object in page {
                    found
                        .entry(key(&object))
                        .or_insert_with(|| self.slim(op, object));
                }
                if count > COLLECTION_MAX && demand.is_enforced {
                    Bound::GuardedObjects.hit(COLLECTION_MAX);
                    return Err(ReadError::TooMany(COLLECTION_MAX));
                }
                if count > COLLECTION_MAX
                    || first_page.as_ref().is_some_and(|keys| keys.len() == count)
                {
                    break;
                }
            }
            version.get_or_insert(pages.resource_version);
        }
        Ok((found.into_values().collect(), version.unwrap_or_default()))
    }

    /// By label selector. Those with contents come first, because the first copy of an object is kept.
    fn demands(&self, op: &Operation<'_>, now: Duration) -> Vec<(String, Demand)> {
        let mut demands = BTreeMap::<String, Demand>::new();
        for guard in self.covering(op) {
            let selectors = if guard.looks_inside(op) {
                vec![String::new()]
            } else {
                guard.scope.selectors()
            };
            for selector in selectors {
                let has_contents = match guard.rule {
                    Rule::CascadingDelete => needs_contents(op.resource, &selector),
                    Rule::DeletionLimit(_) | Rule::ExplicitPodDeletion => false,
                    _ => true,
                };
                let demand = demands.entry(selector).or_default();
                demand.has_contents |= has_contents;
                demand.is_enforced |= guard.mode == Mode::Enforce;
            }
        }
        if self.needs_owners(op, now) {
            demands.entry(String::new()).or_default();
        }
        let mut demands = Vec::from_iter(demands);
        demands.sort_by_key(|(_, demand)| !demand.has_contents);
        demands
    }

    /// Whether unprotected objects must be remembered too, so that their dependents can follow.
    fn needs_owners(&self, op: &Operation<'_>, now: Duration) -> bool {
        let has_limit = self.guards.iter().any(|guard| {
            guard.mode == Mode::Enforce
                && matches!(&guard.rule, Rule::DeletionLimit(limit) if !limit.count_cascades)
        });
        let owns_pods = is_workload(op.resource) || op.resource.group == "batch";
        can_own(op.resource) && (owns_pods || has_limit || self.has_override(op, now))
    }

    /// Drops what no decision reads.
    fn slim(&self, op: &Operation<'_>, mut object: Value) -> Value {
        if !self.concerns(op, &object)
            && let Some(fields) = object.as_object_mut()
        {
            fields.retain(|key, _| key == "metadata");
            if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
                metadata.retain(|key, _| key != "managedFields" && key != "annotations");
            }
        }
        object
    }
}

fn key(object: &Value) -> (String, String) {
    (object.namespace().to_owned(), object.name().to_owned())
}
