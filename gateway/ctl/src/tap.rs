//! `sluice tap`: prints the requests of a running gateway as they end, or searches its audit log.

mod period;
mod rows;
mod summary;

use std::error::Error;
use std::io::{ErrorKind, Write as _};
use std::num::NonZeroU64;

use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::Value;
use sluice_admin_api::tap::TapLine;
use sluice_core::runtime::clock;
use sluice_observe::profile::UNAUTHENTICATED_CLIENT;

use self::period::Period;
use self::rows::Rows;
use self::summary::Summary;
use super::admin_client::with_query;
use super::fleet::{TapError, TapLines};
use super::output::{OutputFormat, note};
use super::{ConnectionArgs, clusters};

/// The arguments of `sluice tap`.
#[derive(Clone, Debug, clap::Args)]
pub struct TapArgs {
    /// Search the audit logs from this time on: an age such as 10m, a local time such as 14:03 or
    /// '2026-03-01 14:03', or RFC 3339.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Search the audit logs up to this time. 14:03 includes that whole minute.
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Only this user. Repeatable; * matches any text, and --user=-NAME excludes.
    #[arg(long, value_name = "NAME")]
    user: Vec<String>,
    /// Only members of this group.
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// Only these verbs, such as list,watch.
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Only these resources, such as pods,deployments.apps.
    #[arg(long, value_delimiter = ',')]
    resource: Vec<String>,
    /// Only these namespaces.
    #[arg(short, long, value_delimiter = ',')]
    namespace: Vec<String>,
    /// Only this user agent, such as 'kubectl/*'.
    #[arg(long, value_name = "TEXT")]
    user_agent: Vec<String>,
    /// Only these clusters.
    #[arg(long, value_delimiter = ',')]
    cluster: Vec<String>,
    /// Only requests that were sent to these apiservers.
    #[arg(long, value_delimiter = ',', value_name = "URL")]
    endpoint: Vec<String>,
    /// Only these status codes, such as 429,5xx.
    #[arg(long, value_delimiter = ',')]
    code: Vec<String>,
    /// Only requests that these rules, breakers or guards decided or counted, such as limits/lists.
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    rule: Vec<String>,
    /// Only requests that drew from this bucket of a limit, or that it rejected.
    #[arg(long, value_name = "KEY")]
    bucket: Vec<String>,
    /// Only requests that the gateway rejected.
    #[arg(long)]
    rejected: bool,
    /// Only requests that took longer than this, such as 500ms. Leaves out watches.
    #[arg(long, value_name = "DURATION")]
    slower_than: Option<String>,
    /// Exit after this many requests.
    #[arg(long, value_name = "N")]
    count: Option<NonZeroU64>,
    /// Output format. JSON is one object per line.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl TapArgs {
    fn path(&self, period: Option<&Period>) -> String {
        // The requests that profiles count under this name have no user.
        let unauthorized = ["401".to_owned()];
        let client = if self.user == [UNAUTHENTICATED_CLIENT] && self.code.is_empty() {
            ("code", unauthorized.as_slice())
        } else {
            ("user", self.user.as_slice())
        };
        let since = period.and_then(|it| it.since).map(|it| it.to_string());
        let until = period.and_then(|it| it.until).map(|it| it.to_string());
        let lists = [
            ("since", since.as_slice()),
            ("until", until.as_slice()),
            client,
            ("group", &self.group),
            ("verb", &self.verb),
            ("resource", &self.resource),
            ("namespace", &self.namespace),
            ("userAgent", &self.user_agent),
            ("cluster", &self.cluster),
            ("endpoint", &self.endpoint),
            ("rule", &self.rule),
            ("bucket", &self.bucket),
            ("code", &self.code),
            ("slowerThan", self.slower_than.as_slice()),
        ];
        let pairs = lists
            .into_iter()
            .flat_map(|(key, values)| values.iter().map(move |it| (key, it.as_str())));
        let rejected = self.rejected.then_some(("rejected", "true"));
        with_query("/admin/v1/tap", pairs.chain(rejected))
    }
}

/// Prints requests until the count is reached, a search is over, or standard output is closed.
///
/// # Errors
/// If the stream cannot be opened, a live one ends, or a search is incomplete.
pub async fn run(args: TapArgs) -> Result<(), Box<dyn Error>> {
    let now = Timestamp::UNIX_EPOCH.checked_add(clock::wall())?;
    let period = Period::read(args.since.as_deref(), args.until.as_deref(), now)?;
    let admin = args.connection.open_all()?;
    let path = args.path(period.as_ref());
    // Together, so that a replica that is down delays the start only once.
    let (lines, known) = tokio::join!(
        Box::pin(admin.tap(&path)),
        Box::pin(clusters::of_gateway(&admin))
    );
    let lines = lines?;
    // The tap works without this list, and then names the cluster of every request.
    let known = known.unwrap_or_default();
    for name in &args.cluster {
        clusters::warn_if_unknown(name, &known);
    }
    match &period {
        Some(period) => note(format!("searching the audit log {period}")),
        None => note("waiting for requests; Ctrl-C stops"),
    }
    let rows = Rows {
        format: args.output,
        only_cluster: known.first().filter(|_| known.len() == 1).cloned(),
        shows_date: period.is_some(),
        shows_replica: admin.single().is_none(),
        shows_buckets: !args.rule.is_empty(),
        has_header: false,
    };
    print(&args, lines, rows).await
}

async fn print(args: &TapArgs, mut lines: TapLines, mut rows: Rows) -> Result<(), Box<dyn Error>> {
    let mut summary = Summary::new(!args.bucket.is_empty());
    while args
        .count
        .is_none_or(|count| summary.requests() < count.get())
    {
        let line = match lines.next().await {
            Err(TapError::Finished) => return Ok(summary.finish()?),
            line => line?,
        };
        let text = |field| line.get(field).and_then(Value::as_str);
        let replica = text("replica");
        if let Some(notice) = text("notice") {
            summary.add_notice(notice);
            continue;
        }
        match TapLine::deserialize(&line)? {
            TapLine::Request(entry) => {
                summary.add_request(&entry);
                let row = rows.render(&entry, replica)?;
                match summary.without_bar(|| std::io::stdout().write_all(row.as_bytes())) {
                    // As in `sluice tap | head`.
                    Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                    result => result?,
                }
            }
            TapLine::Dropped { dropped } => {
                let of = replica.map(|it| format!(" of {it}")).unwrap_or_default();
                note(format!(
                    "{dropped} requests{of} were not shown; use a narrower filter"
                ));
            }
            TapLine::Progress { progress } => summary.add_progress(replica, progress),
            TapLine::Coverage { coverage } => summary.add_coverage(replica, *coverage),
        }
    }
    if matches!(lines, TapLines::Search(_)) {
        summary.stop_early();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: TapArgs,
    }

    #[test]
    fn the_name_of_failed_authentications_selects_their_requests() {
        let path = |user: &str| {
            let line = <Line as clap::Parser>::try_parse_from(["tap", "--user", user]);
            line.unwrap().args.path(None)
        };
        assert_eq!(path(UNAUTHENTICATED_CLIENT), "/admin/v1/tap?code=401");
        assert_eq!(path("jane"), "/admin/v1/tap?user=jane");
    }
}
