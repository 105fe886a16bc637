//! Saves the active rules to `lastGoodFile`, so that the gateway can start when the rules directory
//! is invalid.
//!
//! The file is replaced atomically. Only its owner can read it, because rules in KubeGateway's
//! format may contain private keys. A failed write is logged and does not fail the reload.

use std::fs;

use sluice_config::{GatewayConfig, RuleSet};

/// Writes the rules to `lastGoodFile`, if that is configured. Blocking.
pub(super) fn save(config: &GatewayConfig, rules: &RuleSet) {
    let Some(path) = config.last_good_file.as_ref().map(|file| file.as_path()) else {
        return;
    };
    let Some(bytes) = sluice_config::pack(rules) else {
        tracing::warn!(
            "the active rules are not saved as last known good: they are too large, or a file name is not UTF-8"
        );
        return;
    };
    // Most starts and many reloads have nothing new to write.
    if fs::read(path).is_ok_and(|existing| existing == bytes) {
        return;
    }
    if let Err(error) = sluice_core::atomic_file::write(path, &bytes) {
        let file = path.display();
        tracing::error!(%error, %file, "cannot save the active rules as last known good");
    }
}
