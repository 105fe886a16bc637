//! A resource at the apiservers: discovery, paged lists and watches, with the gateway's credential.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::WARNING;
use http::{HeaderValue, StatusCode};
use http_body_util::BodyExt as _;
use serde::Deserialize;
use sluice_core::body::BodyError;
use sluice_proxy::upstream::{Cluster, OwnResponse};

use crate::codec::{Codec, Encoding, Event, List, Malformed};
use crate::settings::qualified;

/// For a watch's response headers.
const WATCH_START_TIMEOUT: Duration = Duration::from_secs(5);

/// The apiserver's own limit for a list.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A page is sized to a small part of what has been read so far, because the allocator keeps its
/// buffers for a while. Large resources still get large pages, each of which the apiserver counts.
const PAGE_SHARE: usize = 32;
const PAGE_BYTES: RangeInclusive<usize> = (512 << 10)..=(16 << 20);
const FIRST_PAGE_ITEMS: usize = 100;
const PAGE_ITEMS_MAX: usize = 5000;

/// Well above a page whose objects are much larger than those before.
const PAGE_BYTES_MAX: usize = 512 << 20;

/// For discovery documents, probes and errors.
const SMALL_BYTES_MAX: usize = 4 << 20;

/// Identifies a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FeedKey {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) resource: String,
    pub(crate) encoding: Encoding,
}

impl FeedKey {
    pub(crate) fn name(&self) -> String {
        qualified(&self.resource, &self.group)
    }

    pub(super) fn api_version(&self) -> String {
        match self.group.as_str() {
            "" => self.version.clone(),
            group => format!("{group}/{}", self.version),
        }
    }

    fn api_path(&self) -> String {
        let root = if self.group.is_empty() { "api" } else { "apis" };
        format!("/{root}/{}", self.api_version())
    }

    /// Events share resource versions when they expire, and their watches send no bookmarks.
    pub(crate) fn is_supported(group: &str, resource: &str) -> bool {
        !matches!((group, resource), ("" | "events.k8s.io", "events"))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    #[error("{0}")]
    Unreachable(String),
    #[error("the resource does not exist")]
    NotFound,
    #[error("the gateway's user may not read it; grant it list and watch on the resource")]
    Forbidden,
    #[error("the resource version has expired")]
    Expired,
    #[error("the apiserver returned {0}")]
    Rejected(i32),
    #[error("{0}")]
    Malformed(#[from] Malformed),
}

impl SourceError {
    fn of_code(code: i32) -> Self {
        match code {
            403 => SourceError::Forbidden,
            404 => SourceError::NotFound,
            410 => SourceError::Expired,
            502..=504 => SourceError::Unreachable(format!("the apiserver returned {code}")),
            code => SourceError::Rejected(code),
        }
    }

    fn unreachable(error: impl ToString) -> Self {
        SourceError::Unreachable(error.to_string())
    }
}

#[derive(Deserialize)]
pub(super) struct Discovered {
    name: String,
    pub(super) kind: String,
    pub(super) namespaced: bool,
}

/// One feed's resource at one apiserver.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) key: &'a FeedKey,
    pub(crate) endpoint: &'a str,
}

impl<'a> Source<'a> {
    async fn open(
        self,
        path: &str,
        encoding: Encoding,
        timeout: Duration,
    ) -> Result<OwnResponse, SourceError> {
        let response = self
            .cluster
            .open_at(self.endpoint, path, encoding.media_type(), timeout);
        let response = response.await.map_err(SourceError::unreachable)?;
        match response.status {
            StatusCode::OK => Ok(response),
            status => Err(SourceError::of_code(status.as_u16().into())),
        }
    }

    /// The body and the `Warning` headers.
    async fn read(
        self,
        path: &str,
        encoding: Encoding,
        timeout: Duration,
        bytes_max: usize,
    ) -> Result<(Bytes, Vec<HeaderValue>), SourceError> {
        let reading = async {
            let mut response = self.open(path, encoding, timeout).await?;
            let warnings = response.headers.get_all(WARNING).iter().cloned().collect();
            match std::mem::take(&mut response.body)
                .collect_up_to(bytes_max)
                .await
            {
                Ok(body) => Ok((body, warnings)),
                Err(BodyError::Cut(_)) => Err(Malformed::new("a response is too large").into()),
                Err(error) => Err(SourceError::unreachable(error)),
            }
        };
        let read = tokio::time::timeout(timeout, reading).await;
        read.map_err(|_| SourceError::unreachable(format!("no response within {timeout:?}")))?
    }

