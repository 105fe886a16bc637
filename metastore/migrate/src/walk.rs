//! Reads every key of some spans in order, and prefetches one page.
//!
//! Pages have a target size in bytes, so the key limit follows from the sizes seen so far. At most
//! three pages are in memory: one being read, one queued and one in use. If values suddenly get
//! much larger, the read is retried with a smaller limit.

use tokio::sync::mpsc;

use super::MigrateError;
use super::side::{Item, Side, Span};

/// The target size of a page.
const PAGE_BYTES: usize = 4 << 20;
/// As many keys as kube-apiserver asks for at once.
const PAGE_KEYS: usize = 10_000;
/// The first page's limit, when sizes are still unknown.
const PAGE_KEYS_FIRST: usize = 50;
/// The overhead of a key, in a message and in memory.
const KEY_OVERHEAD: usize = 64;

/// A running walk. Dropping it cancels it.
pub(super) struct Walk {
    pages: mpsc::Receiver<Result<Vec<Item>, MigrateError>>,
    items: std::vec::IntoIter<Item>,
}

impl Walk {
    /// Starts a walk over sorted spans that do not overlap. It skips the keys that have the prefix
    /// `but`.
    pub(super) fn begin(
        side: Side,
        spans: Vec<Span>,
        at: Option<i64>,
        but: Option<&'static [u8]>,
    ) -> Walk {
        let (sender, walk) = Walk::channel();
        tokio::spawn(async move {
            if let Err(error) = read(&side, spans, at, but, &sender).await {
                // Sending fails only if the walk was dropped.
                let _ = sender.send(Err(error)).await;
            }
        });
        walk
    }

    /// A walk over the pages that the caller sends.
    pub(super) fn channel() -> (mpsc::Sender<Result<Vec<Item>, MigrateError>>, Walk) {
        let (sender, pages) = mpsc::channel(1);
        let items = Vec::new().into_iter();
        (sender, Walk { pages, items })
    }

    /// The next page, which is never empty; `None` at the end.
    pub(super) async fn page(&mut self) -> Result<Option<Vec<Item>>, MigrateError> {
        self.pages.recv().await.transpose()
    }

    /// The next key, which is not consumed; `None` at the end.
    async fn peek(&mut self) -> Result<Option<&Item>, MigrateError> {
        while self.items.as_slice().is_empty()
            && let Some(page) = self.page().await?
        {
            self.items = page.into_iter();
        }
        Ok(self.items.as_slice().first())
    }
}

/// Takes the lowest key from each walk that has it; `None` at the end of both.
pub(super) async fn next_pair(
    left: &mut Walk,
    right: &mut Walk,
) -> Result<Option<[Option<Item>; 2]>, MigrateError> {
    let order = match (left.peek().await?, right.peek().await?) {
        (Some(left), Some(right)) => left.key.cmp(&right.key),
        (Some(_), None) => std::cmp::Ordering::Less,
        (None, Some(_)) => std::cmp::Ordering::Greater,
        (None, None) => return Ok(None),
    };
    let left = order.is_le().then(|| left.items.next()).flatten();
    let right = order.is_ge().then(|| right.items.next()).flatten();
    Ok(Some([left, right]))
}

async fn read(
    side: &Side,
    spans: Vec<Span>,
    at: Option<i64>,
    but: Option<&[u8]>,
    sender: &mpsc::Sender<Result<Vec<Item>, MigrateError>>,
) -> Result<(), MigrateError> {
    let mut limit = PAGE_KEYS_FIRST;
    for span in spans {
        let mut left = span;
        loop {
            let mut page = side.page(&left, at, &mut limit).await?;
            let Some(last) = page.items.last() else {
                break;
            };
            left = left.after(&last.key);
            limit = limit_after(&page.items, limit);
            if let Some(but) = but {
                page.items.retain(|item| !item.key.starts_with(but));
            }
            if !page.items.is_empty() && sender.send(Ok(page.items)).await.is_err() {
                return Ok(());
            }
            if !page.more {
                break;
            }
        }
    }
    Ok(())
}

/// How many keys to ask for next; at most four times as many as before.
fn limit_after(items: &[Item], limit: usize) -> usize {
    let bytes: usize = items.iter().map(weight).sum();
    let each = bytes / items.len().max(1);
    (PAGE_BYTES / each.max(1)).clamp(1, PAGE_KEYS.min(limit * 4))
}

/// The bytes that a key counts for in a page.
pub(super) fn weight(item: &Item) -> usize {
    item.key.len() + item.value.len() + KEY_OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(count: usize, bytes: usize) -> Vec<Item> {
        let value = vec![0; bytes].into();
        let item = Item {
            value,
            ..Item::default()
        };
        vec![item; count]
    }

    #[test]
    fn pages_are_sized_in_bytes() {
        assert_eq!(
            limit_after(&items(200, 100), 200),
            800,
            "grows step by step"
        );
        assert_eq!(limit_after(&items(9000, 100), 9000), PAGE_KEYS);
        assert_eq!(limit_after(&items(800, 1 << 20), 800), 3);
        assert_eq!(limit_after(&items(1, 32 << 20), 1), 1);
    }
}
