//! `--audit`: reads audit logs with a progress bar, and reports what was skipped.

use std::path::PathBuf;

use sluice_core::text::{plural, printable, timestamp};
use sluice_migrate::Report as _;
use sluice_observe::audit_log::{BadLine, Entry, LogError, LogFiles, LogSummary, Ordered, Request};

use super::output::note;
use super::progress::Progress;

/// A smaller log is read before a progress bar could be seen.
pub(crate) const QUIET_BYTES_MAX: u64 = 16 << 20;

/// Files that are named in warnings of one kind.
const FILES_NAMED_MAX: usize = 10;

/// Why audit logs gave no requests.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    /// A file cannot be read.
    #[error(transparent)]
    Read(#[from] LogError),
    #[error(
        "found no audit events; expected audit.k8s.io JSON lines, or an export of EKS (with @message), GKE, AKS or Loki"
    )]
    /// The files are not audit logs.
    NoEvents,
    /// No event is that of a response to a user.
    #[error("found {}, but none with a user at stage ResponseStarted or ResponseComplete", plural(*events, "audit event"))]
    NoRequests {
        /// The number of events.
        events: u64,
    },
}

/// Reads requests in the order in which they were logged.
///
/// # Errors
/// If a file cannot be read, or there is no request.
pub fn read(
    paths: &[PathBuf],
    visit: &mut dyn FnMut(&Entry<'_>),
) -> Result<LogSummary, AuditError> {
    let files = LogFiles::open(paths)?;
    let progress = Progress::default();
    let size = files.size();
    if size.is_none_or(|it| it > QUIET_BYTES_MAX) {
        progress.begin("reading", "MiB", size.map(|it| it >> 20));
    }
    let summary = files.read(&|bytes| progress.at(bytes >> 20, 0), visit);
    progress.end();
    let summary = summary?;
    let place = |it: &BadLine| format!("{}:{}: {}", it.file, it.line, it.error);
    if let Some(first) = &summary.first_bad_line {
        let lines = plural(summary.bad_lines, "bad line");
        warn(&format!("skipped {lines}; the first is {}", place(first)));
    }
    warn_of_files(&summary.incomplete_files, |line| {
        format!("a file ends early, at {}", place(line))
    });
    warn_of_files(&summary.skipped_files, |skipped| {
        format!("skipped {}: {}", skipped.file, skipped.error)
    });
    if summary.duplicates > 0 {
        let events = plural(summary.duplicates, "duplicate event");
        note(format!("note: ignored {events}"));
    }
    if summary.clusters.len() > 1 {
        let names: Vec<&str> = summary.clusters.iter().map(String::as_str).collect();
        warn(&format!(
            "the requests of several clusters ({}) are counted together",
            names.join(", ")
        ));
    }
    match (summary.requests, summary.events) {
        (0, 0) => Err(AuditError::NoEvents),
        (0, events) => Err(AuditError::NoRequests { events }),
        _ => Ok(summary),
    }
}

/// As [`read`], in the order in which the requests arrived.
///
/// # Errors
/// As [`read`].
pub fn replay(paths: &[PathBuf], visit: impl FnMut(&Request)) -> Result<LogSummary, AuditError> {
    let mut ordered = Ordered::new(visit);
    let summary = read(paths, &mut |entry| ordered.push(entry))?;
    let late = ordered.finish();
    if late > 0 {
        warn(&format!(
            "{} took more than a minute, and count later than they arrived",
            plural(late, "request")
        ));
    }
    Ok(summary)
}

fn warn_of_files(files: &[BadLine], describe: impl Fn(&BadLine) -> String) {
    files
        .iter()
        .take(FILES_NAMED_MAX)
        .for_each(|it| warn(&describe(it)));
    if files.len() > FILES_NAMED_MAX {
        let rest = plural((files.len() - FILES_NAMED_MAX) as u64, "more file");
        warn(&format!("and {rest}; -o json lists them"));
    }
}

/// Prints a warning, whose text may come from a client.
pub fn warn(text: &str) {
    note(format!("warning: {}", printable(text)));
}

/// The size and the time span of a log.
pub fn describe(log: &LogSummary) -> String {
    let [from, to] = [log.from, log.to].map(|it| timestamp(it.unwrap_or(0)));
    format!("{} from {from} to {to}", plural(log.requests, "request"))
}
