//! Records the rule files behind a snapshot, and their digest.
//!
//! The digest covers only the files' texts and their order. Paths and certificates may differ
//! between replicas that have the same rules.

use sha2::{Digest as _, Sha256};
use sluice_config::RuleSet;

use crate::snapshot::ActiveRules;

pub(crate) fn of(rules: &RuleSet) -> ActiveRules {
    let texts = rules.texts();
    let mut hasher = Sha256::new();
    for text in texts.raw() {
        hasher.update((text.len() as u64).to_be_bytes());
        hasher.update(text);
    }
    let mut digest = format!("{:x}", hasher.finalize());
    digest.truncate(16);
    ActiveRules::new(digest, move || texts.without_secrets())
}
