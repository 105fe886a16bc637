//! The lines of `GET /admin/v1/tap`. Their comments appear in the OpenAPI document.
//!
//! With `since` or `until`, the route searches the audit log. It sends the requests in the order of
//! their ends, with progress lines between them, then one coverage line, and then it ends. A search
//! that ends without that line is incomplete.

#![expect(missing_docs, reason = "the names are those of the JSON fields")]

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One line of the stream.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub enum TapLine {
    /// A request.
    Request(Box<TapEntry>),
    /// Matching requests that were left out since the last such line.
    Dropped { dropped: u64 },
    /// How far a search has come. It is sent at least once a second.
    Progress { progress: SearchProgress },
    /// The last line of a search.
    Coverage { coverage: Box<SearchCoverage> },
}

/// How far a search of the audit log has come.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SearchProgress {
    pub read_bytes: u64,
    /// The size of the part of the log that has to be read. 0 until that is known.
    pub total_bytes: u64,
    /// The end of the last request that was read, in RFC 3339 format.
    pub reached: Option<String>,
}

/// What a search could see. Its result is complete only if `gaps` and `omitted` are empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SearchCoverage {
    /// Whether the gateway has audit files. If not, `gaps` says why.
    pub searched: bool,
    /// How far back the log reaches, in RFC 3339 format. Null if it is empty.
    pub oldest: Option<String>,
    /// The number of requests that were found.
    pub matched: u64,
    /// Why requests of that time may be missing, such as lost events. Each is a sentence.
    pub gaps: Vec<String>,
    /// The requests that the audit policy leaves out, one phrase for each of its rules.
    pub omitted: Vec<String>,
}

/// A request that has ended, or a long-running one that has started.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TapEntry {
    /// When it was received, in RFC 3339 format.
    pub time: String,
    /// Its audit ID.
    pub id: String,
    /// `started` or `complete`.
    pub stage: String,
    pub cluster: Option<String>,
    /// Null if authentication failed.
    pub user: Option<String>,
    pub impersonator: Option<String>,
    pub user_agent: Option<String>,
    pub source: String,
    pub verb: String,
    pub uri: String,
    /// 0 if the client left before the response.
    pub code: u16,
    pub duration_seconds: f64,
    pub response_bytes: u64,
    pub rule: Option<String>,
    /// The gateway's stage that rejected it.
    pub rejected_by: Option<String>,
    /// The guard that denied it.
    pub guard: Option<String>,
    /// The name of the bucket that rejected it, or else of all that it drew from, separated by spaces.
    pub bucket: Option<String>,
    /// The last reason for which overload protection made it wait, or held it back.
    pub wait_reason: Option<String>,
    /// The message of an error response, if the gateway has an audit log.
    pub message: Option<String>,
    pub cache: Option<String>,
    /// The apiserver that it was last sent to. Null if the gateway responded by itself.
    pub endpoint: Option<String>,
}
