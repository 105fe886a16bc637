//! One attempt to serve a read: find the contents, authorize, pass the barrier, respond.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, VARY, WARNING};
use http::{HeaderValue, Response};
use sluice_core::body::Body;
use sluice_core::context::RequestContext;
use sluice_core::request::RequestInfo;
use sluice_core::status::ORIGIN_HEADER;
use tokio::time::timeout;

use super::list::ListBody;
use super::watch::WatchBody;
use crate::access::Question;
use crate::barrier::Barrier;
use crate::cache::Cache;
use crate::codec::Encoding;
use crate::contents::Contents;
use crate::feed::{Feed, Link, Phase, RECONNECT_GRACE};
use crate::object;
use crate::read::{Operation, Read, Version};
use crate::selector::Selector;
use crate::status::Miss;

/// The kubelet gives the watch of a secret one second to sync, and forwarding it costs little.
const NARROW_WAIT: Duration = Duration::from_millis(250);

/// How long any other read waits for a feed that is reconnecting.
const RECONNECT_WAIT: Duration = Duration::from_secs(10);

/// A response, and whether it is stale.
pub(super) type Served = (Response<Body>, bool);

pub(super) struct Attempt<'a> {
    pub(super) cache: &'a Cache,
    pub(super) context: &'a RequestContext,
    pub(super) info: &'a RequestInfo,
    pub(super) read: Read<'a>,
    pub(super) question: Arc<Question>,
    /// It reads one name or one node.
    pub(super) is_narrow: bool,
}