    pub(super) async fn discover(self) -> Result<Discovered, SourceError> {
        #[derive(Deserialize)]
        struct Document {
            resources: Vec<Discovered>,
        }
        let path = self.key.api_path();
        let (body, _) = self
            .read(&path, Encoding::Json, PAGE_TIMEOUT, SMALL_BYTES_MAX)
            .await?;
        let document: Document = serde_json::from_slice(&body).map_err(Malformed::new)?;
        let mut resources = document.resources.into_iter();
        resources
            .find(|it| it.name == self.key.resource)
            .ok_or(SourceError::NotFound)
    }

    /// The store's current revision, from a consistent list of one absent key.
    pub(crate) async fn current_revision(
        self,
        is_namespaced: bool,
        timeout: Duration,
    ) -> Result<u64, SourceError> {
        // Without a namespace the apiserver would scan the resource.
        let scope = if is_namespaced {
            "/namespaces/default"
        } else {
            ""
        };
        let (api, resource) = (self.key.api_path(), &self.key.resource);
        let path =
            format!("{api}{scope}/{resource}?fieldSelector=metadata.name%3Dsluice-cache-probe");
        let (body, _) = self
            .read(&path, self.key.encoding, timeout, SMALL_BYTES_MAX)
            .await?;
        Ok(self.key.encoding.decode_list(body)?.revision)
    }

    /// A list of all objects, now or at an `exact` revision.
    pub(super) fn pages(self, exact: Option<u64>) -> Pages<'a> {
        let version = exact.map(|it| format!("&resourceVersionMatch=Exact&resourceVersion={it}"));
        Pages {
            source: self,
            query: Some(version.unwrap_or_default()),
            limit: FIRST_PAGE_ITEMS,
            bytes_read: 0,
            warnings: Vec::new(),
        }
    }

    pub(crate) async fn watch(
        self,
        codec: &Arc<Codec>,
        after: u64,
        seconds: u64,
    ) -> Result<Events, SourceError> {
        let (api, resource) = (self.key.api_path(), &self.key.resource);
        let path = format!(
            "{api}/{resource}?watch=true&allowWatchBookmarks=true&resourceVersion={after}&timeoutSeconds={seconds}"
        );
        Ok(Events {
            response: self
                .open(&path, codec.encoding, WATCH_START_TIMEOUT)
                .await?,
            codec: Arc::clone(codec),
            buffer: BytesMut::new(),
        })
    }
}

pub(super) struct Pages<'a> {
    source: Source<'a>,
    /// The next page's parameters; `None` after the last page.
    query: Option<String>,
    limit: usize,
    bytes_read: usize,
    pub(super) warnings: Vec<HeaderValue>,
}

impl Pages<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<List>, SourceError> {
        let Some(query) = self.query.take() else {
            return Ok(None);
        };
        let FeedKey {
            resource, encoding, ..
        } = self.source.key;
        let path = format!(
            "{}/{resource}?limit={}{query}",
            self.source.key.api_path(),
            self.limit
        );
        let (body, warnings) = self
            .source
            .read(&path, *encoding, PAGE_TIMEOUT, PAGE_BYTES_MAX)
            .await?;
        let (bytes, encoding) = (body.len(), *encoding);
        let list = blocking(move || encoding.decode_list(body)).await?;
        self.warnings = warnings;
        self.bytes_read += bytes;
        let page_bytes =
            (self.bytes_read / PAGE_SHARE).clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end());
        self.limit = (page_bytes * list.items.len() / bytes.max(1)).clamp(10, PAGE_ITEMS_MAX);
        self.query =
            (!list.continue_token.is_empty()).then(|| format!("&continue={}", list.continue_token));
        Ok(Some(list))
    }
}

/// Runs decoding that takes milliseconds off the runtime's threads.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Malformed> + Send + 'static,
) -> Result<T, Malformed> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(Malformed::new)?
}

/// An open upstream watch.
pub(crate) struct Events {
    response: OwnResponse,
    codec: Arc<Codec>,
    buffer: BytesMut,
}

impl Events {
    /// The next event, never [`Event::Error`]; `None` at the end. Safe to cancel.
    pub(crate) async fn next(&mut self) -> Result<Option<Event>, SourceError> {
        loop {
            match self.codec.decode_event(&mut self.buffer)? {
                Some(Event::Error(code, _)) => return Err(SourceError::of_code(code)),
                Some(event) => return Ok(Some(event)),
                None => {}
            }
            let Some(frame) = self.response.body.frame().await else {
                return Ok(None);
            };
            if let Some(data) = frame.map_err(SourceError::unreachable)?.data_ref() {
                self.buffer.extend_from_slice(data);
            }
        }
    }
}
