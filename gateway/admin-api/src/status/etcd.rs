//! Adds what fills etcd to a warning about its space, or says why nothing is known of that.

use std::time::Duration;

use serde::Deserialize as _;
use serde_json::Value;
use sluice_kube::fields::items;
use sluice_observe::report::Report;
use tokio::time::timeout;

use super::{Line, ReadError, Routes, SectionName, describe, sections};

/// The report reads files, and a hung disk must not hide the warning.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads the report only if there is a warning.
pub(super) async fn lines(routes: &impl Routes, overload: &Result<Value, ReadError>) -> Vec<Line> {
    let lines = describe(overload, |list| sections::etcd(list, &[]));
    if !lines.iter().any(|line| line.needs_attention) {
        return lines;
    }
    let Ok(Ok(report)) = timeout(REPORT_TIMEOUT, routes.read("report")).await else {
        return lines;
    };
    let stored = Report::deserialize(report).unwrap_or_default().stored;
    describe(overload, |list| sections::etcd(list, &stored.largest))
}

/// A gateway finds etcd's quota by itself, so a missing right or a note explains more than the key.
pub(super) fn why_unmonitored(
    overload: &Result<Value, ReadError>,
    problems: &[(SectionName, Line)],
) -> &'static str {
    let mut policies = overload.iter().flat_map(|list| items(list, "/items"));
    let is_about_access =
        |(name, line): &(SectionName, Line)| *name == SectionName::Access && line.needs_attention;
    if problems.iter().any(is_about_access) {
        "not monitored; first solve the problems under Access"
    } else if policies.any(|policy| !items(policy, "/notes").is_empty()) {
        "not monitored; a note under Apiservers says why"
    } else {
        "not monitored; set spec.etcd in an OverloadPolicy"
    }
}
