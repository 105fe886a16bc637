//! How the rules read a cluster: live, or from the watch cache.

use std::sync::Arc;

use http::StatusCode;
use serde_json::Value;
use sluice_core::json::Busy;
use sluice_core::status::Refusal;
use sluice_kube::{Path, StoredResource};

use super::operation::Resource;
use super::snapshot::Snapshot;

/// Objects per page of a live list, as kubectl and client-go ask for.
const PAGE: u64 = 500;

/// A cluster, read with the gateway's own credential.
pub trait Reader: Sync {
    /// A consistent read; `None` if nothing exists at `path`.
    fn get(&self, path: Path) -> impl Future<Output = Result<Option<Value>, ReadError>> + Send;

    /// The page that starts at `token`. A resource that does not exist has one empty page.
    fn page(
        &self,
        list: &List,
        token: &str,
    ) -> impl Future<Output = Result<Page, ReadError>> + Send;

    /// The resources that may have objects in a namespace, from a search that is shared with other
    /// deletions and the recycle bin. `None` if there is no such search, or it is incomplete.
    fn resources_in(
        &self,
        _namespace: &str,
        _wants_group: &(dyn Fn(&str) -> bool + Sync),
    ) -> impl Future<Output = Option<Vec<StoredResource>>> + Send {
        std::future::ready(None)
    }

    /// The cached objects of a resource; `None` while its feed is cold. Starts the feed.
    fn snapshot(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>>;

    /// The same without [`Snapshot::json`], so that the clients' feed serves in either encoding.
    fn metadata(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        self.snapshot(resource)
    }
}

/// Why guards cannot see what a request would change. The caller is shown the text.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The gateway shed a request of the check. That is no denial: the caller gets its 429 and retries.
    #[error("{}", .0.message)]
    Shed(Box<Refusal>),
    /// The gateway lacks the right.
    #[error(
        "the gateway cannot read {0} (403 Forbidden; if that lasts, grant its user get, list and watch)"
    )]
    Forbidden(Path),
    /// Without the apiserver's message, which the caller may not be allowed to see.
    #[error("the gateway cannot read {0} ({1})")]
    Status(Path, StatusCode),
    /// There was no usable response.
    #[error("the gateway cannot read {0} ({1})")]
    Failed(Path, Arc<sluice_kube::Error>),
    /// A collection delete affects more than this many objects that guards must check.
    #[error("the collection has more than {0} objects to check; narrow it with a selector")]
    TooMany(usize),
    /// The result of an update cannot be taken from its dry run.
    #[error("the response to its dry run is unreadable")]
    DryRun,
    /// The result of an update can be neither computed nor tried.
    #[error(
        "an API that may be aggregated gets no dry run, and the body does not show the result; send the object or a merge patch as JSON"
    )]
    Unpredictable,
}

impl From<Refusal> for ReadError {
    fn from(refusal: Refusal) -> Self {
        ReadError::Shed(Box::new(refusal))
    }
}

impl From<Busy> for ReadError {
    fn from(busy: Busy) -> Self {
        Refusal::from(busy).into()
    }
}

/// One response to a list request.
#[derive(Default)]
pub struct Page {
    pub(crate) items: Vec<Value>,
    pub(crate) resource_version: String,
    /// Empty on the last page.
    pub(crate) continue_token: String,
}

/// A live list, read page by page.
#[derive(Clone)]
pub struct List {
    pub(crate) path: Path,
    pub(crate) labels: String,
    pub(crate) fields: String,
    pub(crate) shard: String,
    pub(crate) limit: u64,
    /// False if the metadata is enough.
    pub(crate) has_contents: bool,
    /// It serves several requests, so it uses the queue and the memory of none.
    pub(crate) is_shared: bool,
    /// `None` after the last page.
    token: Option<String>,
    /// Empty before the first page.
    pub(crate) resource_version: String,
}

impl List {
    /// The namespace and the selectors may be empty.
    pub(crate) fn new(resource: Resource<'_>, namespace: &str, labels: &str, fields: &str) -> Self {
        List {
            path: resource.api().collection(namespace),
            labels: labels.to_owned(),
            fields: fields.to_owned(),
            shard: String::new(),
            limit: PAGE,
            has_contents: true,
            is_shared: false,
            token: Some(String::new()),
            resource_version: String::new(),
        }
    }

    /// Starts at a client's continue token, with its page size if it has one.
    pub(crate) fn starting_at(mut self, token: &str, limit: Option<u64>) -> Self {
        self.token = Some(token.to_owned());
        self.limit = limit.unwrap_or(PAGE);
        self
    }

    pub(super) fn with_contents(self, has_contents: bool) -> Self {
        List {
            has_contents,
            ..self
        }
    }

    /// The objects that also match this label selector, in pages of the usual size.
    pub(super) fn narrowed(&self, selector: &str) -> Self {
        let labels = match (selector, self.labels.trim_ascii()) {
            ("", only) | (only, "") => only.to_owned(),
            (added, own) => format!("{added},{own}"),
        };
        List {
            labels,
            limit: PAGE,
            ..self.clone()
        }
    }

    /// The objects of the next page; `None` after the last.
    pub(crate) async fn next(
        &mut self,
        reader: &impl Reader,
    ) -> Result<Option<Vec<Value>>, ReadError> {
        let Some(token) = self.token.take() else {
            return Ok(None);
        };
        let page = reader.page(self, &token).await?;
        self.token = Some(page.continue_token).filter(|it| !it.is_empty());
        self.resource_version = page.resource_version;
        Ok(Some(page.items))
    }

    /// Whether `is_wanted` is true for any object.
    pub(super) async fn any(
        mut self,
        reader: &impl Reader,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<bool, ReadError> {
        while let Some(page) = self.next(reader).await? {
            if page.iter().any(&is_wanted) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
