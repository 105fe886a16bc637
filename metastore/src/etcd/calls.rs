//! Counts gRPC calls by method, status code and client version.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Code;

use super::counters::Count;
use super::methods::METHODS;

/// gRPC status codes 0 to 16, as gRPC's metrics name them.
pub(crate) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// The limit on distinct version labels, whose text clients choose.
const VERSIONS_MAX: usize = 32;
/// The label for all further versions.
const VERSION_OTHER: &str = "other";
/// Longer versions are counted as "other".
const VERSION_BYTES_MAX: usize = 64;

/// The calls of one client version.
#[derive(Default)]
pub(crate) struct Requests {
    pub(crate) unary: Count,
    pub(crate) stream: Count,
}

/// All counts of calls.
pub(crate) struct Calls {
    started: Vec<Count>,
    ended: Vec<[Count; CODES.len()]>,
    versions: Mutex<BTreeMap<String, Arc<Requests>>>,
}

impl Default for Calls {
    fn default() -> Self {
        Calls {
            started: METHODS.iter().map(|_| Count::default()).collect(),
            ended: METHODS.iter().map(|_| Default::default()).collect(),
            versions: Mutex::default(),
        }
    }
}

impl Calls {
    /// Counts the start of a call, by the method's index in `METHODS`.
    pub(crate) fn started(&self, method_index: usize) {
        if let Some(count) = self.started.get(method_index) {
            count.add(1);
        }
    }

    pub(crate) fn ended(&self, method_index: usize, code: Code) {
        let code = usize::try_from(i32::from(code)).unwrap_or_default();
        let counts = self.ended.get(method_index);
        if let Some(count) = counts.and_then(|counts| counts.get(code)) {
            count.add(1);
        }
    }

    /// The counters for a client version.
    pub(crate) fn requests_of(&self, version: &str) -> Arc<Requests> {
        let mut versions = self.versions.lock();
        let is_new = !versions.contains_key(version);
        let is_over = versions.len() >= VERSIONS_MAX || version.len() > VERSION_BYTES_MAX;
        let name = if is_new && is_over {
            VERSION_OTHER
        } else {
            version
        };
        Arc::clone(versions.entry(name.to_owned()).or_default())
    }

    /// Each version with its numbers of unary and streaming calls.
    pub(crate) fn requests_by_client_version(&self) -> Vec<(String, u64, u64)> {
        let versions = self.versions.lock();
        let counts = |(name, one): (&String, &Arc<Requests>)| {
            (name.clone(), one.unary.get(), one.stream.get())
        };
        versions.iter().map(counts).collect()
    }

    /// For each method in `METHODS`, the calls started and the calls ended by code.
    pub(crate) fn by_method(&self) -> impl Iterator<Item = (u64, [u64; CODES.len()])> + '_ {
        let ended = self.ended.iter();
        self.started
            .iter()
            .zip(ended)
            .map(|(started, ended)| (started.get(), ended.each_ref().map(Count::get)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_version_labels_are_bounded() {
        let calls = Calls::default();
        for n in 0..1000 {
            calls.requests_of(&format!("3.{n}")).unary.add(1);
        }
        calls.requests_of(&"x".repeat(65)).unary.add(1);
        let versions = calls.requests_by_client_version();
        assert_eq!(versions.len(), VERSIONS_MAX + 1);
        let counted: u64 = versions.iter().map(|(_, unary, _)| unary).sum();
        assert_eq!(counted, 1001, "none is lost");
    }
}
