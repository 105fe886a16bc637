//! `sluice status`: the health of a running gateway on one screen.
//!
//! Each section comes from its own admin routes, so one that fails does not hide the others.

mod sections;

use std::error::Error;
use std::io::Write as _;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Method;
use http_body_util::{BodyExt as _, Limited};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::ConnectionArgs;
use super::fleet::{self, Fleet, Replica};
use super::output::{OutputFormat, elide, printable, structured};

/// Seven sections of this many lines fit on a terminal of 24.
const SECTION_LINES_MAX: usize = 3;

/// Enough for an error with its file and line. `-o json` has the whole text.
const LINE_CHARS_MAX: usize = 180;

/// As long as other reads wait for a replica.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);

/// `/readyz` has one line for each of a few checks.
const READINESS_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line {
    text: String,
    needs_attention: bool,
}

impl Line {
    fn new(needs_attention: bool, text: impl Into<String>) -> Self {
        let text = text.into();
        Line {
            text,
            needs_attention,
        }
    }

    fn info(text: impl Into<String>) -> Self {
        Line::new(false, text)
    }

    fn problem(text: impl Into<String>) -> Self {
        Line::new(true, text)
    }
}

#[derive(Serialize)]
struct Section {
    name: &'static str,
    lines: Vec<Line>,
}

impl Section {
    /// Puts the problems first, so that shortening does not hide them.
    fn new(name: &'static str, mut lines: Vec<Line>, if_empty: &str) -> Self {
        lines.sort_by_key(|line| !line.needs_attention);
        if lines.is_empty() {
            lines.push(Line::info(if_empty));
        }
        Section { name, lines }
    }

    fn needs_attention(&self) -> bool {
        self.lines.iter().any(|line| line.needs_attention)
    }

    fn render(&self) -> String {
        let (mut title, mut rows) = (format!("{}:", self.name), Vec::new());
        for line in self.lines.iter().take(SECTION_LINES_MAX) {
            let mark = if line.needs_attention { '!' } else { ' ' };
            let text = line.text.lines().next().unwrap_or_default();
            let text = printable(&elide(text, LINE_CHARS_MAX));
            rows.push(format!("{mark} {:<12}{text}", std::mem::take(&mut title)));
        }
        match self.lines.len() - rows.len() {
            0 => format!("{}\n", rows.join("\n")),
            more => format!("{} (and {more} more)\n", rows.join("\n")),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("needs attention: {}", .0.join(", "))]
struct NeedsAttention(Vec<&'static str>);

pub(super) async fn run(args: StatusArgs) -> Result<(), Box<dyn Error>> {
    let fleet = args.connection.open_all()?;
    // If this fails on every replica, its error says more than seven unknown sections would.
    let config = fleet.read("/admin/v1/config").await?;
    let missing = fleet::missing(&config);
    let (replicas, mut endpoints, overloaded, breakers, cache, mut etcd, store, errors) = tokio::join!(
        replicas(&fleet, missing),
        read(&fleet, "endpoints", sections::apiservers),
        read(&fleet, "overload", sections::overloaded),
        read(&fleet, "breakers", sections::breakers),
        read(&fleet, "cache", sections::cache),
        read(&fleet, "overload", sections::etcd),
        read(&fleet, "metastore", sections::metastore),
        read(&fleet, "errors", sections::errors),
    );
    endpoints.extend(overloaded);
    etcd.extend(store);
    let all = [
        Section::new("Replicas", replicas, "none"),
        Section::new("Apiservers", endpoints, "none"),
        Section::new(
            "Reload",
            sections::reload(serde_json::from_value(config)?),
            "none",
        ),
        Section::new("Breakers", breakers, "all closed"),
        Section::new("Cache", cache, "nothing is cached"),
        Section::new(
            "etcd",
            etcd,
            "not monitored; set spec.etcd in an OverloadPolicy",
        ),
        Section::new("Errors", errors, "none from apiservers in 5 minutes"),
    ];
    let failing = all.iter().filter(|section| section.needs_attention());
    let failing: Vec<_> = failing.map(|section| section.name).collect();
    let status = json!({ "needsAttention": !failing.is_empty(), "sections": all });
    let text = structured(args.output, &status);
    let text = text.unwrap_or_else(|| all.iter().map(Section::render).collect());
    std::io::stdout().write_all(text.as_bytes())?;
    match failing.is_empty() {
        true => Ok(()),
        false => Err(NeedsAttention(failing).into()),
    }
}

async fn read<T: DeserializeOwned>(
    fleet: &Fleet,
    route: &str,
    describe: fn(T) -> Vec<Line>,
) -> Vec<Line> {
    let response = fleet.read(&format!("/admin/v1/{route}")).await;
    match response.map(serde_json::from_value) {
        Ok(Ok(response)) => describe(response),
        Ok(Err(error)) => vec![Line::problem(format!("unexpected response: {error}"))],
        Err(error) => vec![Line::problem(format!("unknown: {error}"))],
    }
}

/// `missing` describes the replicas that did not return their configuration.
async fn replicas(fleet: &Fleet, missing: Vec<String>) -> Vec<Line> {
    let replicas = fleet.replicas().await;
    let checks = replicas.iter().map(async |replica| {
        let problem = match tokio::time::timeout(READINESS_TIMEOUT, failed_checks(replica)).await {
            Ok(Ok(failed)) => failed?,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {READINESS_TIMEOUT:?}"),
        };
        Some(Line::problem(format!("{}: {problem}", replica.name)))
    });
    let mut lines: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    let (ready, all) = (replicas.len() - lines.len(), replicas.len());
    if lines.is_empty() {
        // `/readyz` needs no credentials, so a ready replica can still have rejected ours.
        lines.extend(missing.into_iter().map(Line::problem));
    }
    lines.insert(0, Line::new(ready < all, format!("{ready} of {all} ready")));
    lines
}

/// `None` if the replica is ready.
async fn failed_checks(replica: &Replica) -> Result<Option<String>, Box<dyn Error + Send + Sync>> {
    let response = replica
        .client()?
        .forward(Method::GET, "/readyz", Bytes::new())
        .await?;
    if response.status().is_success() {
        return Ok(None);
    }
    let body = Limited::new(response.into_body(), READINESS_BYTES_MAX);
    let body = body.collect().await?.to_bytes();
    let text = String::from_utf8_lossy(&body);
    let failed = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("[-]")));
    Ok(Some(format!("not ready: {}", failed.join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_section_is_shortened_and_shows_its_problem_as_plain_text() {
        let mut lines: Vec<_> = (0..50).map(|_| Line::info("fine")).collect();
        lines.push(Line::problem("bad\u{1b}[2J\nsecond line"));
        assert_eq!(
            Section::new("Cache", lines, "").render(),
            "! Cache:      bad?[2J\n              fine\n              fine (and 48 more)\n"
        );
    }
}
