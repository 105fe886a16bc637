//! Shows what the report has counted for the features, and stops where that speaks against one.

use sluice_admin_api::replicas;
use sluice_core::mode::Mode;
use sluice_ctl::report::{excerpt, route};
use sluice_observe::report::{self, FeatureMode, Next, Report};

use super::EnforceArgs;
use super::error::SwitchError;
use super::features::Feature;
use super::site::Site;
use crate::cli::audit_files::warn;
use crate::cli::output::print;

pub(super) async fn review(options: &EnforceArgs, site: &Site) -> Result<(), SwitchError> {
    let args = &options.switch;
    let fleet = site.connection.open_all()?;
    let response = fleet.get(&route(&options.since)).await?;
    let coverage = replicas::coverage(&response);
    let is_partial = !replicas::missing(&response).is_empty();
    let mut report: Report = serde_json::from_value(response)?;
    report.warnings.iter().for_each(|warning| warn(warning));
    let features = args.rule_features().into_iter();
    let features = Vec::from_iter(features.filter_map(Feature::in_report));
    if !features.is_empty() {
        print(&(excerpt(&report, coverage.as_deref(), &features) + "\n"))?;
    }
    // A silent replica may have found differences. Overload protection must not wait for it.
    if is_partial && (args.has(Feature::Cache) || args.has(Feature::Pods)) {
        return Err(SwitchError::MissingReplicas);
    }
    let mut pending = std::mem::take(&mut report.features);
    pending.retain(|row| row.cluster == site.cluster && row.mode != Mode::Enforce.as_str());
    for feature in features {
        let Some(row) = pending.iter().find(|row| row.feature == feature) else {
            continue;
        };
        let differences = report.comparisons.differences;
        if feature == report::Feature::Cache && differences > 0 {
            return Err(SwitchError::Differences(differences));
        }
        warn_if_early(&mut report, row);
    }
    Ok(())
}

/// Passes on the advice that the report would give if this feature were the next.
fn warn_if_early(report: &mut Report, row: &FeatureMode) {
    report.features = vec![row.clone()];
    if let Some(next) = Next::of(report).filter(|next| !next.ready) {
        warn(&format!("the report advises: {}", next.advice));
    }
}
