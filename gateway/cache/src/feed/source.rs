//! A resource at the apiservers: discovery, paged lists and watches, with the gateway's credential.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, WARNING};
use serde::Deserialize;
use sluice_kube::{
    ApiResource, Client, Collection, Error, Limits, Path, Request, Resource, ResponseFuture,
    SendOptions, Transport, Watch, is_built_in_group,
};
use sluice_objects::raw;
use sluice_objects::resource::{group_version, qualified};

use crate::cache::PagePermit;
use crate::codec::{Codec, Encoding, Event, List, Malformed};
use crate::object::Object;
use crate::upstream::Upstream;

/// The time for a watch's response headers, and the limit of client-go for one event.
const WATCH: Limits = Limits {
    timeout: Duration::from_secs(5),
    bytes: 16 << 20,
};

/// The apiserver's own limit for a list.
pub(super) const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Pages are large, because a feed is needed most when each request waits at a busy apiserver.
const PAGE_BYTES: usize = 8 << 20;
const FIRST_PAGE_ITEMS: usize = 100;
const PAGE_ITEMS_MAX: usize = 2000;

/// Objects further on can be far larger, and an apiserver reads all of a page that is then refused.
const PAGE_GROWTH_MAX: usize = 4;

/// For discovery documents, probes and single objects.
const SMALL_BYTES_MAX: usize = 4 << 20;
const SMALL_READ: Limits = Limits {
    timeout: PAGE_TIMEOUT,
    bytes: SMALL_BYTES_MAX,
};

const DEFINITIONS: Resource<'static> =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");

/// Identifies a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FeedKey {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) resource: String,
    pub(crate) encoding: Encoding,
}

impl FeedKey {
    /// In the encoding that Kubernetes' own clients use.
    pub(crate) fn usual(group: &str, version: &str, resource: &str) -> Self {
        FeedKey {
            group: group.to_owned(),
            version: version.to_owned(),
            resource: resource.to_owned(),
            encoding: if is_built_in_group(group) {
                Encoding::Protobuf
            } else {
                Encoding::Json
            },
        }
    }

    pub(crate) fn name(&self) -> String {
        qualified(&self.resource, &self.group)
    }

    pub(crate) fn is_core(&self, resource: &str) -> bool {
        self.group.is_empty() && self.resource == resource
    }

    pub(crate) fn api_version(&self) -> String {
        group_version(&self.group, &self.version)
    }

    pub(crate) fn collection(&self, namespace: &str) -> Collection {
        let resource = Resource::new(&self.group, &self.version, &self.resource);
        Collection::new(resource.collection(namespace), self.encoding)
    }

    /// One key that has no object.
    pub(crate) fn absent(&self, is_namespaced: bool) -> Collection {
        // Without a namespace the apiserver would scan the resource.
        let namespace = if is_namespaced { "default" } else { "" };
        self.collection(namespace)
            .fields("metadata.name=sluice-cache-probe")
    }

    /// Events share resource versions when they expire, and their watches send no bookmarks.
    /// ComponentStatuses are computed for each read.
    pub(crate) fn is_supported(group: &str, resource: &str) -> bool {
        !matches!(
            (group, resource),
            ("" | "events.k8s.io", "events") | ("", "componentstatuses")
        )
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
    /// A 403 or 404 that says nothing about the cluster.
    #[error("the apiserver is not ready to serve it")]
    NotReady,
    #[error("the resource version has expired")]
    Expired,
    #[error("the apiserver returned {0}")]
    Rejected(u16),
    #[error("{0}")]
    Malformed(#[from] Malformed),
}

impl From<Error> for SourceError {
    fn from(error: Error) -> Self {
        match error {
            Error::Status { code, .. } => match code.as_u16() {
                403 => SourceError::Forbidden,
                // 406 is for a custom resource in protobuf.
                404 | 406 => SourceError::NotFound,
                410 => SourceError::Expired,
                code @ 502..=504 => {
                    SourceError::Unreachable(format!("the apiserver returned {code}"))
                }
                code => SourceError::Rejected(code),
            },
            Error::Timeout(_) | Error::Unreachable(_) => {
                SourceError::Unreachable(error.to_string())
            }
            error => Malformed::new(error).into(),
        }
    }
}

/// The metadata of a CustomResourceDefinition.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Definition {
    uid: String,
    generation: Option<u64>,
    resource_version: String,
}

impl Definition {
    pub(crate) fn has_spec_of(&self, other: &Definition) -> bool {
        self.uid == other.uid && self.generation == other.generation
    }

