//! What the operator must know after a feature has changed its mode.

use sluice_config::RuleSet;
use sluice_core::mode::Mode;

use super::features::{Direction, Feature, settings, unenforced};
use super::site::Site;
use crate::cli::check::unset_volume_retention;

/// `rules` are those after the edits.
pub(super) fn after(
    site: &Site,
    rules: &RuleSet,
    features: &[Feature],
    direction: Direction,
) -> Vec<String> {
    let mut notes = Vec::new();
    let observes_overload = unenforced(rules, &site.cluster).contains(&Feature::Overload.word());
    for &feature in features {
        match (direction, feature) {
            (Direction::Enforce, Feature::Cache) if observes_overload => notes.push(
                "the cache relies on the queue of overload protection, so also run `sluice enforce overload`".to_owned(),
            ),
            (Direction::Enforce, Feature::Guards) => {
                let guards = settings(rules, &site.cluster, feature).into_iter();
                notes.extend(guards.filter(|guard| guard.mode == Mode::Observe).map(|guard| {
                    format!(
                        "{} keeps observing, because autoscalers delete nodes; enforce it by hand once its numbers fit your cluster",
                        guard.name
                    )
                }));
            }
            (Direction::Enforce, Feature::Bin) => {
                notes.push("keep a copy of the bin's secretsKeyFile, without which nothing can be restored".to_owned());
                notes.extend(unset_volume_retention(rules));
            }
            (Direction::Observe, Feature::Cache) => notes.push(
                "open watches move to the apiservers gradually; restart no replica until `sluice cache status` shows nothing as draining".to_owned(),
            ),
            (Direction::Observe, Feature::Guards) if site.needs.admission.is_some() => notes.push(
                "the admission policy is kept, and one that denies goes on denying. Without it, Kubernetes deletes the labelled objects whose owner or namespace was deleted, with their data; `sluice check --live` names them, and prints the command that removes it".to_owned(),
            ),
            (Direction::Observe, Feature::Bin) => notes.push(
                "the bin cannot observe, so it is off: deletions are not saved, and `sluice bin` cannot restore until it is on again".to_owned(),
            ),
            _ => {}
        }
    }
    notes
}
