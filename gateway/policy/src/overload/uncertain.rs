//! Tells a lone list of uncertain size from the beginning of a storm.
//!
//! Such a list is estimated with a wide margin, because a storm's first wave starts before any
//! response shows its size. But a storm repeats a resource, while a client that starts up lists many
//! resources once, nearly all of them small. So the first list of each resource is a *trial*, which
//! takes seats without the margin. At worst, that admits one copy of each resource.

use foldhash::HashMap;

/// So many lists of one resource end its trial. The initial limit admits two with the margin, so a
/// storm gets no further than it would without a trial.
const STORM_LISTS: usize = 3;

#[derive(Debug)]
struct Lists {
    first: u64,
    count: usize,
}

/// The running and waiting lists of uncertain size, by resource. Bounded by the pool's requests.
#[derive(Debug, Default)]
pub(super) struct UncertainLists(HashMap<u64, Lists>);

#[derive(Clone, Copy, Debug)]
pub(super) enum Overlap {
    Alone,
    Few,
    /// With the request that may have begun it as a trial.
    Storm {
        first: u64,
    },
}

impl UncertainLists {
    pub(super) fn add(&mut self, resource: u64, id: u64) -> Overlap {
        let lists = self.0.entry(resource).or_insert(Lists {
            first: id,
            count: 0,
        });
        lists.count += 1;
        match lists.count {
            1 => Overlap::Alone,
            STORM_LISTS.. => Overlap::Storm { first: lists.first },
            _ => Overlap::Few,
        }
    }

    pub(super) fn remove(&mut self, resource: u64) {
        if let Some(lists) = self.0.get_mut(&resource) {
            lists.count -= 1;
            if lists.count == 0 {
                self.0.remove(&resource);
            }
        }
    }
}
