//! Estimates what the resources of a policy would take, without a running cache.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_kube::{Client, Error, Limits, Pages, Transport, is_built_in_group};

use crate::codec::{Codec, Encoding};
use crate::contents::Store;
use crate::feed::{FeedKey, Reason, SourceError};
use crate::{FeedName, FeedStatus, Settings};

/// So much of each resource is read. The rest is taken to be alike.
const SAMPLE_BYTES: u64 = 32 << 20;

const PAGE: Limits = Limits {
    timeout: Duration::from_secs(20),
    bytes: 32 << 20,
};

/// Objects of up to 300 KiB fit in a page. For larger ones it shrinks.
const PAGE_ITEMS: usize = 100;

/// The size of a list, from the `bytes` of its first `count` items.
pub(crate) fn extrapolate(bytes: u64, count: usize, remaining: u64) -> u64 {
    bytes.saturating_add((bytes / count.max(1) as u64).saturating_mul(remaining))
}

/// The encoded size of each resource of the policy, largest first: in protobuf if it is built in,
/// else in JSON. Resources that cannot be listed are left out.
///
/// # Errors
/// The cluster's API groups cannot be read.
pub async fn estimate_sizes(
    transport: &dyn Transport,
    settings: &Settings,
) -> Result<Vec<(String, u64)>, Error> {
    let feeds = estimate_feeds(transport, settings, &[], &[])
        .await?
        .into_iter();
    Ok(feeds.map(|it| (it.resource, it.object_bytes)).collect())
}

/// The names and sizes of the feeds `in_use`, and of the policy's other resources, largest first.
/// Those that are `running` and loaded count with their own size, and the others as if whole.
///
/// # Errors
/// The API groups cannot be read.
pub async fn estimate_feeds(
    transport: &dyn Transport,
    settings: &Settings,
    in_use: &[FeedName],
    running: &[FeedStatus],
) -> Result<Vec<FeedStatus>, Error> {
    let client = Client::new(transport, PAGE);
    let wanted = &settings.resources;
    let groups = client.groups().await?.into_iter();
    let groups = groups
        .filter(|group| {
            is_built_in_group(&group.name) || wanted.iter().any(|it| it.names_group(&group.name))
        })
        .filter_map(|group| Some((group.name, group.preferred_version?.version)));
    let groups: Vec<_> = groups.chain([(String::new(), "v1".to_owned())]).collect();
    let mut keys: Vec<_> = in_use.iter().filter_map(FeedName::key).collect();
    let mut sizes = loaded_feeds(settings, running);
    keys.retain(|key| {
        let is_same = |feed: &FeedStatus| {
            feed.resource == key.name()
                && feed.version == key.version
                && feed.encoding == key.encoding.name()
        };
        settings.covers(&key.group, &key.resource) && !sizes.iter().any(is_same)
    });
    for (group, version) in &groups {
        for found in client.resources(group, version).await.unwrap_or_default() {
            let key = FeedKey::usual(group, version, &found.name);
            if FeedKey::is_supported(group, &found.name)
                && settings.names(group, &found.name)
                && !keys.iter().any(|used| used.name() == key.name())
                && !sizes.iter().any(|loaded| loaded.resource == key.name())
            {
                keys.push(key);
            }
        }
    }
    for mut key in keys {
        let mut size = sample(client, &key).await;
        if matches!(size, Err(SourceError::NotFound)) {
            key.encoding = Encoding::Json;
            size = sample(client, &key).await;
        }
        sizes.extend(size.ok());
    }
    sizes.sort_by_key(|feed| Reverse(feed.object_bytes));
    Ok(sizes)
}

/// The clients' loaded feeds that the settings allow. Where several replicas have one, the largest.
fn loaded_feeds(settings: &Settings, running: &[FeedStatus]) -> Vec<FeedStatus> {
    let is_counted = |feed: &&FeedStatus| {
        let (resource, group) = feed
            .resource
            .split_once('.')
            .unwrap_or((&feed.resource, ""));
        feed.is_ready() && feed.reason != Reason::Guards.name() && settings.covers(group, resource)
    };
    let mut feeds: Vec<_> = running.iter().filter(is_counted).cloned().collect();
    feeds.sort_by_key(|feed| Reverse(feed.held_bytes));
    let mut seen = BTreeSet::new();
    feeds.retain(|feed| {
        seen.insert([&feed.resource, &feed.version, &feed.encoding].map(String::clone))
    });
    feeds
}

/// Stores the first objects as a feed would, to include their overhead and their index. They stay
/// whole, because a few namespaces do not show how alike the objects of the others are.
async fn sample(client: Client<'_>, key: &FeedKey) -> Result<FeedStatus, SourceError> {
    let mut pages = Pages::new(key.collection(""));
    let mut limit = PAGE_ITEMS;
    let mut bytes = 0;
    let mut remaining = 0;
    let mut store = Store::new(&Arc::default());
    while bytes < SAMPLE_BYTES {
        let Some(page) = Box::pin(pages.next_fitting(|_| client, &mut limit)).await? else {
            break;
        };
        bytes += page.bytes as u64;
        remaining = page.list.remaining;
        let kind = page.list.kind.trim_end_matches("List");
        let codec = Codec::of_kind(key.encoding, &key.api_version(), kind, page.list.is_custom);
        for item in &page.list.items {
            store.put(&codec, &codec.decode_item(item)?);
        }
    }
    Ok(FeedStatus {
        resource: key.name(),
        encoding: key.encoding.name().to_owned(),
        object_bytes: extrapolate(bytes, store.objects().len(), remaining),
        held_bytes: extrapolate(store.held_bytes(), store.objects().len(), remaining),
        ..FeedStatus::default()
    })
}