    pub(crate) fn revision(&self) -> Option<u64> {
        self.resource_version.parse().ok()
    }
}

/// One feed's resource at one apiserver.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) cluster: &'a dyn Upstream,
    pub(crate) key: &'a FeedKey,
    pub(crate) endpoint: &'a str,
}

impl<'a> Source<'a> {
    pub(super) async fn discover(self) -> Result<ApiResource, SourceError> {
        let transport = self.cluster.at(self.endpoint);
        let resources =
            Client::new(&*transport, SMALL_READ).resources(&self.key.group, &self.key.version);
        let mut resources = resources.await?.into_iter();
        resources
            .find(|it| it.name == self.key.resource)
            .ok_or(SourceError::NotFound)
    }

    /// The apiserver's `/version`. `None` if it is not readable.
    pub(super) async fn version(self) -> Result<Option<Bytes>, SourceError> {
        let transport = self.cluster.at(self.endpoint);
        let client = Client::new(&*transport, Limits::SMALL);
        let response = client.send(Request::get(Path::fixed("/version"))).await?;
        match response.success().map_err(SourceError::from) {
            Ok(response) => Ok(Some(response.body)),
            Err(SourceError::Forbidden | SourceError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether an apiserver of this [`Source::version`] compresses streaming lists. That is the default
    /// from 1.37 on, and an empty one shows whether a feature gate has turned it off.
    pub(super) async fn compresses(self, version: Option<&Bytes>) -> bool {
        #[derive(Deserialize)]
        struct Version {
            minor: String,
        }
        let version = version.and_then(|json| raw::typed::<Version>(json).ok());
        let minor = version.and_then(|version| version.minor.trim_end_matches('+').parse().ok());
        if minor < Some(37_u32) {
            return false;
        }
        let resource = Resource::new(&self.key.group, &self.key.version, &self.key.resource);
        let request = Request::get(resource.collection(""))
            .param("watch", true)
            .param("allowWatchBookmarks", true)
            .param("resourceVersion", 0)
            .param("fieldSelector", "metadata.name=sluice-cache-probe")
            .header(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        let transport = self.cluster.at(self.endpoint);
        match Client::new(&*transport, WATCH).headers(request).await {
            Ok(parts) if parts.status.is_success() => parts.headers.contains_key(CONTENT_ENCODING),
            _ => true,
        }
    }

    /// The resource's current definition, if it has one. A list, since the cache has no right to `get`.
    pub(crate) async fn definition(self) -> Result<Option<Definition>, SourceError> {
        #[derive(Deserialize)]
        struct Item {
            metadata: Definition,
        }
        let named = Collection::new(DEFINITIONS.collection(""), Encoding::Json)
            .metadata()
            .fields(&format!("metadata.name={}", self.key.name()));
        let transport = self.cluster.at(self.endpoint);
        let page = Client::new(&*transport, Limits::SMALL).list(&named).await?;
        let item = page.list.items.first().map(|item| raw::typed::<Item>(item));
        Ok(item
            .transpose()
            .map_err(Malformed::new)?
            .map(|item| item.metadata))
    }

    /// The store's current revision, from a consistent list of one absent key.
    pub(crate) async fn current_revision(
        self,
        is_namespaced: bool,
        timeout: Duration,
    ) -> Result<u64, SourceError> {
        let absent = self.key.absent(is_namespaced);
        let transport = self.cluster.at(self.endpoint);
        let bytes = SMALL_BYTES_MAX;
        let client = Client::new(&*transport, Limits { timeout, bytes });
        Ok(List::try_from(client.list(&absent).await?.list)?.revision)
    }

    /// An object as it was at a revision. Apiservers answer this from etcd, never from their own
    /// cache.
    pub(crate) async fn stored(
        self,
        codec: &Codec,
        object: &Object,
        revision: u64,
    ) -> Result<Option<Arc<Object>>, SourceError> {
        let name = object
            .name()
            .replace('\\', "\\\\")
            .replace(',', "\\,")
            .replace('=', "\\=");
        let one = self
            .key
            .collection(object.namespace())
            .fields(&format!("metadata.name={name}"));
        let transport = self.cluster.at(self.endpoint);
        let mut pages = sluice_kube::Pages::new(one).at_version(revision);
        let page = Box::pin(pages.next(Client::new(&*transport, SMALL_READ), 1)).await?;
        let item = page.and_then(|mut it| it.list.items.pop());
        Ok(item.map(|item| codec.decode_item(&item)).transpose()?)
    }

    /// A list of all objects, now or at an `exact` revision.
    pub(super) fn pages(self, exact: Option<u64>) -> Pages<'a> {
        let pages = sluice_kube::Pages::new(self.key.collection(""));
        Pages {
            source: self,
            pages: match exact {
                Some(revision) => pages.at_version(revision),
                None => pages,
            },
            limit: FIRST_PAGE_ITEMS,
            remaining: 0,
            warnings: Vec::new(),
        }
    }

    pub(crate) async fn watch(
        self,
        codec: &Arc<Codec>,
        after: u64,
        seconds: u64,
    ) -> Result<Events, SourceError> {
        let all = self.key.collection("");
        let after = after.to_string();
        let transport = self.cluster.at(self.endpoint);
        let watch = Client::new(&*transport, WATCH).watch(&all, &after, seconds);
        Ok(Events {
            watch: Box::pin(watch).await?,
            codec: Arc::clone(codec),
        })
    }
}

pub(super) struct Pages<'a> {
    source: Source<'a>,
    pages: sluice_kube::Pages,
    limit: usize,
    /// The items after the last page that was read.
    pub(super) remaining: u64,
    pub(super) warnings: Vec<HeaderValue>,
}

impl Pages<'_> {
    /// The next page. One that exceeds `permit` is requested again with fewer items.
    pub(super) async fn next(
        &mut self,
        permit: &PagePermit<'_>,
    ) -> Result<Option<List>, SourceError> {
        let limits = Limits {
            timeout: PAGE_TIMEOUT,
            bytes: permit.bytes,
        };
        let transport = self.source.cluster.at(self.source.endpoint);
        let transport = PageTransport {
            inner: &*transport,
            permit,
        };
        let client = Client::new(&transport, limits);
        let next = self.pages.next_fitting(|_| client, &mut self.limit);
        let Some(page) = Box::pin(next).await? else {
            return Ok(None);
        };
        self.warnings = page.headers.get_all(WARNING).iter().cloned().collect();
        self.remaining = page.list.remaining;
        let count = page.list.items.len();
        let fitting = |bytes: usize| bytes * count / page.bytes.max(1);
        // The next page aims at `PAGE_BYTES` and at least ten items. It leaves half of the permit
        // free, because its objects may be larger than this page's.
        let items = fitting(PAGE_BYTES).max(10).min(fitting(permit.bytes / 2));
        self.limit = items.clamp(1, PAGE_ITEMS_MAX.min(self.limit * PAGE_GROWTH_MAX));
        Ok(Some(page.list.try_into()?))
    }
}

/// Leaves a response's body unread until there is memory for it.
struct PageTransport<'a, 'p> {
    inner: &'a dyn Transport,
    permit: &'a PagePermit<'p>,
}

impl Transport for PageTransport<'_, '_> {
    fn request(&self, request: http::Request<Bytes>, options: SendOptions) -> ResponseFuture<'_> {
        Box::pin(async move {
            let response = self.inner.request(request, options).await?;
            self.permit.acquire().await;
            Ok(response)
        })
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
    watch: Watch,
    codec: Arc<Codec>,
}

impl Events {
    pub(super) async fn next_raw(&mut self) -> Result<Option<sluice_kube::Event>, SourceError> {
        Ok(self.watch.next().await?)
    }

    /// The next event; `None` at the end. Safe to cancel.
    pub(crate) async fn next(&mut self) -> Result<Option<Event>, SourceError> {
        let event = self.next_raw().await?;
        Ok(event.map(|it| self.codec.decode_event(&it)).transpose()?)
    }
}
