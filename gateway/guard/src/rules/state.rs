//! The rules on a cluster that a program supplies itself, as the benchmark and the tests do. They
//! then need no runtime.

use serde_json::Value;
use sluice_kube::{Path, Request};
use sluice_objects::json_path;

use super::object::{Labelled, items, text};
use super::operation::Resource;
use super::reader::{List, Page, ReadError, Reader};

/// A cluster, read with the gateway's own credential.
pub trait ClusterState: Sync {
    /// A consistent read of `path`; `None` if it does not exist. The error is shown to the caller.
    fn read(&self, path: &str) -> impl Future<Output = Result<Option<Value>, String>> + Send;

    /// The cached objects of a resource; `None` while its feed is cold. Starts the feed.
    fn cached(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>>;
}

/// The cached objects of one resource at one revision.
pub trait Snapshot: Send + Sync {
    /// Changes whenever an object does.
    fn revision(&self) -> u64;

    /// One object as JSON.
    fn json(&self, namespace: &str, name: &str) -> Option<&[u8]>;

    /// Whether an object has a `deletionTimestamp`; `None` unless it exists with this UID.
    #[doc(hidden)]
    fn is_terminating(&self, namespace: &str, name: &str, uid: &str) -> Option<bool> {
        let json = self.json(namespace, name)?;
        let text = |path| json_path::text(json, &json_path::path(path));
        (text("metadata.uid") == uid).then(|| !text("metadata.deletionTimestamp").is_empty())
    }

    /// Visits every object.
    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled));

    /// The namespaces and names of the objects that changed after `revision`, if still known.
    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>>;
}

impl<T: ClusterState> Reader for T {
    async fn get(&self, path: Path) -> Result<Option<Value>, ReadError> {
        let read = self.read(&path.to_string()).await;
        read.map_err(ReadError::External)
    }

    async fn page(&self, list: &List, token: &str) -> Result<Page, ReadError> {
        let request = Request::get(list.path.clone())
            .param("labelSelector", &list.labels)
            .param("fieldSelector", &list.fields)
            .param("limit", list.limit)
            .param("continue", token)
            .into_http()
            .map_err(|it| ReadError::Failed(list.path.clone(), it.into()))?;
        let read = self.read(&request.uri().to_string()).await;
        let page = read.map_err(ReadError::External)?.unwrap_or_default();
        Ok(Page {
            items: items(&page, "/items").to_vec(),
            resource_version: text(&page, "/metadata/resourceVersion").to_owned(),
            continue_token: text(&page, "/metadata/continue").to_owned(),
        })
    }

    fn snapshot(&self, resource: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        self.cached(resource)
    }
}
