//! Keeps the rules that are in force in a file of the process's own, for a start at which those of
//! the folder are faulty.
//!
//! Written whole beside its place and moved there, so that it holds one content or the other. Rules
//! of a foreign form may carry keys: only the owner reads it. A disk that does not take it is told
//! of and changes nothing else.

use std::fs;

use sluice_config::{GatewayConfig, RuleSet};

/// Writes the rules to the place that the process file names, if it names one. Blocking.
pub(super) fn keep(process: &GatewayConfig, rules: &RuleSet) {
    let Some(path) = process.last_good_file.as_ref().map(|file| file.as_path()) else {
        return;
    };
    let Some(bytes) = sluice_config::pack(rules) else {
        tracing::warn!(
            "the active rules are not saved as last known good: they are too large, or a file name is not UTF-8"
        );
        return;
    };
    // Most starts and many reloads find what they would write.
    if fs::read(path).is_ok_and(|there| there == bytes) {
        return;
    }
    if let Err(error) = sluice_core::atomic_file::write(path, &bytes) {
        let file = path.display();
        tracing::error!(%error, %file, "cannot save the active rules as last known good");
    }
}
