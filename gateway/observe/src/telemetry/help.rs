//! The HELP text of each metric, which is its description in `gateway/METRICS.md`.

use std::collections::HashMap;
use std::sync::LazyLock;

const DOCUMENT: &str = include_str!("../../../METRICS.md");

static TEXTS: LazyLock<HashMap<&str, String>> = LazyLock::new(|| {
    let rows = DOCUMENT.lines().filter_map(|line| {
        let row = line.strip_prefix("| `")?.strip_suffix(" |")?;
        let (metric, _) = row.split_once('`')?;
        let (_, description) = row.rsplit_once("| ")?;
        Some((metric, plain(description)))
    });
    rows.collect()
});

pub(super) fn of(metric: &str) -> &'static str {
    TEXTS.get(metric).map_or("See METRICS.md.", String::as_str)
}

/// Drops backticks and the targets of links.
fn plain(markdown: &str) -> String {
    let mut pieces = markdown.split("](");
    let mut text = pieces.next().unwrap_or_default().to_owned();
    text.extend(pieces.map(|piece| piece.split_once(')').map_or(piece, |(_, rest)| rest)));
    text.replace(['`', '['], "")
}
