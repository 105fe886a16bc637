//! Compares the cache with its source at one revision, by a digest of every object's bytes.

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_core::runtime::clock;

use super::Feed;
use super::source::{SourceError, blocking};
use crate::codec::Malformed;
use crate::contents::Contents;

/// Independent of order, since only the objects matter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Digest {
    objects: u64,
    sum: u64,
}

impl Digest {
    fn with<'a>(self, items: impl Iterator<Item = &'a [u8]>) -> Self {
        let hasher = foldhash::quality::FixedState::default();
        items.fold(self, |digest, item| Digest {
            objects: digest.objects + 1,
            sum: digest.sum.wrapping_add(hasher.hash_one(item)),
        })
    }
}

/// Returns the first difference.
pub(super) async fn verify_periodically(feed: &Feed, contents: &Contents) -> Malformed {
    let mut last = clock::now();
    loop {
        // In steps, so that a reload of the interval takes effect.
        tokio::time::sleep(Duration::from_secs(1)).await;
        if last.elapsed() < feed.shared.settings.load().verify_every || !feed.is_ready() {
            continue;
        }
        // One at a time: feeds that started together must not all list together.
        let _turn = feed.shared.verifying.lock().await;
        match digests(feed, contents).await {
            Ok((ours, theirs)) => {
                feed.counts.verifications.fetch_add(1, Ordering::Relaxed);
                if ours != theirs {
                    return Malformed::new(format!(
                        "the digests differ, with {} objects in the cache and {} at the apiserver",
                        ours.objects, theirs.objects
                    ));
                }
            }
            Err(error) => {
                let (cluster, resource) = (feed.shared.cluster.name(), feed.key.name());
                tracing::info!(cluster, resource, %error, "cannot verify the cache this time");
            }
        }
        last = clock::now();
    }
}

async fn digests(feed: &Feed, contents: &Contents) -> Result<(Digest, Digest), SourceError> {
    let (objects, revision) = contents.objects().ok_or(SourceError::Expired)?;
    let ours = blocking(move || Ok(Digest::default().with(objects.values().map(|it| &*it.bytes))));
    let ours = ours.await?;
    let endpoints = feed.endpoints();
    let endpoint = endpoints.first().ok_or(SourceError::NotFound)?;
    let mut pages = feed.source(endpoint).pages(Some(revision));
    let mut theirs = Digest::default();
    while let Some(page) = pages.next().await? {
        theirs = theirs.with(page.items.iter().map(|it| &**it));
    }
    Ok((ours, theirs))
}
