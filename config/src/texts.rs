//! The rule files as they were loaded, for comparing replicas and reading the rules back.

use std::sync::Arc;

use crate::decode::{self, FileType, Object, Source};
use crate::kubegateway;
use crate::load::RuleSet;

/// The rule files of a [`RuleSet`], in the order in which they apply.
#[derive(Clone, Debug, Default)]
pub struct RuleTexts {
    sources: Vec<Arc<Source>>,
    has_global_limits: bool,
}

impl RuleSet {
    /// The rule files as they were loaded. Their text is shared, not copied.
    #[must_use]
    pub fn texts(&self) -> RuleTexts {
        RuleTexts {
            sources: self.sources.clone(),
            has_global_limits: self.has_global_limits,
        }
    }
}

impl RuleTexts {
    /// The text of each file. KubeGateway objects can contain private keys and tokens, so this is
    /// not for display.
    pub fn raw(&self) -> impl Iterator<Item = &str> {
        self.sources.iter().map(|it| it.text.as_str())
    }

    /// The name and text of each file. KubeGateway objects are converted, which leaves out their
    /// private keys and tokens. Parses every file.
    #[must_use]
    pub fn without_secrets(&self) -> Vec<(String, String)> {
        let show = |source: &Arc<Source>| {
            let name = source.file.file_name().unwrap_or_default();
            (name.to_string_lossy().into_owned(), self.text(source))
        };
        self.sources.iter().map(show).collect()
    }

    fn text(&self, source: &Source) -> String {
        let mut is_converted = false;
        let mut documents = Vec::new();
        for text in decode::documents(&source.text) {
            let file = source.file.clone();
            let document = Source { file, text };
            let objects = decode::objects(&document, FileType::Rules, &mut Vec::new());
            let translations = objects.into_iter().filter_map(|object| match object {
                Object::Translated(translation) => Some(*translation),
                _ => None,
            });
            let converted = kubegateway::native(translations, self.has_global_limits);
            is_converted |= !converted.is_empty();
            let own = document.text.trim_start().trim_start_matches("---\n");
            documents.push(if converted.is_empty() {
                own.to_owned()
            } else {
                converted
            });
        }
        if is_converted {
            documents.join("---\n")
        } else {
            source.text.clone()
        }
    }
}
