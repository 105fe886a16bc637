//! Whether an apiserver supports the watch cache, and whether a `CachePolicy` fits in its memory
//! limit.

use indicatif::BinaryBytes;
use sluice_cache::{FeedStatus, Settings, estimate_feeds};
use sluice_kube::{Path, Request};

use super::{Finding, Needs, Report, saved_feeds};
use crate::direct_api::{Api, text};

/// The first release of Kubernetes 1 in which `ConsistentListFromCache` is on by default.
const OLDEST_MINOR: u32 = 31;

/// Several, because the caller may not list all, and the last write may have been to one of them.
const PROBED: [&str; 3] = [
    "/api/v1/namespaces",
    "/api/v1/namespaces/default/configmaps",
    "/api/v1/namespaces/default/pods",
];

/// Why the cache cannot prove that a quiet feed is current.
///
/// The proof is a bookmark at the revision of a consistent list. An apiserver sends one in time only
/// if that list makes its own cache catch up with etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error("the watch cache needs Kubernetes 1.{OLDEST_MINOR}, and this is 1.{0}")]
    Version(u32),
    #[error(
        "the watch cache needs apiservers that serve consistent lists from their own cache: with the feature gate ConsistentListFromCache, on etcd 3.4.31, 3.5.13 or newer"
    )]
    ListsFromEtcd,
}

/// `None` also if the requests fail.
pub(crate) async fn unsupported(api: &Api) -> Option<Unsupported> {
    // Without recent writes no cache lags, so the lists alone could miss an old apiserver.
    let version = api.client().get(Path::fixed("/version")).await.ok()?;
    let minor = text(&version, "/minor").trim_end_matches('+').parse();
    if let ("1", Ok(minor @ ..OLDEST_MINOR)) = (text(&version, "/major"), minor) {
        return Some(Unsupported::Version(minor));
    }
    for path in PROBED {
        // Twice, because an apiserver under load falls back to etcd now and then.
        if lags(api, path).await == Some(true) && lags(api, path).await == Some(true) {
            return Some(Unsupported::ListsFromEtcd);
        }
    }
    None
}

/// Whether the apiserver's own cache is still older than a consistent list that it has just served.
async fn lags(api: &Api, path: &'static str) -> Option<bool> {
    let revision = async |version: &str| {
        let request = Request::get(Path::fixed(path))
            .param("fieldSelector", "metadata.name=sluice-cache-probe")
            .param("resourceVersion", version);
        let response = api.client().send(request).await.ok()?;
        let list = response.success().ok()?.json().ok()?;
        text(&list, "/metadata/resourceVersion").parse::<u64>().ok()
    };
    let current = revision("").await?;
    Some(revision("0").await? < current)
}

pub(super) async fn check_support(
    api: &Api,
    endpoint: &str,
    settings: &Settings,
    report: &mut Report,
) {
    let Some(reason) = unsupported(api).await else {
        return;
    };
    if settings.is_automatic || !settings.resources.is_empty() {
        let problem = format!("{reason}; quiet feeds will lag, and bursts of reads will be slow");
        let fix = "set `mode: off` in the CachePolicy until the cluster has that";
        report
            .findings
            .push(Finding::warning(endpoint, problem, fix));
    } else {
        let line = format!("{endpoint} is used without a cache: {reason}");
        report.passed.push(line);
    }
}

/// `running` are the feeds of all replicas and clusters.
pub(super) async fn check(
    api: &Api,
    needs: &Needs,
    running: &[FeedStatus],
    subject: &str,
    report: &mut Report,
) {
    let running = running
        .iter()
        .filter(|feed| feed.cluster == needs.spec.name);
    let running: Vec<_> = running.cloned().collect();
    // A replica's own host knows its automatic feeds and its clients' encodings while it is down too.
    let read = |dir: &std::path::Path| saved_feeds::read(&dir.join(saved_feeds::FILE)).ok();
    let mut saved = needs
        .state_dir
        .as_deref()
        .and_then(read)
        .unwrap_or_default();
    let in_use = saved.remove(&needs.spec.name).unwrap_or_default();
    let settings = &needs.cache;
    if settings.resources.is_empty() && in_use.is_empty() && running.is_empty() {
        return;
    }
    // A missing permission is a finding of its own.
    let feeds = estimate_feeds(api.transport(), settings, &in_use, &running).await;
    let feeds = feeds.unwrap_or_default();
    let Some(heaviest) = feeds.iter().max_by_key(|feed| feed.held_bytes) else {
        return;
    };
    let held = feeds.iter().map(|feed| feed.held_bytes);
    let largest = &heaviest.resource;
    let total = held.fold(0, u64::saturating_add);
    let summary = format!(
        "the cached resources take about {}, of {} that memoryLimit leaves for objects; the largest is {largest}, with {} of {} that take {}",
        BinaryBytes(total),
        BinaryBytes(settings.object_limit()),
        BinaryBytes(heaviest.object_bytes),
        heaviest.encoding,
        BinaryBytes(heaviest.held_bytes),
    );
    if total <= settings.object_limit() {
        report.passed.push(format!("{subject}: {summary}"));
    } else {
        let fix = format!(
            "raise memoryLimit in the CachePolicy and the process's memory with it, or remove {largest} from the policy"
        );
        report
            .findings
            .push(Finding::warning(subject, summary, fix));
    }
}
