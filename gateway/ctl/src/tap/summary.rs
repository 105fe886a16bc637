//! What `sluice tap` says on standard error about a search: its progress, and what it could see.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use sluice_admin_api::tap::{SearchCoverage, SearchProgress, TapEntry};
use sluice_core::text::{plural, printable};
use sluice_migrate::Report as _;

use crate::audit_files::{QUIET_BYTES_MAX, warn};
use crate::output::{note, table};
use crate::progress::Progress;

/// The users of a bucket that are counted: one for each node of the largest cluster, and as many more.
const USERS_MAX: usize = 10_000;
const USERS_SHOWN: usize = 10;

/// Why a search does not answer its question.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Incomplete {
    #[error("the result is incomplete: {} could not be searched", plural(*.0, "replica"))]
    Replicas(u64),
    #[error("no request was found, but the audit log may lack some of that time")]
    Gaps,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    admitted: u64,
    rejected: u64,
}

#[derive(Default)]
pub(super) struct Summary {
    requests: u64,
    /// Set if the requests are those of a bucket.
    users: Option<HashMap<String, Usage>>,
    bar: Progress,
    /// By replica, as is the coverage.
    progress: HashMap<String, SearchProgress>,
    coverage: BTreeMap<String, SearchCoverage>,
    notices: u64,
}

impl Summary {
    pub(super) fn new(counts_users: bool) -> Self {
        Summary {
            users: counts_users.then(HashMap::new),
            ..Summary::default()
        }
    }

    pub(super) fn requests(&self) -> u64 {
        self.requests
    }

    pub(super) fn without_bar<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }

    pub(super) fn add_request(&mut self, entry: &TapEntry) {
        self.requests += 1;
        // The start of a stream is followed by its end, and both are one request.
        let Some(users) = self.users.as_mut().filter(|_| entry.stage != "started") else {
            return;
        };
        let name = entry.user.as_deref().unwrap_or("-");
        let has_room = users.len() < USERS_MAX || users.contains_key(name);
        let name = if has_room { name } else { "(others)" };
        let usage = users.entry(name.to_owned()).or_default();
        match entry.rejected_by {
            Some(_) => usage.rejected += 1,
            None => usage.admitted += 1,
        }
    }

    /// In a search, each notice is about a replica that is not included.
    pub(super) fn add_notice(&mut self, notice: &str) {
        self.notices += 1;
        self.without_bar(|| warn(notice));
    }

    pub(super) fn add_progress(&mut self, replica: Option<&str>, progress: SearchProgress) {
        let replica = replica.unwrap_or_default().to_owned();
        self.progress.insert(replica, progress);
        let read: u64 = self.progress.values().map(|it| it.read_bytes).sum();
        let total: u64 = self.progress.values().map(|it| it.total_bytes).sum();
        if total > QUIET_BYTES_MAX {
            self.bar.step("searching", "MiB", read >> 20, total >> 20);
        }
    }

    pub(super) fn add_coverage(&mut self, replica: Option<&str>, coverage: SearchCoverage) {
        let replica = replica.unwrap_or_default().to_owned();
        self.coverage.insert(replica, coverage);
    }

    pub(super) fn stop_early(&self) {
        self.bar.end();
        note("stopped at --count; the rest of that time was not searched");
    }

    /// Prints what the search has covered.
    pub(super) fn finish(&self) -> Result<(), Incomplete> {
        self.bar.end();
        if let Some(users) = self.users.as_ref().filter(|it| !it.is_empty()) {
            note(format!("\n{}", usage_table(users)));
        }
        self.account().iter().for_each(|it| note(printable(it)));
        self.verdict()?;
        note(format!("found {}", plural(self.requests, "request")));
        Ok(())
    }

    fn account(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut policies: BTreeMap<&[String], Vec<&str>> = BTreeMap::new();
        for (replica, coverage) in &self.coverage {
            if let Some(oldest) = &coverage.oldest {
                let found = coverage.matched;
                lines.push(format!(
                    "{replica}: {found} found; its log reaches back to {oldest}"
                ));
            }
            let gaps = coverage.gaps.iter();
            lines.extend(gaps.map(|gap| format!("warning: {replica}: {gap}")));
            if !coverage.omitted.is_empty() {
                policies.entry(&coverage.omitted).or_default().push(replica);
            }
        }
        for (omitted, replicas) in policies {
            let replicas = replicas.join(", ");
            lines.push(format!(
                "warning: the audit policy of {replicas} leaves these out, unless an earlier rule logs them:"
            ));
            lines.extend(omitted.iter().map(|rule| format!("  {rule}")));
        }
        lines
    }

    fn verdict(&self) -> Result<(), Incomplete> {
        let unsearched = self.coverage.values().filter(|it| !it.searched).count();
        let has_gaps = self.coverage.values().any(|it| !it.gaps.is_empty());
        match self.notices + unsearched as u64 {
            0 if self.requests == 0 && has_gaps => Err(Incomplete::Gaps),
            0 => Ok(()),
            missing => Err(Incomplete::Replicas(missing)),
        }
    }
}

/// Those who have drawn most from the bucket come first.
fn usage_table(users: &HashMap<String, Usage>) -> String {
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|(name, it)| (Reverse((it.admitted, it.rejected)), *name));
    let rows = users.iter().take(USERS_SHOWN).map(|(name, it)| {
        [
            printable(name),
            it.admitted.to_string(),
            it.rejected.to_string(),
        ]
    });
    let text = table(["USER", "ADMITTED", "REJECTED"], &Vec::from_iter(rows));
    match users.len().saturating_sub(USERS_SHOWN) {
        0 => text,
        more => format!("{text}and {}\n", plural(more as u64, "more user")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coverage(searched: bool, gaps: &[&str]) -> SearchCoverage {
        SearchCoverage {
            searched,
            gaps: gaps.iter().map(ToString::to_string).collect(),
            omitted: vec!["verbs=get".to_owned()],
            ..SearchCoverage::default()
        }
    }

    #[test]
    fn an_empty_result_succeeds_only_without_gaps() {
        let mut summary = Summary::default();
        summary.add_coverage(Some("a"), coverage(true, &[]));
        assert_eq!(summary.verdict(), Ok(()));
        summary.add_coverage(Some("b"), coverage(true, &["lost"]));
        assert_eq!(summary.verdict(), Err(Incomplete::Gaps));
        let account = summary.account();
        assert_eq!(
            [&account[0], &account[2]],
            ["warning: b: lost", "  verbs=get"]
        );
        assert!(account[1].contains("policy of a, b leaves"), "{account:?}");
        summary.requests = 1;
        assert_eq!(summary.verdict(), Ok(()));
        summary.add_coverage(Some("c"), coverage(false, &["standard output"]));
        summary.add_notice("replica d is not included");
        assert_eq!(summary.verdict(), Err(Incomplete::Replicas(2)));
    }
}
