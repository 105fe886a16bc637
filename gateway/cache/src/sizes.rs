//! Estimates what the resources of a policy would take, without a running cache.

use std::time::Duration;

use sluice_kube::{Client, Collection, Encoding, Error, Limits, Pages, Resource, Transport};

use crate::aggregation::is_built_in;
use crate::feed::FeedKey;
use crate::settings::{Settings, qualified};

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
    let (client, wanted) = (Client::new(transport, PAGE), &settings.resources);
    let groups = client.groups().await?.into_iter();
    let groups = groups
        .filter(|group| {
            is_built_in(&group.name) || wanted.iter().any(|it| it.names_group(&group.name))
        })
        .filter_map(|group| Some((group.name, group.preferred_version?.version)));
    let groups: Vec<_> = groups.chain([(String::new(), "v1".to_owned())]).collect();
    let mut sizes = Vec::new();
    for (group, version) in &groups {
        let encoding = if is_built_in(group) {
            Encoding::Protobuf
        } else {
            Encoding::Json
        };
        for found in client.resources(group, version).await.unwrap_or_default() {
            let is_cached = FeedKey::is_supported(group, &found.name)
                && wanted.iter().any(|it| it.matches(group, &found.name));
            let path = Resource::new(group, version, &found.name).collection("");
            if is_cached && let Ok(bytes) = sample(client, Collection::new(path, encoding)).await {
                sizes.push((qualified(&found.name, group), bytes));
            }
        }
    }
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    Ok(sizes)
}

async fn sample(client: Client<'_>, all: Collection) -> Result<u64, Error> {
    let (mut pages, mut limit) = (Pages::new(all), PAGE_ITEMS);
    let (mut bytes, mut count, mut remaining) = (0, 0, 0);
    while bytes < SAMPLE_BYTES {
        let Some(page) = Box::pin(pages.next_fitting(|_| client, &mut limit)).await? else {
            break;
        };
        bytes += page.bytes as u64;
        count += page.list.items.len();
        remaining = page.list.remaining;
    }
    Ok(extrapolate(bytes, count, remaining))
}
