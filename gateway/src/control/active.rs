//! The rule files behind a snapshot, and their digest.
//!
//! The digest covers only the files' texts and their order. Paths and certificates may differ
//! between replicas that have the same rules.

use sha2::{Digest as _, Sha256};
use sluice_config::{RuleSet, RuleTexts};

/// See the module.
#[derive(Default)]
pub(crate) struct ActiveRules {
    pub(crate) digest: String,
    texts: RuleTexts,
}

impl ActiveRules {
    pub(super) fn of(rules: &RuleSet) -> Self {
        let (texts, mut hasher) = (rules.texts(), Sha256::new());
        for text in texts.raw() {
            hasher.update((text.len() as u64).to_be_bytes());
            hasher.update(text);
        }
        let mut digest = format!("{:x}", hasher.finalize());
        digest.truncate(16);
        ActiveRules { digest, texts }
    }

    /// The name and text of each file, without embedded keys. Parses every file.
    pub(crate) fn files(&self) -> Vec<(String, String)> {
        self.texts.without_secrets()
    }
}
