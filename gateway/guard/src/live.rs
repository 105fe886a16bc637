//! The cluster as guards read it: live with the gateway's own credential, or from the watch cache.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use parking_lot::Mutex;
use serde_json::Value;
use sluice_cache::{Cache, Object, View};
use sluice_core::body::Body;
use sluice_core::json::Share;
use sluice_core::status::Refusal;
use sluice_kube::{
    ApiService, Client, Collection, Encoding, Error, Inventory, Limits, Malformed, Pages, Path,
    ResponseFuture, Search, SendOptions, StoredResource, Transport, send_with_retries,
};
use sluice_proxy::upstream::Cluster;

use crate::rules::{Labelled, List, Page, ReadError, Reader, Resource, Snapshot};

/// Not counting the wait in a [`ReadQueue`].
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// A page of 500 large objects fits.
const READ_BYTES_MAX: usize = 128 << 20;

/// Where the live reads for one client request wait until an apiserver has capacity.
pub trait ReadQueue: Sync {
    /// The longest that a read waits.
    fn max_wait(&self) -> Duration;

    /// Runs `read`, which is a GET of `uri` with `headers`, or sheds it.
    fn run<'a>(
        &'a self,
        uri: Uri,
        headers: HeaderMap,
        read: ResponseFuture<'a>,
    ) -> BoxFuture<'a, Result<Result<Response<Body>, Error>, Refusal>>;
}

#[derive(Clone, Copy)]
pub(crate) struct LiveReader<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) cache: &'a Cache,
    pub(crate) queue: Option<&'a dyn ReadQueue>,
    /// Pays for all that this reader decodes.
    pub(crate) share: &'a Share,
}

impl LiveReader<'_> {
    /// A consistent read, not yet decoded; `None` if nothing exists at `path`.
    pub(crate) async fn fetch(
        &self,
        path: Path,
        accept: &'static str,
    ) -> Result<Option<Bytes>, ReadError> {
        let read = Read::new(*self);
        let request = sluice_kube::Request::get(path.clone()).accept(accept);
        let result = read.client().send(request).await;
        read.finish(path, result.and_then(|it| Ok(it.success()?.body)))
    }

    /// Whether the apiservers serve the resource themselves. Some aggregated servers store a dry run.
    /// False if that cannot be read.
    pub(crate) async fn honours_dry_runs(&self, resource: Resource<'_>) -> Result<bool, Refusal> {
        if !sluice_kube::is_custom_group(resource.group) {
            return Ok(true);
        }
        let name = format!("{}.{}", resource.version, resource.group);
        let path = ApiService::RESOURCE.object("", &name);
        match self.fetch(path, Encoding::Json.media_type()).await {
            Ok(Some(bytes)) => Ok(ApiService::decode(&bytes).is_ok_and(|api| !api.is_aggregated())),
            // A new CRD is served before it has an APIService.
            Ok(None) => Ok(true),
            Err(ReadError::Shed(refusal)) => Err(*refusal),
            Err(_) => Ok(false),
        }
    }

    pub(crate) async fn decode(&self, path: Path, bytes: &[u8]) -> Result<Value, ReadError> {
        let value = self.share.read(bytes).await?;
        value.map_err(|it| ReadError::Failed(path, Arc::new(Malformed::from(it).into())))
    }
}

/// The cached metadata of a resource. Starts a feed, which holds whole objects, so Secrets have none.
pub(crate) fn view(cache: &Cache, resource: Resource<'_>) -> Option<View> {
    if resource.is("", "secrets") {
        None
    } else {
        cache.metadata_view(resource.group, resource.version, resource.plural)
    }
}

/// The resources that may have objects in a namespace; `None` if an API could not be read.
pub(crate) async fn search(
    inventory: &Inventory,
    transport: &dyn Transport,
    namespace: &str,
    wants_group: &(dyn Fn(&str) -> bool + Sync),
) -> Option<Vec<StoredResource>> {
    let search = Search {
        namespace,
        since: sluice_core::runtime::clock::now(),
        limit: READ_TIMEOUT,
        wants_group,
        wants_resource: &|_, _| true,
    };
    let found = Box::pin(inventory.search(transport, search)).await;
    found.unread.is_empty().then_some(found.resources)
}