impl Attempt<'_> {
    pub(super) fn feed(&self) -> Option<Arc<Feed>> {
        let info = self.info;
        let find = |encoding| {
            self.cache
                .feed(info.group(), info.version(), info.resource(), encoding)
        };
        let is_custom = |feed: &Arc<Feed>| {
            let link = feed.link.borrow();
            link.data.as_ref().is_some_and(|(it, _)| it.codec.is_custom)
        };
        find(self.read.encoding).or_else(|| {
            self.read
                .falls_back_to_json
                .then(|| find(Encoding::Json))?
                .filter(is_custom)
        })
    }

    pub(super) async fn serve(&self) -> Result<Served, Miss> {
        let feed = self.feed().ok_or(Miss::Cold)?;
        let mut result = self.serve_from(&feed).await;
        let has_moved = || !feed.is_ready() || feed.was_connected_since(self.context.received);
        // The feed has relisted meanwhile, or the barrier has lost its apiserver.
        if matches!(result, Err(None))
            || (matches!(result, Err(Some(Miss::Barrier))) && !self.is_narrow && has_moved())
        {
            result = Box::pin(self.serve_from(&feed)).await;
        }
        let count = if result.is_ok() {
            &feed.counts.hits
        } else {
            &feed.counts.misses
        };
        count.fetch_add(1, Ordering::Relaxed);
        result.map_err(|miss| miss.unwrap_or(Miss::Lagging))
    }

    /// The error is `None` if the contents were retired.
    async fn serve_from(&self, feed: &Arc<Feed>) -> Result<Served, Option<Miss>> {
        let mut link = feed.link.borrow().clone();
        if link.phase == Phase::Reconnecting {
            link = Box::pin(self.wait_for_feed(feed, link)).await;
        }
        let is_stale = link.serves_stale(self.cache.shared.settings.load().stale_for);
        let (contents, barrier) = match (link.phase, &link.data) {
            (Phase::Ready, Some(data)) if data.1.lagging_since().is_none() => data,
            (Phase::Reconnecting, Some(data)) if is_stale => data,
            (Phase::Ready | Phase::Reconnecting, _) => return Err(Some(Miss::Lagging)),
            (Phase::Loading, _) => return Err(Some(Miss::Cold)),
            (Phase::TooLarge, _) => return Err(Some(Miss::TooLarge)),
            (Phase::Unavailable, _) => return Err(Some(Miss::Unavailable)),
        };
        let selector = self.selector(contents).ok_or(Miss::Parameters)?;
        let needs_barrier = match self.read.version {
            Version::Any => false,
            Version::Latest => true,
            Version::AtLeast(revision) | Version::Exact(revision) => revision > contents.revision(),
        };
        if needs_barrier && is_stale {
            return Err(Some(Miss::Lagging));
        }
        if needs_barrier && self.is_narrow && !barrier.uses_metastore() {
            return Err(Some(Miss::Narrow));
        }
        let access = &self.cache.access;
        let is_allowed = if is_stale {
            Box::pin(access.allowed_before_outage(&self.question, link.since)).await
        } else {
            access
                .allows(&self.cache.shared.cluster, &self.question)
                .await
        };
        if !is_allowed {
            return Err(Some(Miss::Access));
        }
        if needs_barrier {
            let passing = Box::pin(self.pass(contents, barrier));
            if !contents
                .retired
                .run_until_cancelled(passing)
                .await
                .ok_or(None)?
            {
                return Err(Some(Miss::Barrier));
            }
        }
        let response = self.respond(feed, contents, selector).await;
        let mut response =
            response.map_err(|miss| (!contents.retired.is_cancelled()).then_some(miss))?;
        if !is_stale {
            return Ok((response, false));
        }
        let seconds = link.since.elapsed().as_secs();
        let warning = format!(
            "299 - \"no apiserver is reachable; this response is from a cache that was last updated {seconds}s ago\""
        );
        let warning = HeaderValue::try_from(warning).expect("the text is ASCII");
        response.headers_mut().append(WARNING, warning);
        Ok((response, true))
    }

    /// Waits while an apiserver is reachable and the feed is likely to be back soon.
    async fn wait_for_feed(&self, feed: &Feed, link: Link) -> Link {
        let wait = if self.is_narrow {
            NARROW_WAIT
        } else {
            RECONNECT_WAIT
        };
        let wait = wait.min(RECONNECT_GRACE.saturating_sub(link.since.elapsed()));
        let mut changes = feed.link.subscribe();
        let shared = &self.cache.shared;
        let may_be_stale =
            self.read.version != Version::Latest && shared.settings.load().stale_for.is_some();
        let is_outage =
            |it: &Link| it.is_unreachable && (may_be_stale || !shared.cluster.is_ready());
        let settled = changes.wait_for(|it| it.phase != Phase::Reconnecting || is_outage(it));
        drop(timeout(wait, settled).await);
        feed.link.borrow().clone()
    }

    fn selector(&self, contents: &Contents) -> Option<Selector> {
        let (codec, namespace) = (&contents.codec, self.read.namespace);
        let selector = Selector::new(
            codec,
            namespace,
            self.info.label_selector(),
            self.info.field_selector(),
        )?;
        let is_valid = match &self.read.operation {
            Operation::Get => codec.is_namespaced != namespace.is_empty(),
            Operation::List(paging) => paging.start.is_empty() || !selector.is_single_key(),
            Operation::Watch(_) => true,
        };
        is_valid.then_some(selector)
    }

    async fn pass(&self, contents: &Contents, barrier: &Barrier) -> bool {
        let passing = async {
            if self.is_narrow {
                barrier.pass_locally(contents, NARROW_WAIT).await == Some(true)
            } else {
                barrier.pass(contents).await
            }
        };
        match self.read.version {
            Version::AtLeast(revision) | Version::Exact(revision) => tokio::select! {
                () = contents.reached(revision) => true,
                // If the revision is still in the future, the apiserver reports that.
                _ = passing => contents.revision() >= revision,
            },
            Version::Any | Version::Latest => passing.await,
        }
    }

    async fn respond(
        &self,
        feed: &Arc<Feed>,
        contents: &Arc<Contents>,
        selector: Selector,
    ) -> Result<Response<Body>, Miss> {
        let (codec, mut is_compressed) = (&contents.codec, false);
        let body = match &self.read.operation {
            Operation::Get => {
                let object = contents.get(&object::key(self.read.namespace, self.info.name()));
                Body::from(codec.whole_object(&*object.ok_or(Miss::NotFound)?))
            }
            Operation::List(paging) => {
                let exact = match self.read.version {
                    Version::Exact(revision) => Some(revision),
                    _ => None,
                };
                let snapshot = contents
                    .snapshot(&selector, &paging.start, exact)
                    .ok_or(Miss::History)?;
                let (selector, gzip) = (Arc::new(selector), self.read.accepts_gzip);
                let body = Box::pin(ListBody::new(
                    contents,
                    snapshot,
                    &selector,
                    paging.limit,
                    gzip,
                ))
                .await;
                is_compressed = body.is_compressed();
                Body::boxed(body)
            }
            Operation::Watch(options) => {
                let selector = Arc::new(selector);
                let body = Box::pin(WatchBody::new(
                    (feed, contents),
                    &selector,
                    *options,
                    self.context,
                ));
                Body::boxed(body.await.ok_or(Miss::History)?)
            }
        };
        let mut response = Response::new(body);
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            codec.encoding.content_type(self.info.is_watch()),
        );
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        headers.insert(ORIGIN_HEADER, HeaderValue::from_static("cache"));
        for warning in &contents.warnings {
            headers.append(WARNING, warning.clone());
        }
        if is_compressed {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        Ok(response)
    }
}
