//! Summarizes the gateway's audit log: callers, apiservers and response codes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Seek as _, SeekFrom};

use serde_json::Value;

use super::cluster::Cluster;

/// The users that a control plane must appear as.
const CALLERS: [&str; 10] = [
    "admin",
    "kwok",
    "system:kube-controller-manager",
    "system:kube-scheduler",
    "system:serviceaccount:kube-system:deployment-controller",
    "system:serviceaccount:kube-system:generic-garbage-collector",
    "system:serviceaccount:kube-system:namespace-controller",
    "system:serviceaccount:kube-system:node-controller",
    "system:serviceaccount:kube-system:replicaset-controller",
    "system:serviceaccount:kube-system:root-ca-cert-publisher",
];

/// Counts over a section of the audit log.
#[derive(Debug, Default)]
pub(crate) struct AuditSummary {
    users: BTreeSet<String>,
    /// Requests other than watches, by apiserver.
    pub(crate) endpoints: BTreeMap<String, usize>,
    /// Requests by status code.
    codes: BTreeMap<u64, usize>,
    /// Responses with 401, 403 or 5xx, by user, verb and resource.
    bad: BTreeMap<String, usize>,
    lists: usize,
}

/// The current length of the audit log, for [`since`].
pub(crate) fn now(cluster: &Cluster<'_>) -> u64 {
    std::fs::metadata(&cluster.stack.audit).unwrap().len()
}

/// Summarizes the events after byte offset `from`.
pub(crate) fn since(cluster: &Cluster<'_>, from: u64) -> AuditSummary {
    let mut file = std::fs::File::open(&cluster.stack.audit).unwrap();
    file.seek(SeekFrom::Start(from)).unwrap();
    let mut text = String::new();
    file.read_to_string(&mut text).unwrap();
    let mut summary = AuditSummary::default();
    // The first and the last line may be partial.
    for event in text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
    {
        summary.note(&event);
    }
    summary
}

impl AuditSummary {
    fn note(&mut self, event: &Value) {
        let text = |pointer: &str| event.pointer(pointer).and_then(Value::as_str);
        let user = text("/user/username");
        let verb = text("/verb").unwrap_or_default();
        let code = event["responseStatus"]["code"].as_u64().unwrap_or_default();
        *self.codes.entry(code).or_default() += 1;
        if let Some(user) = user.filter(|_| code < 300) {
            self.users.insert(user.to_owned());
        }
        self.lists += usize::from(verb == "list");
        let endpoint = event["annotations"]["sluice.io/endpoint"].as_str();
        if let Some(endpoint) = endpoint.filter(|_| verb != "watch") {
            *self.endpoints.entry(endpoint.to_owned()).or_default() += 1;
        }
        if code >= 500 || code == 401 || code == 403 {
            let resource = text("/objectRef/resource").or(text("/requestURI"));
            let by = event["annotations"]["sluice.io/refused-by"].as_str();
            let line = format!(
                "{code} {} {verb} {} by {}",
                user.unwrap_or("nobody"),
                resource.unwrap_or_default(),
                by.unwrap_or("the apiserver"),
            );
            *self.bad.entry(line).or_default() += 1;
        }
    }

    /// Asserts that every apiserver got a fair share of the requests.
    pub(crate) fn assert_even_spread(&self, apiservers: usize) {
        println!("requests by apiserver: {:?}", self.endpoints);
        assert_eq!(self.endpoints.len(), apiservers);
        let all: usize = self.endpoints.values().sum();
        let least = *self.endpoints.values().min().unwrap();
        let even = all as f64 / apiservers as f64;
        // Balancing also depends on load and latency, which vary more in a short run.
        let share_min = sluice_e2e::scale(0.25, 0.75);
        assert!(least as f64 > even * share_min, "{:?}", self.endpoints);
    }

    /// Asserts that every expected user appears, and no user from outside the control plane.
    pub(crate) fn assert_expected_users(&self) {
        println!("{} lists; by code: {:?}", self.lists, self.codes);
        for (line, count) in &self.bad {
            println!("{count:>5} {line}");
        }
        for caller in CALLERS {
            assert!(self.users.contains(caller), "{caller} in {:?}", self.users);
        }
        let is_known = |user: &&String| {
            CALLERS.contains(&user.as_str())
                || user.starts_with("system:serviceaccount:kube-system:")
        };
        let others: Vec<_> = self.users.iter().filter(|user| !is_known(user)).collect();
        assert!(others.is_empty(), "{others:?}");
    }
}
