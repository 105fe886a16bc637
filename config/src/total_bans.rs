//! Finds the `refuse` rules that match every request.
//!
//! The decoder reads a missing `match` as `match: {}`. Only the second shows that a ban of everybody
//! is meant, so this is a separate pass over the text.

use std::marker::PhantomData;
use std::path::PathBuf;

use serde::Deserialize;

use crate::decode::{Source, deserialize_document, documents};
use crate::diagnostic::Diagnostic;
use crate::located::Located;
use crate::rate::{Match, Mode, Refuse};

/// A rule that refuses every request, and is not off.
#[doc(hidden)]
#[non_exhaustive]
pub struct TotalBan {
    pub cluster: String,
    pub object: String,
    pub rule: Located<String>,
    pub mode: Mode,
    pub has_match: bool,
}

#[derive(Deserialize)]
struct Object {
    items: Option<Vec<Object>>,
    metadata: Option<Metadata>,
    spec: Option<Spec>,
}

#[derive(Deserialize)]
struct Metadata {
    name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    cluster: String,
    rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    name: Located<String>,
    #[serde(rename = "match")]
    matches: Option<Match>,
    #[serde(default)]
    mode: Mode,
    refuse: Option<Refuse>,
}

/// The bans of everybody in a rule file. Invalid documents have none.
#[doc(hidden)]
#[must_use]
pub fn total_bans(text: &str) -> Vec<TotalBan> {
    let source = Source {
        file: PathBuf::new(),
        text: text.to_owned(),
    };
    let mut bans = Vec::new();
    for document in documents(text)
        .iter()
        .filter(|document| document.contains("refuse"))
    {
        if let Ok(object) = deserialize_document(&source, document, PhantomData::<Object>) {
            collect(object, &mut bans);
        }
    }
    bans
}

fn collect(object: Object, bans: &mut Vec<TotalBan>) {
    for item in object.items.into_iter().flatten() {
        collect(item, bans);
    }
    let name = object.metadata.and_then(|metadata| metadata.name);
    let spec = object.spec.unwrap_or_default();
    for rule in spec.rules {
        let has_match = rule.matches.is_some();
        let matches_all = rule.matches.unwrap_or_default() == Match::default();
        if rule.refuse.is_some() && rule.mode != Mode::Off && matches_all {
            bans.push(TotalBan {
                cluster: spec.cluster.clone(),
                object: name.clone().unwrap_or_default(),
                rule: rule.name,
                mode: rule.mode,
                has_match,
            });
        }
    }
}

/// One warning for each ban without `match`.
pub(crate) fn warnings(source: &Source) -> Vec<Diagnostic> {
    let describe = |ban: TotalBan| {
        let message = format!(
            "rule `{}` has `refuse` without `match`, so it refuses everybody",
            *ban.rule
        );
        let help = "write `match: {}` if you mean everybody; to lift the ban, set `mode: off`";
        source.diagnostic(ban.rule.at, message, Some(help.to_owned()))
    };
    let bans = total_bans(&source.text).into_iter();
    bans.filter(|ban| !ban.has_match).map(describe).collect()
}
