//! How guards read a cluster: live, or from the watch cache.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::object::{Labelled, text};
use super::operation::Resource;

/// Objects per page of a live list, as kubectl and client-go ask for.
const PAGE: u64 = 500;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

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

    /// Visits every object.
    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled));

    /// The namespaces and names of the objects that changed after `revision`, if still known.
    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>>;
}

/// Percent-encodes a path segment or a query value.
#[must_use]
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// A live list, read page by page.
pub struct Pages {
    /// The path, and a query that ends where the limit goes.
    prefix: String,
    limit: u64,
    /// `None` after the last page.
    token: Option<String>,
    resource_version: String,
}

impl Pages {
    /// Lists the collection at `path`. The selectors may be empty.
    #[must_use]
    pub fn new(path: &str, labels: &str, fields: &str) -> Self {
        let (labels, fields) = (escape(labels), escape(fields));
        Pages {
            prefix: format!("{path}?labelSelector={labels}&fieldSelector={fields}"),
            limit: PAGE,
            token: Some(String::new()),
            resource_version: String::new(),
        }
    }

    /// Starts at a client's continue token, with its page size if it has one.
    #[must_use]
    pub fn starting_at(mut self, token: &str, limit: Option<u64>) -> Self {
        self.token = Some(token.to_owned());
        self.limit = limit.unwrap_or(PAGE);
        self
    }

    /// The resource version of the list; empty before the first page.
    #[must_use]
    pub fn resource_version(&self) -> &str {
        &self.resource_version
    }

    /// The next page; `None` at the end, or if the resource does not exist.
    ///
    /// # Errors
    /// The read failed.
    pub async fn next(&mut self, state: &impl ClusterState) -> Result<Option<Vec<Value>>, String> {
        let Some(token) = self.token.take() else {
            return Ok(None);
        };
        let (prefix, limit, token) = (&self.prefix, self.limit, escape(&token));
        let path = format!("{prefix}&limit={limit}&continue={token}");
        let Some(mut list) = state.read(&path).await? else {
            return Ok(None);
        };
        let token = text(&list, "/metadata/continue");
        self.token = (!token.is_empty()).then(|| token.to_owned());
        text(&list, "/metadata/resourceVersion").clone_into(&mut self.resource_version);
        Ok(Some(match list.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) => items,
            _ => Vec::new(),
        }))
    }

    /// The first object for which `is_wanted` is true.
    pub(super) async fn find(
        mut self,
        state: &impl ClusterState,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<Option<Value>, String> {
        while let Some(page) = self.next(state).await? {
            if let Some(found) = page.into_iter().find(&is_wanted) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}
