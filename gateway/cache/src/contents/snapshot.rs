//! The objects at one revision, and the selection of a list's items from them.

use std::sync::Arc;

use super::store::Objects;
use crate::codec::Codec;
use crate::object::Object;
use crate::selector::{KeyRange, Selector};

/// Up to this many items are held in a list of 32 KiB. More are selected again while sending.
const LISTED_MAX: usize = 4096;

/// A scan of more objects takes milliseconds, and leaves the connection's thread.
const INLINE_SCAN_MAX: usize = 20_000;

pub(crate) struct Snapshot {
    pub(crate) revision: u64,
    /// The ring position of the first change that it lacks.
    pub(crate) position: u64,
    pub(super) objects: Objects,
    pub(super) keys: KeyRange,
    /// From the index, if it applies.
    pub(super) candidates: Option<Vec<Arc<Object>>>,
}

/// One page of a list.
pub(crate) struct Page {
    pub(crate) items: Items,
    /// The encoded size of all items.
    pub(crate) bytes: usize,
    /// The last item, if the list may have further pages.
    pub(crate) continues_after: Option<Arc<Object>>,
    pub(crate) remaining: Option<u64>,
}

impl Snapshot {
    /// The size of the first `limit` matches, as far as a short scan shows it. The scan ends at
    /// `bytes_max`, and very many matches count as that.
    pub(crate) fn size_up_to(&self, selector: &Selector, limit: usize, bytes_max: u64) -> u64 {
        let matches = self.scan().take(INLINE_SCAN_MAX);
        let matches = matches.filter(|it| selector.matches(it)).take(limit);
        let mut bytes = 0;
        for (index, object) in matches.enumerate() {
            bytes += object.stored.len() as u64;
            if bytes >= bytes_max || index + 1 == INLINE_SCAN_MAX {
                return bytes_max;
            }
        }
        bytes
    }

    /// The objects that might match.
    fn scan(&self) -> Box<dyn Iterator<Item = &Arc<Object>> + '_> {
        match &self.candidates {
            Some(candidates) => Box::new(candidates.iter()),
            None => {
                let in_range = self.objects.range::<_, str>(self.keys.bounds());
                Box::new(in_range.map(|(_, it)| it))
            }
        }
    }

    pub(crate) async fn page(
        self,
        codec: &Arc<Codec>,
        selector: &Arc<Selector>,
        limit: Option<u64>,
    ) -> Page {
        let codec = Arc::clone(codec);
        let selector = Arc::clone(selector);
        let in_range = || self.objects.range::<_, str>(self.keys.bounds());
        let is_long = self.candidates.is_none()
            && self.objects.len() > INLINE_SCAN_MAX
            && in_range().nth(INLINE_SCAN_MAX).is_some();
        if !is_long {
            return self.select(&codec, selector, limit);
        }
        match tokio::task::spawn_blocking(move || self.select(&codec, selector, limit)).await {
            Ok(page) => page,
            // The runtime is shutting down, and this task with it.
            Err(_) => std::future::pending().await,
        }
    }

    pub(super) fn select(self, codec: &Codec, selector: Arc<Selector>, limit: Option<u64>) -> Page {
        let limit = limit
            .and_then(|it| usize::try_from(it).ok())
            .unwrap_or(usize::MAX);
        let in_range = |keys: &KeyRange| {
            self.objects
                .range::<_, str>(keys.bounds())
                .map(|(_, it)| it)
        };
        let mut listed = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut last = None;
        let mut matches = self.scan().filter(|it| selector.matches(it));
        for object in matches.by_ref().take(limit) {
            bytes += codec.item_len(object, count == 0);
            count += 1;
            last = Some(object);
            if count <= LISTED_MAX {
                listed.push(object);
            }
        }
        let mut continues_after = None;
        let mut remaining = None;
        if let Some(last) = last.filter(|_| count == limit) {
            let mut rest = self.keys.clone();
            rest.skip_through(&last.key);
            // Like an apiserver, it reports more while keys remain, without testing them.
            let has_more = if selector.has_node() {
                matches.next().is_some()
            } else {
                !selector.is_single_key() && in_range(&rest).next().is_some()
            };
            continues_after = has_more.then(|| Arc::clone(last));
            let is_counted = has_more && selector.is_unfiltered();
            remaining = is_counted.then(|| in_range(&rest).count() as u64);
        }
        let items = if count <= LISTED_MAX {
            Items::Listed(listed.into_iter().cloned().collect::<Vec<_>>().into_iter())
        } else {
            Items::Scanned {
                objects: self.objects.clone(),
                keys: self.keys.clone(),
                selector: Arc::clone(&selector),
                left: count,
            }
        };
        Page {
            items,
            bytes,
            continues_after,
            remaining,
        }
    }
}

/// The items of a page that are still to be sent.
pub(crate) enum Items {
    Listed(std::vec::IntoIter<Arc<Object>>),
    Scanned {
        objects: Objects,
        keys: KeyRange,
        selector: Arc<Selector>,
        left: usize,
    },
}

impl Items {
    /// The number of entries in the tree that it holds.
    pub(super) fn tree_len(&self) -> usize {
        match self {
            Items::Listed(_) => 0,
            Items::Scanned { objects, .. } => objects.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Items::Listed(listed) => listed.len() == 0,
            Items::Scanned { left, .. } => *left == 0,
        }
    }

    /// Passes items to `take` until it returns false. The last one passed counts as taken.
    pub(crate) fn take_while(&mut self, mut take: impl FnMut(&Arc<Object>) -> bool) {
        match self {
            Items::Listed(listed) => {
                for object in listed {
                    if !take(&object) {
                        break;
                    }
                }
            }
            Items::Scanned {
                objects,
                keys,
                selector,
                left,
            } => {
                let in_range = objects.range::<_, str>(keys.bounds()).map(|(_, it)| it);
                let mut last = None;
                for object in in_range.filter(|it| selector.matches(it)).take(*left) {
                    *left -= 1;
                    last = Some(object);
                    if !take(object) {
                        break;
                    }
                }
                match last {
                    Some(last) => keys.skip_through(&last.key),
                    None => *left = 0,
                }
            }
        }
    }
}
