//! What the admin API needs from the rest of the process, as traits and plain values. The process
//! implements them in its composition root, so that this module imports none of it.

use std::net::SocketAddr;
use std::sync::Arc;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_core::identity::UserInfo;

/// Returns a current value without blocking.
pub type Source<T> = Arc<dyn Fn() -> T + Send + Sync>;

/// The active configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigView {
    /// Increases each time a configuration is applied.
    pub generation: u64,
    /// The error of the last reload, if it failed. The previous configuration then stays active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

/// The operations on the process that the admin API offers.
pub trait Control: Send + Sync {
    /// The active configuration.
    fn config(&self) -> ConfigView;

    /// Reads the files again and applies them. Called where blocking is allowed.
    ///
    /// # Errors
    /// What is wrong with them, with file, line and column; nothing has changed then.
    fn reload(&self) -> Result<ConfigView, String>;

    /// The warnings of `sluice check` for the files on disk. Called where blocking is allowed.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// A digest of the active rule files; equal on replicas that have the same.
    fn rules_digest(&self) -> Option<String> {
        None
    }

    /// When the active configuration was applied, in seconds since the Unix epoch.
    fn loaded_at(&self) -> Option<u64> {
        None
    }

    /// Whether the configuration file has changed since the start.
    fn is_restart_needed(&self) -> bool {
        false
    }

    /// Describes the first of these terms that can match no request, with the fix.
    fn unmatchable_term(&self, _verbs: &[String], _resources: &[String]) -> Option<String> {
        None
    }

    /// The clusters whose files are unusable, each with the reason.
    #[doc(hidden)]
    fn unavailable_clusters(&self) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Begins to drain, and returns at once.
    fn drain(&self);

    /// The names of the upstream clusters, so that a trip with a mistyped name is rejected.
    fn clusters(&self) -> Vec<String>;
}

/// A change requested through the admin API.
#[derive(Clone, Debug)]
pub struct AdminChange {
    /// The caller.
    pub who: Arc<UserInfo>,
    /// The caller's address.
    pub from: SocketAddr,
    /// The action, such as `breaker.trip`, `bin.purge`, `guards/reset`, `reload` or `drain`.
    pub action: &'static str,
    /// The target, such as `cluster/prod`; empty for the whole process.
    pub target: String,
    /// The parameters: `for 10m`, `from 5% over 10m`.
    pub how: String,
    /// The reason that the operator gave.
    pub reason: String,
    /// The result.
    pub outcome: Result<(), String>,
}

/// Records the changes requested through the admin API.
pub trait AuditSink: Send + Sync {
    /// Called once for each attempt, before its response is sent. It must not block.
    fn record(&self, change: &AdminChange);

    /// As [`AuditSink::record`], with the status code of the response.
    #[doc(hidden)]
    fn record_with_code(&self, change: &AdminChange, _code: StatusCode) {
        self.record(change);
    }
}
