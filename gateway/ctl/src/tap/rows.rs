//! Formats the requests of `sluice tap`.

use sluice_admin_api::tap::TapEntry;
use sluice_core::status::Stage;
use sluice_core::text::printable;

use crate::output::{OutputFormat, json_line, structured};

pub(super) struct Rows {
    pub(super) format: OutputFormat,
    /// A table leaves its name out.
    pub(super) only_cluster: Option<String>,
    pub(super) shows_date: bool,
    pub(super) shows_replica: bool,
    /// Whether a table also has the buckets that admitted a request.
    pub(super) shows_buckets: bool,
    /// Whether the table's header has been printed.
    pub(super) has_header: bool,
}

impl Rows {
    pub(super) fn render(
        &mut self,
        entry: &TapEntry,
        replica: Option<&str>,
    ) -> serde_json::Result<String> {
        let replica = replica.filter(|_| self.shows_replica);
        let mut value = serde_json::to_value(entry)?;
        if let Some((fields, replica)) = value.as_object_mut().zip(replica) {
            fields.insert("replica".to_owned(), replica.into());
        }
        let format = self.format;
        Ok(match format {
            OutputFormat::Json => json_line(&value),
            OutputFormat::Yaml => {
                format!("---\n{}", structured(format, &value).unwrap_or_default())
            }
            OutputFormat::Table => self.header() + &self.table_row(entry, replica),
        })
    }

    fn header(&mut self) -> String {
        if std::mem::replace(&mut self.has_header, true) {
            return String::new();
        }
        self.row(["TIME", "CODE", "TOOK", "USER", "VERB", "URI"])
    }

    fn table_row(&self, entry: &TapEntry, replica: Option<&str>) -> String {
        let took = match entry.duration_seconds {
            _ if entry.stage == "started" => "open".to_owned(),
            seconds if seconds < 1.0 => format!("{:.1}ms", seconds * 1000.0),
            seconds => format!("{seconds:.1}s"),
        };
        // The stage of a guard's denial is `authz`, which reads like a denial by RBAC.
        let by_guard = entry.guard.as_ref().map(|_| "guard");
        let cluster = entry.cluster.as_deref();
        let cluster = cluster.filter(|_| entry.cluster != self.only_cluster);
        let shows_bucket = self.shows_buckets || is_rejected_by_bucket(entry);
        let message = entry.message.as_ref().map(|it| format!("{it:?}"));
        let notes = [
            ("endpoint", entry.endpoint.as_deref()),
            ("cluster", cluster),
            ("rejected-by", by_guard.or(entry.rejected_by.as_deref())),
            ("rule", entry.rule.as_deref()),
            ("bucket", entry.bucket.as_deref().filter(|_| shows_bucket)),
            ("wait-reason", entry.wait_reason.as_deref()),
            ("cache", entry.cache.as_deref()),
            ("impersonator", entry.impersonator.as_deref()),
            ("replica", replica),
            ("message", message.as_deref()),
        ];
        let notes = notes.map(|(key, value)| value.map(|it| format!("  {key}={it}")));
        let uri: String = std::iter::once(entry.uri.clone())
            .chain(notes.into_iter().flatten())
            .collect();
        let time = match entry.time.split_once('T') {
            Some((_, time)) if !self.shows_date => time,
            _ => &entry.time,
        };
        self.row([
            time,
            &entry.code.to_string(),
            &took,
            entry.user.as_deref().unwrap_or("-"),
            &entry.verb,
            &uri,
        ])
    }

    /// A stream cannot know its widest cell, so the widths are fixed.
    fn row(&self, cells: [&str; 6]) -> String {
        let [time, code, took, user, verb, uri] = cells.map(printable);
        let width = if self.shows_date { 24 } else { 13 };
        format!("{time:<width$}  {code:<4}  {took:>7}  {user:<32}  {verb:<6}  {uri}\n")
    }
}

/// Overload protection rejects in the same stage, but only requests that their buckets admitted.
fn is_rejected_by_bucket(entry: &TapEntry) -> bool {
    let rule = entry.rule.as_deref().unwrap_or_default();
    entry.rejected_by.as_deref() == Some(Stage::Limit.as_str()) && !rule.starts_with("overload/")
}
