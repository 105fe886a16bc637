//! Compares the cache with an apiserver at one revision, by a digest of every object.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use sluice_core::runtime::{Backoff, clock};
use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until};

use super::source::{SourceError, blocking};
use super::{Feed, Stop};
use crate::codec::Malformed;
use crate::contents::{Contents, Objects};
use crate::object::Object;

/// After so many failures that waiting will not cure, the contents are loaded again.
const RESUMED_FAILURES_MAX: u32 = 5;

/// An apiserver rejects lists for about a second after a definition has changed.
const RESUMED_PAUSE_MIN: Duration = Duration::from_secs(1);
const RESUMED_PAUSE_MAX: Duration = Duration::from_secs(60);

/// So many disputed objects are looked up in etcd.
const DISPUTED_MAX: usize = 16;

/// Independent of order, since only the objects matter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Digest {
    objects: u64,
    sum: u64,
}

impl Digest {
    fn with(self, items: impl Iterator<Item = impl AsRef<[u8]>>) -> Self {
        let hasher = foldhash::quality::FixedState::default();
        items.fold(self, |digest, item| Digest {
            objects: digest.objects + 1,
            sum: digest.sum.wrapping_add(hasher.hash_one(item.as_ref())),
        })
    }
}

/// Returns at the first difference in keys or versions.
pub(super) async fn verify_periodically(feed: &Feed, contents: &Contents) -> Stop {
    let mut last = clock::now();
    loop {
        // In steps, so that a reload of the interval takes effect.
        sleep_until(clock::next_second().into()).await;
        let is_due = clock::since(last) >= feed.shared.settings.load().verify_every;
        if !is_due || !feed.is_ready() || !feed.usage.is_in_use(clock::now()) {
            continue;
        }
        // One at a time: feeds that started together must not all list together.
        let _verifying = feed.shared.verifying.lock().await;
        match Box::pin(verify(feed, contents)).await {
            Ok(difference) => {
                feed.counts.verifications.fetch_add(1, Ordering::Relaxed);
                if let Some(difference) = difference {
                    return Stop::Mismatch(difference);
                }
            }
            Err(error) => {
                let cluster = feed.shared.cluster.name();
                let resource = feed.key.name();
                tracing::info!(cluster, resource, %error, "cannot verify the cache this time");
            }
        }
        last = clock::now();
    }
}

/// Prefers another apiserver, because the feed's own shares any event that it has lost.
async fn verify(feed: &Feed, contents: &Contents) -> Result<Option<Malformed>, SourceError> {
    let own = feed.endpoint().ok_or(SourceError::Expired)?;
    let usable = feed.shared.cluster.usable_endpoints();
    let mut others = feed.ranked_endpoints().into_iter();
    if let Some(other) = others.find(|it| *it != own && usable.contains(it)) {
        match compare(feed, contents, &other, false).await {
            Ok(None) => return Ok(None),
            // The other one may be the wrong one, or of a release that encodes objects differently.
            Ok(Some(_)) => {
                if let Some(difference) = arbitrate(feed, contents, &other).await? {
                    feed.set_avoided(&own);
                    return Ok(Some(difference));
                }
            }
            Err(error) => tracing::debug!(%other, %error, "cannot verify the cache there"),
        }
    }
    match compare(feed, contents, &own, false).await? {
        Some(_) => refresh(feed, contents, &own).await,
        None => Ok(None),
    }
}

/// Returns a difference in keys or versions. Objects that differ only in their bytes are replaced:
/// an apiserver changes some when it lists them, and its own watchers get no event for that either.
async fn refresh(
    feed: &Feed,
    contents: &Contents,
    endpoint: &str,
) -> Result<Option<Malformed>, SourceError> {
    let (ours, revision) = contents.objects().ok_or(SourceError::Expired)?;
    let mut pages = feed.source(endpoint).pages(Some(revision));
    let mut listed = 0;
    let mut replaced = 0_u64;
    loop {
        let permit = feed.reserve_page().await;
        let Some(page) = pages.next(&permit).await? else {
            break;
        };
        let codec = Arc::clone(&contents.codec);
        let decode = move || {
            page.items
                .iter()
                .map(|item| codec.decode_item(item))
                .collect()
        };
        let theirs: Vec<Arc<Object>> = blocking(decode).await?;
        listed += theirs.len();
        for object in &theirs {
            if version_of(&ours, object) != Some(object.resource_version()) {
                let why = format!("{} has another version at {endpoint}", object.key);
                return difference(contents, revision, why);
            }
            if ours
                .get(&*object.key)
                .is_some_and(|held| held.stored.read() != object.stored.read())
            {
                contents.refresh(object);
                replaced += 1;
            }
        }
    }
    if listed != ours.len() {
        let why = format!("it has {} objects, and {endpoint} {listed}", ours.len());
        return difference(contents, revision, why);
    }
    if replaced > 0 {
        let cluster = feed.shared.cluster.name();
        let resource = feed.key.name();
        tracing::warn!(
            cluster,
            resource,
            objects = replaced,
            "replaced cached objects that the apiserver lists differently at the same version"
        );
    }
    Ok(None)
}

