//! Exports with columns: CSV files, and the AKSAudit table as CSV or JSON.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Duration;

use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::document::{self, Found, Logged, Stage, Status, Text, User, unquoted};
use super::gke;
use super::skip::Skip;
use super::text::FoundAt;
use super::window::Window;

/// Columns that have a whole event: of Logs Insights, CloudWatch, Log Analytics and Grafana.
const EVENT_COLUMNS: [&str; 5] = ["@message", "log_s", "message", "log", "line"];

/// The column that marks the AKSAudit table.
const AKS_COLUMN: &str = "RequestUri";

/// How the Azure portal writes times in English (United States). Other locales are not guessed.
const PORTAL_TIME: &str = "%m/%d/%Y, %I:%M:%S%.f %p";

/// Returns a row's cell by the name of its column, unless it is empty.
pub(super) type Cells<'c, 'a> = dyn Fn(&str) -> Option<Cow<'a, str>> + 'c;

fn is_column(header: &str, name: &str) -> bool {
    let header = header.trim_matches([' ', '\u{a0}', '\u{feff}']);
    header.trim_end_matches(" [UTC]").eq_ignore_ascii_case(name)
}

fn csv_reader<R: std::io::Read>(input: R, delimiter: u8) -> csv::Reader<R> {
    let mut builder = csv::ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false);
    builder.flexible(true).from_reader(input)
}

/// The delimiter, if the line starts with the header of a known CSV export.
pub(super) fn csv_delimiter(line: &str) -> Option<u8> {
    let line = line.split('\r').next().filter(|it| !it.contains('{'))?;
    // Building a CSV reader is too slow for every line of a file that is not a log.
    let lower = line.to_ascii_lowercase();
    let known = EVENT_COLUMNS
        .iter()
        .chain(&[AKS_COLUMN, gke::METHOD_COLUMN]);
    let known: Vec<_> = known
        .filter(|it| lower.contains(&it.to_ascii_lowercase()))
        .collect();
    let is_header = |delimiter: &u8| {
        let header = csv_reader(line.as_bytes(), *delimiter)
            .into_records()
            .next();
        let mut cells = header.iter().flatten().flatten();
        cells.any(|cell| known.iter().any(|name| is_column(cell, name)))
    };
    b",;\t|"
        .iter()
        .copied()
        .filter(|_| !known.is_empty())
        .find(is_header)
}

/// Reads the rest of the file, which starts with the header.
pub(super) fn read_csv(window: &mut Window<'_>, delimiter: u8, found: &mut FoundAt<'_>) {
    // The reader takes the second half of a CRLF only with the next row.
    let lines_before = window.line - u64::from(!window.peek_line().ends_with("\r\n"));
    let mut reader = csv_reader(window, delimiter);
    let mut header = csv::StringRecord::new();
    let mut row = csv::StringRecord::new();
    loop {
        let line = lines_before + reader.position().line();
        match reader.read_record(&mut row) {
            Ok(true) => reader.get_mut().commit(0),
            Ok(false) => return,
            Err(_) => return found(line, Err(Skip::TooLarge)),
        }
        if header.is_empty() {
            header.clone_from(&row);
        }
        // Exports that were concatenated repeat the header.
        if row == header || row.iter().all(|it| it.trim().is_empty()) {
            continue;
        }
        let cells = |name: &str| {
            let column = header.iter().position(|it| is_column(it, name))?;
            present(Cow::Borrowed(row.get(column)?.trim()))
        };
        let found: &mut Found<'_> = &mut |event| found(line, event);
        if cells(AKS_COLUMN).is_some() {
            scan_aks_row(&cells, found);
        } else if cells(gke::METHOD_COLUMN).is_some() {
            gke::scan_row(&cells, found);
        } else {
            let event = EVENT_COLUMNS.into_iter().find_map(cells);
            document::scan_text(&event.unwrap_or_default(), 1, found);
        }
    }
}

/// The Azure CLI writes a missing value as `None`.
fn present(cell: Cow<'_, str>) -> Option<Cow<'_, str>> {
    (!matches!(&*cell, "" | "null" | "None")).then_some(cell)
}

/// Scans a row of the AKSAudit table. Its nested values are objects, or strings that contain them.
pub(super) fn scan_json_row(json: &str, found: &mut Found<'_>) {
    match serde_json::from_str::<HashMap<Text<'_>, &RawValue>>(json) {
        Ok(row) => scan_aks_row(&|name| present(unquoted(row.get(name).copied()?)), found),
        Err(error) => found(Err(Skip::json(&error))),
    }
}

fn scan_aks_row(cells: &Cells<'_, '_>, found: &mut Found<'_>) {
    if let Err(why) = visit_aks_row(cells, found) {
        found(Err(why));
    }
}

/// A cell that holds JSON, with its column for error messages.
struct JsonCell<'a> {
    column: &'static str,
    text: Option<Cow<'a, str>>,
}

fn visit_aks_row(cells: &Cells<'_, '_>, found: &mut Found<'_>) -> Result<(), Skip> {
    fn parse<'a, T: Deserialize<'a>>(cell: &'a JsonCell<'_>) -> Result<Option<T>, Skip> {
        let value = cell.text.as_deref().map(serde_json::from_str).transpose();
        value.map_err(|it| Skip::Cell(cell.column, Box::new(Skip::json(&it))))
    }
    let required = |name: &'static str| cells(name).ok_or(Skip::NoColumn(name));
    let optional = |name: &str| cells(name).unwrap_or_default();
    let [user, impersonated, status, sources, annotations] = [
        "User",
        "ImpersonatedUser",
        "ResponseStatus",
        "SourceIps",
        "Annotations",
    ]
    .map(|column| JsonCell {
        column,
        text: cells(column),
    });
    let user: Option<User<'_>> = parse(&user)?;
    let impersonated: Option<User<'_>> = parse(&impersonated)?;
    let status: Option<Status<'_>> = parse(&status)?;
    let sources: Vec<Text<'_>> = parse(&sources)?.unwrap_or_default();
    let at = time(&required("StageReceivedTime")?)?;
    found(Ok(&Logged {
        id: &optional("AuditId"),
        stage: Stage::named(&required("Stage")?),
        verb: &required("Verb")?,
        uri: &required(AKS_COLUMN)?,
        has_query: true,
        user: user.as_ref().map(User::who).unwrap_or_default(),
        impersonated: impersonated.as_ref().map(User::who),
        source: sources.first().map_or("", |it| it),
        agent: &optional("UserAgent"),
        code: status.as_ref().and_then(Status::code).unwrap_or(0),
        received: cells("RequestReceivedTime").map_or(Ok(at), |it| time(&it))?,
        at,
        annotations: &parse(&annotations)?.unwrap_or_default(),
    }));
    Ok(())
}

/// Log Analytics keeps times in UTC, and its exports may leave out the zone.
fn time(text: &str) -> Result<Duration, Skip> {
    document::time(text).or_else(|why| {
        // Locales that put the day first write "am" and "pm" in lower case.
        let civil = if text.ends_with('M') {
            DateTime::strptime(PORTAL_TIME, text.replace('\u{202f}', " "))
        } else {
            text.parse::<DateTime>()
        };
        let time = civil.and_then(|it| Offset::UTC.to_timestamp(it)).ok();
        time.and_then(|it| Duration::try_from(it.as_duration()).ok())
            .ok_or(why)
    })
}
