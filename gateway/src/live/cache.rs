//! Whether the resources of a `CachePolicy` fit in its memory limit.

use indicatif::BinaryBytes;
use sluice_cache::{Settings, estimate_sizes};

use super::{Finding, Report};
use crate::direct_api::Api;

pub(super) async fn check(api: &Api, settings: &Settings, subject: &str, report: &mut Report) {
    if settings.resources.is_empty() {
        return;
    }
    // A missing permission is a finding of its own.
    let sizes = estimate_sizes(api.transport(), settings)
        .await
        .unwrap_or_default();
    let Some((largest, bytes)) = sizes.first() else {
        return;
    };
    let total = sizes
        .iter()
        .fold(0, |sum, (_, bytes)| bytes.saturating_add(sum));
    let summary = format!(
        "one copy of the cached resources takes about {}, of {} that memoryLimit leaves for objects; the largest is {largest}, with {}",
        BinaryBytes(total),
        BinaryBytes(settings.object_limit()),
        BinaryBytes(*bytes),
    );
    if total <= settings.object_limit() {
        report.passed.push(format!("{subject}: {summary}"));
    } else {
        let fix = format!(
            "raise memoryLimit in the CachePolicy and the process's memory with it, or remove {largest} from the policy"
        );
        report
            .findings
            .push(Finding::warning(subject, summary, fix));
    }
}
