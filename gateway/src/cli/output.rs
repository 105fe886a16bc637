//! How commands print what they were told: a table for people, JSON or YAML for programs.

use std::fmt::Write as _;

/// The form of what is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// Human-readable table.
    #[default]
    Table,
    /// JSON, as returned by the admin API.
    Json,
    /// The same as YAML.
    Yaml,
}

/// Prints a value for programs; `None` when a table is wanted.
pub(super) fn structured(format: OutputFormat, value: &serde_json::Value) -> Option<String> {
    match format {
        OutputFormat::Table => None,
        // A JSON value has text keys, so neither form can fail.
        OutputFormat::Json => Some(escape_json(&format!("{value:#}"))),
        OutputFormat::Yaml => serde_saphyr::to_string(value).ok(),
    }
}

/// A value as JSON on one line.
pub(super) fn json_line(value: &serde_json::Value) -> String {
    escape_json(&value.to_string())
}

/// JSON escapes only the first 32 control characters; terminals obey more.
fn escape_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len() + 1);
    for c in json.chars() {
        if c != '\n' && is_unsafe(c) {
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push(c);
        }
    }
    out + "\n"
}

/// Text that a client chose, made unable to control the terminal or to reorder a line.
pub(super) fn printable(text: &str) -> String {
    text.replace(is_unsafe, "?")
}

fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Columns as wide as their widest cell, two blanks between them.
pub(super) fn table<const N: usize>(head: [&str; N], rows: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|column| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widest = cells.map(|cell| cell.chars().count()).max().unwrap_or(0);
        widest.max(head.get(column).map_or(0, |it| it.len()))
    });
    let mut out = String::new();
    let heads = head.map(str::to_owned);
    for row in std::iter::once(&heads).chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(widths) {
            // Writing into a String cannot fail.
            let _ = write!(line, "{:<width$}  ", printable(cell));
        }
        out += line.trim_end();
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_text_cannot_control_the_terminal() {
        let name = "a\u{1b}[2J\n\u{9b}\u{202e}b";
        assert_eq!(table(["N"], &[[name.to_owned()]]), "N\na?[2J???b\n");
        let value = serde_json::json!({ "client": name });
        let json = structured(OutputFormat::Json, &value).unwrap();
        assert!(json.is_ascii() && !json.contains('\u{1b}'), "{json:?}");
        assert_eq!(json.parse::<serde_json::Value>().unwrap(), value);
        let yaml = structured(OutputFormat::Yaml, &value).unwrap();
        assert!(!yaml.contains(['\u{1b}', '\u{9b}']), "{yaml:?}");
    }
}