/// Finds objects on whose version `other` disagrees. Returns one on which etcd disagrees too.
async fn arbitrate(
    feed: &Feed,
    contents: &Contents,
    other: &Arc<str>,
) -> Result<Option<Malformed>, SourceError> {
    let (ours, revision) = contents.objects().ok_or(SourceError::Expired)?;
    let source = feed.source(other);
    let mut pages = source.pages(Some(revision));
    let mut disputed = Vec::new();
    let mut start = Bound::Unbounded;
    while disputed.len() < DISPUTED_MAX {
        let permit = feed.reserve_page().await;
        let Some(page) = pages.next(&permit).await? else {
            break;
        };
        let codec = Arc::clone(&contents.codec);
        let is_last = page.continue_token.is_empty();
        let theirs = blocking(move || {
            let objects = page.items.iter().map(|it| codec.decode_item(it));
            objects
                .map(|decoded| decoded.map(|object| (Arc::clone(&object.key), object)))
                .collect()
        });
        let theirs: BTreeMap<Arc<str>, Arc<Object>> = theirs.await?;
        let end = match theirs.last_key_value() {
            _ if is_last => Bound::Unbounded,
            Some((key, _)) => Bound::Included(Arc::clone(key)),
            None => continue,
        };
        let in_page = ours
            .range::<_, Arc<str>>((start, end.clone()))
            .map(|(_, it)| it);
        let missing = in_page.filter(|it| !theirs.contains_key(&it.key));
        let differing = theirs
            .values()
            .filter(|it| version_of(&ours, it) != Some(it.resource_version()));
        disputed.extend(
            missing
                .chain(differing)
                .take(DISPUTED_MAX - disputed.len())
                .cloned(),
        );
        let Bound::Included(last) = end else { break };
        start = Bound::Excluded(last);
    }
    for object in &disputed {
        let stored = source.stored(&contents.codec, object, revision).await?;
        if stored.map(|stored| stored.resource_version()) != version_of(&ours, object) {
            return difference(
                contents,
                revision,
                format!("{} has another version in etcd", object.key),
            );
        }
    }
    if !disputed.is_empty() {
        feed.set_avoided(other);
        let cluster = feed.shared.cluster.name();
        let resource = feed.key.name();
        tracing::warn!(
            cluster,
            resource,
            endpoint = &**other,
            "an apiserver's own cache differs from etcd; restart it"
        );
    }
    Ok(None)
}

fn version_of(objects: &Objects, object: &Object) -> Option<u64> {
    objects.get(&*object.key).map(|it| it.resource_version())
}

/// Returns when the feed has resumed at an apiserver that returns its objects differently.
///
/// A release may know other fields and defaults than the one before, whose version is `known`. And
/// when a custom resource's definition changes, an apiserver closes the watch without an error, just
/// as it does when it shuts down. Both lead to a comparison, so that a restart alone makes no client
/// list again.
pub(super) async fn verify_after_resuming(
    feed: &Feed,
    contents: &Contents,
    mut known: Option<Bytes>,
    resumed: &Notify,
) -> Stop {
    loop {
        resumed.notified().await;
        let mut failures = 0;
        let mut backoff = Backoff::new(RESUMED_PAUSE_MIN, RESUMED_PAUSE_MAX);
        // Without an endpoint it has lost its watch again, and the next one notifies.
        while let Some(own) = feed.endpoint() {
            match Box::pin(find_change(feed, contents, &own, &mut known)).await {
                Ok(None) => break,
                Ok(Some(stop)) => return stop,
                // A struggling apiserver would not survive a reload and its relists any better.
                Err(SourceError::Unreachable(_) | SourceError::Rejected(_)) => {}
                Err(error) if failures == RESUMED_FAILURES_MAX => return error.into(),
                Err(_) => failures += 1,
            }
            sleep(backoff.next_pause()).await;
        }
    }
}

async fn find_change(
    feed: &Feed,
    contents: &Contents,
    endpoint: &str,
    known: &mut Option<Bytes>,
) -> Result<Option<Stop>, SourceError> {
    let version = feed.source(endpoint).version().await?;
    let compresses = Box::pin(feed.source(endpoint).compresses(version.as_ref())).await;
    contents.compresses.store(compresses, Ordering::Relaxed);
    // Events of another release may be in the contents from now on, even if the feed moves back.
    known.take_if(|it| Some(&*it) != version.as_ref());
    let stop = match (known.is_some(), contents.codec.is_custom) {
        (true, false) => return Ok(None),
        (true, true) => Stop::Redefined,
        (false, _) => Stop::Upgraded,
    };
    let difference = compare(feed, contents, endpoint, true).await?;
    *known = version;
    Ok(difference.map(|_| stop))
}

async fn compare(
    feed: &Feed,
    contents: &Contents,
    endpoint: &str,
    includes_warnings: bool,
) -> Result<Option<Malformed>, SourceError> {
    let (objects, revision) = contents.objects().ok_or(SourceError::Expired)?;
    let ours =
        blocking(move || Ok(Digest::default().with(objects.values().map(|it| it.stored.read()))));
    let ours = ours.await?;
    let mut pages = feed.source(endpoint).pages(Some(revision));
    let mut theirs = Digest::default();
    loop {
        let permit = feed.reserve_page().await;
        match pages.next(&permit).await? {
            Some(page) => theirs = theirs.with(page.items.iter()),
            None => break,
        }
    }
    if ours == theirs && (!includes_warnings || pages.warnings == contents.warnings) {
        return Ok(None);
    }
    let why = format!(
        "the digests differ, with {} objects in the cache and {} at {endpoint}",
        ours.objects, theirs.objects
    );
    difference(contents, revision, why)
}

/// A difference proves nothing if our side was read between two events of one transaction.
fn difference(
    contents: &Contents,
    revision: u64,
    why: String,
) -> Result<Option<Malformed>, SourceError> {
    match contents.changes(revision, revision) {
        Some(late) if !late.is_empty() => Err(SourceError::Expired),
        _ => Ok(Some(Malformed::new(why))),
    }
}
