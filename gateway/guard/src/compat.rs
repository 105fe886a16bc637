//! Items of earlier releases that Sluice itself no longer uses.
#![expect(deprecated, reason = "these items use each other")]

use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::rules::{ClusterState, Guards, Ledger, Operation, Override, text};

const PAGE: u64 = 500;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Percent-encodes a path segment or a query value.
#[deprecated(note = "use the paths of `sluice_kube`")]
#[must_use]
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// A live list, read page by page.
#[deprecated(note = "use `sluice_kube::Pages`")]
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
        let labels = escape(labels);
        let fields = escape(fields);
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
        let prefix = &self.prefix;
        let limit = self.limit;
        let token = escape(&token);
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
}

impl Guards {
    /// Whether this is the cleanup of a namespace whose deletion was allowed, and no limit counts it.
    #[deprecated(note = "`decide_delete` allows such a cleanup")]
    pub async fn is_namespace_cleanup(
        &self,
        op: &Operation<'_>,
        state: &impl ClusterState,
        now: Duration,
    ) -> bool {
        self.is_cleanup(op, state, now).await.unwrap_or(false)
    }
}

impl Ledger {
    /// Reads what [`Ledger::save`] returned.
    ///
    /// # Errors
    /// The data is damaged, or from a later release.
    #[deprecated(note = "use `Store::open`")]
    pub fn restore(bytes: &[u8]) -> Result<Self, String> {
        Ledger::load(bytes).map_err(|it| it.to_string())
    }

    /// Adds an override.
    ///
    /// # Errors
    /// There are too many.
    #[deprecated(note = "use `admin::grant`")]
    pub fn grant(&self, grant: Override, now: Duration) -> Result<(), String> {
        self.add_override(grant, now).map_err(|it| it.to_string())
    }
}
