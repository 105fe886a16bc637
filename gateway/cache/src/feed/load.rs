//! Fills new contents from a paged, consistent list.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use sluice_core::runtime::{clock, log_limit::may_warn};
use sluice_kube::is_built_in_group;

use super::resume::{EndpointState, ResumeAction};
use super::source::{Definition, Pages, Source, SourceError, blocking};
use super::{Feed, Stop, WATCH_SECONDS};
use crate::budget::{Budget, Use};
use crate::cache::PagePermit;
use crate::codec::{Codec, Event, List, ResourceType};
use crate::contents::{Contents, Store};

/// New contents, and where they are from.
pub(super) struct Loaded {
    pub(super) contents: Arc<Contents>,
    pub(super) endpoint: Arc<str>,
    /// See [`Source::version`].
    pub(super) version: Option<Bytes>,
    /// A custom resource's definition just before the list.
    pub(super) definition: Option<Definition>,
}

pub(super) async fn load(feed: &Feed, has_failed: bool) -> Result<Loaded, Stop> {
    // Its group's apiserver may be the only one that cannot list it.
    let endpoints = if has_failed {
        feed.ranked_alone()
    } else {
        feed.ranked_endpoints()
    };
    let endpoint = endpoints
        .first()
        .ok_or_else(|| SourceError::Unreachable("the cluster has no endpoint".to_owned()))?;
    match load_from(feed, endpoint).await {
        Err(Stop::Source(error @ (SourceError::Forbidden | SourceError::NotFound))) => {
            let state = EndpointState::of(&*feed.shared.cluster, endpoint).await;
            match ResumeAction::of(Some(&error), state) {
                ResumeAction::Refused => Err(error.into()),
                _ => Err(SourceError::NotReady.into()),
            }
        }
        loaded => loaded,
    }
}

async fn load_from(feed: &Feed, endpoint: &Arc<str>) -> Result<Loaded, Stop> {
    let source = feed.source(endpoint);
    let budget = &feed.shared.budget;
    // These are independent, and each request to a busy apiserver takes long.
    let definition = Box::pin(async {
        if is_built_in_group(&feed.key.group) {
            return Ok(None);
        }
        source.definition().await
    });
    let (found, version, definition) =
        tokio::join!(source.discover(), source.version(), definition);
    let found = found.map_err(|error| match error {
        SourceError::Unreachable(_) => Stop::NoDiscovery(error),
        _ => Stop::Source(error),
    })?;
    feed.note_list();
    let version = version?;
    let compresses = Box::pin(source.compresses(version.as_ref())).await;
    let definition = if_readable(source, definition)?;
    let mut pages = source.pages(None);
    let permit = feed.reserve_page().await;
    let first = pages.next(&permit).await?.ok_or(SourceError::NotFound)?;
    let resource = ResourceType {
        api_version: &feed.key.api_version(),
        kind: &found.kind,
        list_kind: &first.kind,
        is_namespaced: found.namespaced,
        is_custom: first.is_custom,
    };
    let codec = Arc::new(Codec::new(feed.key.encoding, &resource));
    let revision = first.revision;
    let has_more = !first.continue_token.is_empty();

    // A large list can take longer than the apiserver keeps events, so they are collected meanwhile.
    let mut events = Vec::new();
    let collecting = async {
        if has_more {
            collect_events(source, &codec, revision, budget, &mut events).await;
        }
        std::future::pending().await
    };
    let store = tokio::select! {
        store = fill(feed, &codec, first, permit, &mut pages) => store?,
        never = collecting => never,
    };
    let contents = Contents::new(codec, pages.warnings, store, revision, budget, clock::now());
    contents.compresses.store(compresses, Ordering::Relaxed);
    for event in events {
        contents
            .apply(event, clock::now(), None)
            .map_err(Stop::Mismatch)?;
    }
    Ok(Loaded {
        contents,
        endpoint: Arc::clone(endpoint),
        version,
        definition,
    })
}

/// Without the right to read its definition, a feed serves all but consistent reads.
fn if_readable(
    source: Source<'_>,
    definition: Result<Option<Definition>, SourceError>,
) -> Result<Option<Definition>, SourceError> {
    match definition {
        Err(SourceError::Forbidden | SourceError::NotFound) if !source.cluster.is_starting() => {
            if may_warn() {
                tracing::warn!(
                    cluster = source.cluster.name(),
                    resource = source.key.name(),
                    "consistent reads are forwarded; to cache them, grant the gateway's user list on customresourcedefinitions.apiextensions.k8s.io"
                );
            }
            Ok(None)
        }
        result => result,
    }
}

async fn fill<'a>(
    feed: &'a Feed,
    codec: &Arc<Codec>,
    mut page: List,
    mut permit: PagePermit<'a>,
    pages: &mut Pages<'_>,
) -> Result<Store, Stop> {
    let shared = &feed.shared;
    let mut store = Store::new(&feed.shared.budget);
    loop {
        feed.note_page();
        let bytes: u64 = page.items.iter().map(|it| it.len() as u64).sum();
        let count = store.objects().len() + page.items.len();
        let raw_bytes = store.raw_bytes() + bytes;
        feed.note_size(
            store.held_bytes() + bytes,
            raw_bytes,
            count,
            pages.remaining,
        );
        shared.make_room(feed, Some(bytes))?;
        let codec = Arc::clone(codec);
        let adding = blocking(move || {
            for item in page.items {
                store.put(&codec, &codec.decode_item(&item)?);
            }
            Ok(store)
        });
        store = adding.await.map_err(SourceError::from)?;
        drop(permit);
        feed.note_size(store.held_bytes(), raw_bytes, count, pages.remaining);
        shared.make_room(feed, Some(0))?;
        // Evicted feeds keep their memory until their watches have left.
        while shared.budget.object_excess(Some(0)) > shared.budget.reserve() {
            tokio::time::sleep_until(clock::next_second().into()).await;
            shared.make_room(feed, Some(0))?;
        }
        permit = feed.reserve_page().await;
        match pages.next(&permit).await? {
            Some(next) => page = next,
            None => return Ok(store),
        }
    }
}

/// Stops early on an error or when memory is short; the feed then resumes after the last event.
async fn collect_events(
    source: Source<'_>,
    codec: &Arc<Codec>,
    after: u64,
    budget: &Arc<Budget>,
    events: &mut Vec<Event>,
) {
    let Ok(mut watch) = source.watch(codec, after, WATCH_SECONDS).await else {
        return;
    };
    let mut charge = budget.charge(Use::Events);
    while let Ok(Some(event)) = watch.next().await {
        if let Event::Put(object) | Event::Deleted(object) = &event {
            charge.add(object.held_bytes());
        }
        events.push(event);
        if budget.ring_is_too_large(charge.bytes()) {
            return;
        }
    }
}
