//! Chooses the base against which a new version of an object is stored.
//!
//! The pods of one workload are nearly equal, and neighbors in key order. The candidates are
//! therefore the bases of the object's previous version and of its two neighbors, and no index is
//! needed. An object that suits none stays whole, and becomes a base itself.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::store::Objects;
use crate::object::Object;
use crate::stored::Base;

/// Within a workload, a difference may take this part of the object's size.
const SIBLING_DIVISOR: usize = 4;

/// A workload's first object decides for all that follow it, and hundreds of large differences
/// would take more than one new base.
const STRANGER_DIVISOR: usize = 8;

/// If nothing else uses the base, both together may exceed the object's size by this part of it.
const UNSHARED_DIVISOR: usize = 20;

/// An object that is longer than a base by this part has content that the base lacks, such as a
/// pod's status. Each of its siblings would have to store that again.
const GROWTH_DIVISOR: usize = 16;

/// An object may end up as a base's last user, and so takes none of more than this times its size.
const BASE_FACTOR_MAX: usize = 3;

/// Bounds the work for an object that resembles many others, but none closely.
const ATTEMPTS_MAX: usize = 3;

/// DaemonSets and StatefulSets keep their pods' names when the template changes.
const TEMPLATE_LABEL: &str = "controller-revision-hash";

/// What to keep of a whole `object` that is about to join `objects`.
pub(super) fn compact(objects: &Objects, object: &Arc<Object>) -> Arc<Object> {
    let Some(own_base) = object.stored.own_base() else {
        return Arc::clone(object);
    };
    let replaced = objects.get(&*object.key);
    let replaced_base = replaced.and_then(|old| old.stored.base());
    let neighbors = std::iter::once_with(|| neighbors(objects, object)).flatten();
    let mut tried = Vec::new();
    for similar in replaced.into_iter().chain(neighbors) {
        let Some(base) = similar.stored.base() else {
            continue;
        };
        // The pods of a workload get their statuses in any order. The first has left a successor,
        // which the others find although it is not their neighbor.
        for base in [base.newest(), Arc::clone(base)] {
            if tried.len() == ATTEMPTS_MAX || tried.contains(&Arc::as_ptr(&base)) {
                continue;
            }
            let is_replaced = replaced_base.is_some_and(|old| Arc::ptr_eq(old, &base));
            let is_shared = base.users() > u32::from(is_replaced);
            let Some(bytes_max) = difference_max(object, similar, &base, is_shared) else {
                continue;
            };
            if let Some(difference) = object.stored.difference(&base, bytes_max) {
                return object.stored_as(difference, similar);
            }
            tried.push(Arc::as_ptr(&base));
        }
    }
    if let Some(outgrown) = replaced_base {
        outgrown.set_successor(own_base);
    }
    Arc::clone(object)
}

/// The objects before and after it, a sibling first. They are of its own namespace, so that no size
/// or time depends on another tenant's content.
fn neighbors<'a>(
    objects: &'a Objects,
    object: &Object,
) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
    let key = Excluded(&*object.key);
    let before = objects.range::<_, str>((Unbounded, key)).next_back();
    let after = objects.range::<_, str>((key, Unbounded)).next();
    let mut both = [before, after].map(|entry| {
        let (_, neighbor) = entry?;
        (neighbor.namespace() == object.namespace()).then_some(neighbor)
    });
    both.sort_by_key(|neighbor| !neighbor.is_some_and(|neighbor| are_siblings(object, neighbor)));
    both.into_iter().flatten()
}

/// Whether one controller has probably made both from one template.
fn are_siblings(one: &Object, other: &Object) -> bool {
    let [prefix, other_prefix] = [one, other].map(|object| {
        let parts = object.name().rsplit_once('-');
        parts.map(|(prefix, _)| prefix)
    });
    prefix == other_prefix && one.label(TEMPLATE_LABEL) == other.label(TEMPLATE_LABEL)
}

/// The largest difference from `similar`'s base that is worth keeping; `None` if its size rules the
/// base out.
fn difference_max(
    object: &Object,
    similar: &Object,
    base: &Base,
    is_shared: bool,
) -> Option<usize> {
    let length = object.stored.len();
    if length > base.len() + base.len() / GROWTH_DIVISOR || base.len() > length * BASE_FACTOR_MAX {
        return None;
    }
    if !is_shared {
        (length + length / UNSHARED_DIVISOR).checked_sub(base.len())
    } else if are_siblings(object, similar) {
        Some(length / SIBLING_DIVISOR)
    } else {
        Some(length / STRANGER_DIVISOR)
    }
}