impl Reader for LiveReader<'_> {
    async fn get(&self, path: Path) -> Result<Option<Value>, ReadError> {
        match self
            .fetch(path.clone(), Encoding::Json.media_type())
            .await?
        {
            Some(bytes) => self.decode(path, &bytes).await.map(Some),
            None => Ok(None),
        }
    }

    async fn page(&self, list: &List, token: &str) -> Result<Page, ReadError> {
        let mut collection = Collection::new(list.path.clone(), Encoding::Json)
            .labels(&list.labels)
            .fields(&list.fields)
            .shard(&list.shard);
        if !list.has_contents {
            collection = collection.metadata();
        }
        let mut pages = Pages::new(collection).starting_at(token);
        let queue = self.queue.filter(|_| !list.is_shared);
        let read = Read::new(LiveReader { queue, ..*self });
        let limit = list.limit.try_into().unwrap_or(usize::MAX);
        let result = pages.next(read.client(), limit).await;
        let Some(Some(page)) = read.finish(list.path.clone(), result)? else {
            return Ok(Page::default());
        };
        // Item by item, because a budget is made for one object.
        let mut items = Vec::new();
        for item in &page.list.items {
            // A whole page would need the turn for large values, which a waiting request may hold.
            let own = list.is_shared.then(Share::default);
            let share = own.as_ref().unwrap_or(self.share);
            let reader = LiveReader { share, ..*self };
            items.push(reader.decode(list.path.clone(), item).await?);
        }
        Ok(Page {
            items,
            resource_version: page.list.resource_version,
            continue_token: page.list.continue_token,
        })
    }

    async fn resources_in(
        &self,
        namespace: &str,
        wants_group: &(dyn Fn(&str) -> bool + Sync),
    ) -> Option<Vec<StoredResource>> {
        search(
            self.cluster.inventory(),
            self.cluster,
            namespace,
            wants_group,
        )
        .await
    }

    fn snapshot(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        let view = self
            .cache
            .view(resource.group, resource.version, resource.plural)?;
        Some(Box::new(CachedResource(view)))
    }

    fn metadata(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        Some(Box::new(CachedResource(view(self.cache, resource)?)))
    }
}

/// The transport of one read.
struct Read<'a> {
    reader: LiveReader<'a>,
    /// Set if the queue shed it.
    shed: Mutex<Option<Refusal>>,
}

impl<'a> Read<'a> {
    fn new(reader: LiveReader<'a>) -> Self {
        let shed = Mutex::default();
        Read { reader, shed }
    }

    fn client(&self) -> Client<'_> {
        let wait = self.reader.queue.map(|it| it.max_wait());
        let limits = Limits {
            timeout: READ_TIMEOUT + wait.unwrap_or_default(),
            bytes: READ_BYTES_MAX,
        };
        Client::new(self, limits)
    }

    async fn send(
        &self,
        request: Request<Bytes>,
        options: SendOptions,
    ) -> Result<Response<Body>, Error> {
        let cluster = self.reader.cluster;
        let uri = request.uri().clone();
        let headers = request.headers().clone();
        let read = async move { Transport::request(cluster, request, options).await };
        let Some(queue) = self.reader.queue else {
            return read.await;
        };
        let result = queue.run(uri, headers, Box::pin(read)).await;
        result.map_err(|refusal| {
            let error = Error::Unreachable(refusal.message.clone());
            *self.shed.lock() = Some(refusal);
            error
        })?
    }

    fn finish<T>(&self, path: Path, result: Result<T, Error>) -> Result<Option<T>, ReadError> {
        if let Some(refusal) = self.shed.lock().take() {
            return Err(ReadError::Shed(Box::new(refusal)));
        }
        result.map(Some).or_else(|error| match error.status() {
            // A resource that cannot be read stores nothing to protect.
            Some(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) => Ok(None),
            Some(StatusCode::FORBIDDEN) => Err(ReadError::Forbidden(path)),
            Some(status) => Err(ReadError::Status(path, status)),
            None => Err(ReadError::Failed(path, Arc::new(error))),
        })
    }
}

impl Transport for Read<'_> {
    fn request(&self, request: Request<Bytes>, options: SendOptions) -> ResponseFuture<'_> {
        let send = move || self.send(request.clone(), options);
        Box::pin(send_with_retries(send))
    }
}

/// An object in the watch cache.
pub(crate) struct Cached<'a>(pub(crate) &'a Object);

impl Labelled for Cached<'_> {
    fn namespace(&self) -> &str {
        self.0.namespace()
    }

    fn name(&self) -> &str {
        self.0.name()
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.0.label(key)
    }
}

struct CachedResource(View);

impl Snapshot for CachedResource {
    fn revision(&self) -> u64 {
        self.0.revision()
    }

    fn json(&self, namespace: &str, name: &str) -> Option<Cow<'_, [u8]>> {
        self.0.get(namespace, name).map(Object::json)
    }

    fn is_terminating(&self, namespace: &str, name: &str, uid: &str) -> Option<bool> {
        self.0.is_terminating(namespace, name, uid)
    }

    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled)) {
        for object in self.0.objects(None) {
            visit(&Cached(object));
        }
    }

    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>> {
        let changes = self.0.changes_since(revision)?.into_iter();
        let objects = changes.filter_map(|it| it.new.or(it.old));
        Some(
            objects
                .map(|it| (it.namespace().to_owned(), it.name().to_owned()))
                .collect(),
        )
    }
}
