//! Asks for the bookmark that ends the initial events of a plain watch, which beats waiting for a
//! pause.
//!
//! An apiserver with streaming lists sends it to every watch from no version that allows bookmarks.
//! But it fails such a watch if its etcd is too old, so a streaming list of one name has to succeed
//! first. That probe carries the caller's identity, because the gateway may have no right to watch.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::header::{ACCEPT, ACCEPT_ENCODING};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sluice_core::request::RequestInfo;
use sluice_core::runtime::clock;
use sluice_kube::{InitialEvents, ListEnd};

use super::{AUDIT_ID, Outgoing, published_headers};
use crate::upstream::{Cluster, Endpoint, Finding, LoadClass, SendBody, View};

/// A probe takes milliseconds, and a watch of Events waits for it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Go drops a query of over 10,000 parameters with its selectors, so one more must not cross that.
const URI_BYTES_MAX: usize = 8192;

const PROBE_QUERY: &str = "watch=true&sendInitialEvents=true&allowWatchBookmarks=true\
    &resourceVersion=0&resourceVersionMatch=NotOlderThan";

/// A plain watch that can get the final bookmark without its client noticing.
pub(super) struct FinalBookmark {
    resource: String,
    /// The watch's path with bookmarks allowed; `None` if the client allows them itself.
    asking_path: Option<PathAndQuery>,
    probe_path: PathAndQuery,
    /// Set while the endpoint of the current attempt is expected to send the bookmark.
    pub(super) promise: Option<Arc<Finding>>,
}

impl FinalBookmark {
    pub(super) fn of(info: &RequestInfo, headers: &HeaderMap) -> Option<Box<Self>> {
        let end = ListEnd::of(info);
        let (path, query) = info.uri().as_str().split_once('?')?;
        // The deprecated paths get no such bookmark.
        if !matches!(end, ListEnd::Pause | ListEnd::PauseAfterData)
            || info.path().contains("/watch/")
            || info.uri().as_str().len() > URI_BYTES_MAX
            || !headers.get_all(ACCEPT).iter().all(can_hide_bookmarks)
        {
            return None;
        }
        // The caller's rights may depend on its selector, as a node's do.
        let mut fields = vec![info.field_selector(), "metadata.name=sluice-probe"];
        if end == ListEnd::PauseAfterData && info.namespace().is_empty() {
            // Only a whole key saves the apiserver from reading all Events.
            fields.push("metadata.namespace=default");
        }
        let fields = fields.join(",");
        let fields = utf8_percent_encode(fields.trim_start_matches(','), NON_ALPHANUMERIC);
        let probe_path = format!("{path}?{PROBE_QUERY}&fieldSelector={fields}");
        // The first value of a parameter wins.
        let asking_path = format!("{path}?allowWatchBookmarks=true&{query}");
        Some(Box::new(FinalBookmark {
            resource: format!("{}.{}", info.resource(), info.group()),
            asking_path: (!info.allow_watch_bookmarks()).then_some(asking_path.parse().ok()?),
            probe_path: probe_path.parse().ok()?,
            promise: None,
        }))
    }

    /// The path of the current attempt, if it asks for bookmarks that the client must not get.
    pub(super) fn asking_path(&self) -> Option<&PathAndQuery> {
        self.promise.as_ref().and(self.asking_path.as_ref())
    }
}

/// Only JSON and protobuf are split into events. A table has its columns in the first event alone,
/// which may be the bookmark.
fn can_hide_bookmarks(accept: &HeaderValue) -> bool {
    let accept = String::from_utf8_lossy(accept.as_bytes()).to_ascii_lowercase();
    !["table", "cbor", "yaml"]
        .iter()
        .any(|it| accept.contains(it))
}

impl Outgoing {
    /// Decides whether the attempt at `endpoint` expects the bookmark. Only a watch of Events waits
    /// for the probe, because without a bookmark it may count as a list for seconds.
    pub(super) async fn expect_bookmark(
        &mut self,
        cluster: &Cluster,
        view: &Arc<View>,
        endpoint: &Arc<Endpoint>,
    ) {
        let lists = &endpoint.streaming_lists;
        let is_slow = |bookmark: &FinalBookmark| {
            let finding = lists.get(&bookmark.resource, clock::now());
            finding.is_some_and(|it| it.is_slow.load(Ordering::Relaxed))
        };
        if self.list_end == Some(ListEnd::PauseAfterData)
            && !self.bookmark.as_deref().is_some_and(is_slow)
            && let Some(probe) = self.probe(cluster, view, endpoint)
        {
            probe.await;
        }
        if let Some(bookmark) = &mut self.bookmark {
            let finding = lists.get(&bookmark.resource, clock::now());
            bookmark.promise = finding.filter(|it| it.succeeds());
        }
    }

    /// Finds out whether a streaming list succeeds at `endpoint`; `None` if that is known.
    pub(super) fn probe(
        &self,
        cluster: &Cluster,
        view: &Arc<View>,
        endpoint: &Arc<Endpoint>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let bookmark = self.bookmark.as_ref().filter(|it| it.promise.is_none())?;
        let lists = &endpoint.streaming_lists;
        let finding = lists.get_or_add(&bookmark.resource, clock::now());
        if finding.probed.initialized() {
            return None;
        }
        let mode = self.mode;
        let pool_kind = self.pool_kind;
        let mut headers =
            published_headers::for_endpoint(&self.headers, cluster, view, endpoint, mode);
        headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
        headers.remove(ACCEPT_ENCODING);
        headers.remove(AUDIT_ID);
        let path = bookmark.probe_path.clone();
        let address = &endpoint.address;
        let request = address.request(Method::GET, path, headers, SendBody::Empty);
        let view = Arc::clone(view);
        let endpoint = Arc::clone(endpoint);
        let probe = async move {
            let leasing = view.lease(mode, &endpoint, LoadClass::Long, pool_kind);
            let lease = leasing.await.ok()?;
            let mut response = lease.send(request).await.ok()?;
            if response.status() != StatusCode::OK {
                // Any other error may be this caller's alone, so the next one tries again.
                return (response.status() == StatusCode::UNPROCESSABLE_ENTITY).then_some(false);
            }
            let mut initial = InitialEvents::new(ListEnd::ExpectedBookmark, response.headers());
            while !initial.progress().has_ended()
                && let Some(Ok(frame)) = response.frame().await
            {
                initial.push(frame.data_ref().map_or(&[], |data| data));
            }
            // A response that broke off shows nothing.
            let has_ended = initial.progress().has_ended();
            has_ended.then(|| initial.has_seen_bookmark())
        };
        Some(async move {
            let probing = finding
                .probed
                .get_or_try_init(|| async { probe.await.ok_or(()) });
            if tokio::time::timeout(PROBE_TIMEOUT, probing).await.is_err() {
                finding.is_slow.store(true, Ordering::Relaxed);
            }
        })
    }
}
