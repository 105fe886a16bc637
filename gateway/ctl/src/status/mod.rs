//! `sluice status`: the health of a running gateway on one screen.

mod balancers;
#[cfg(test)]
mod merged_tests;
mod roll;

use std::error::Error;
use std::str::FromStr as _;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::TypedValueParser as _;
use futures_util::future::join_all;
use http::Method;
use http_body_util::{BodyExt as _, Limited};
use serde_json::{Value, json};
use sluice_admin_api::status::{
    self, Health, Line, ReadError, Readiness, Routes, Section, SectionName,
};
use sluice_config::TimeSpan;
use sluice_core::runtime::clock;
use sluice_core::text::printable;

use self::roll::Roll;
use super::fleet::{Fleet, Replica};
use super::output::{OutputFormat, elide, print, structured};
use super::{AdminClientError, ConnectionArgs};

/// The lines of a section, unless it has more problems. `-o json` has all of them.
const LINES_MAX: usize = 3;
const PROBLEMS_MAX: usize = 10;

/// Of a line that needs no attention. A problem is never shortened.
const LINE_CHARS_MAX: usize = 180;

/// As long as other reads wait for a replica.
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);

/// `/readyz` has one line for each of a few checks.
const READINESS_BYTES_MAX: usize = 64 << 10;

/// The arguments of `sluice status`.
#[derive(Clone, Debug, clap::Args)]
pub struct StatusArgs {
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    /// Wait up to this long, by default 2m, until nothing needs attention but what a rolling restart can go past: a pending restart, trips, latches, errors that have passed, and globalLimits that differ.
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "2m")]
    #[arg(value_parser = TimeSpan::from_str.map(TimeSpan::get))]
    wait: Option<Duration>,
}

fn render(section: &Section) -> String {
    let problems = section.lines.iter().filter(|line| line.needs_attention);
    let shown = problems.count().clamp(LINES_MAX, PROBLEMS_MAX);
    let mut title = printable(&format!("{}:", section.name));
    // These notes list every apiserver, or end with a command to copy.
    let chars_max = match section.name {
        SectionName::Apiservers => usize::MAX,
        _ => LINE_CHARS_MAX,
    };
    let mut rows = Vec::new();
    let mut lines = section.lines.iter().take(shown).peekable();
    while let Some(line) = lines.next() {
        let (mut mark, mut text) = if line.needs_attention {
            ('!', line.text.clone())
        } else {
            (' ', elide(&line.text.replace('\n', " "), chars_max))
        };
        // Problems with the same fix share it.
        if lines.peek().is_none_or(|next| next.fix != line.fix) {
            text.extend(line.fix.iter().map(|fix| format!("\nfix: {fix}")));
        }
        for part in text.lines().map(printable) {
            rows.push(format!("{mark} {:<12}{part}", std::mem::take(&mut title)));
            mark = ' ';
        }
    }
    let last = section.lines.iter().take(shown).next_back();
    let ends_with_fix = last.is_some_and(|line| line.fix.is_some());
    match section.lines.len().saturating_sub(shown) {
        0 => format!("{}\n", rows.join("\n")),
        // After a fix, the number would seem to be part of it.
        more if ends_with_fix => format!("{}\n{:14}(and {more} more)\n", rows.join("\n"), ""),
        more => format!("{} (and {more} more)\n", rows.join("\n")),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("needs attention: {}", .0.join(", "))]
struct NeedsAttention(Vec<String>);

/// Prints the health of all replicas.
///
/// # Errors
/// If something needs attention, or no replica responds.
pub async fn run(args: StatusArgs) -> Result<(), Box<dyn Error>> {
    let fleet = args.connection.open_all()?;
    let began = clock::now();
    let mut roll = args.wait.map(Roll::new);
    let health = loop {
        let mut result = check(&args, &fleet).await;
        if let Some((roll, health)) = roll.as_mut().zip(result.as_mut().ok()) {
            Box::pin(roll.excuse(&fleet, health)).await;
        }
        let is_healthy = result.as_ref().is_ok_and(|health| !health.needs_attention);
        if is_healthy || clock::since(began) >= args.wait.unwrap_or_default() {
            break result?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let text = structured(args.output, &json!(health));
    let text = text.unwrap_or_else(|| health.sections.iter().map(render).collect());
    print(&text)?;
    let failing = health
        .sections
        .iter()
        .filter(|section| section.needs_attention());
    let failing: Vec<_> = failing
        .map(|section| printable(&section.name.to_string()))
        .collect();
    if failing.is_empty() {
        Ok(())
    } else {
        Err(NeedsAttention(failing).into())
    }
}

/// The replicas' health, and what only the operator's machine can see.
async fn check(args: &StatusArgs, fleet: &Fleet) -> Result<Health, AdminClientError> {
    let (mut config, readiness) = read_replicas(fleet).await?;
    // A script that restarts replicas in turn must not wait for those that it has yet to restart.
    let pending = args.wait.and(config.get_mut("restartNeeded"));
    let is_pending = pending.is_some_and(|flag| std::mem::replace(flag, json!(false)) == true);
    let balancers = Box::pin(balancers::ask_all(&args.connection)).await?;
    let mut health = Box::pin(status::collect_with(fleet, config, readiness, &balancers)).await;
    if is_pending {
        let text = "a changed configuration file or audit policy still needs a restart";
        health.add(SectionName::Reload, Line::new(false, text));
    }
    if let Some(line) = super::compare::unpushed(&args.connection, fleet).await {
        health.add(SectionName::Reload, line);
    }
    Ok(health)
}

impl Routes for Fleet {
    async fn read(&self, route: &str) -> Result<Value, ReadError> {
        let response = Fleet::read(self, &format!("/admin/v1/{route}")).await;
        response.map_err(|error| ReadError {
            code: error.code(),
            message: error.to_string(),
        })
    }
}

/// The health of all replicas, for the dashboard's proxy.
pub(super) async fn read(fleet: &Fleet) -> Result<Health, AdminClientError> {
    let (config, readiness) = read_replicas(fleet).await?;
    Ok(Box::pin(status::collect(fleet, config, readiness)).await)
}

async fn read_replicas(fleet: &Fleet) -> Result<(Value, Vec<Readiness>), AdminClientError> {
    let replicas = fleet.replicas().await;
    let checks = join_all(replicas.iter().map(|replica| problem(replica)));
    let (config, problems) = tokio::join!(fleet.read("/admin/v1/config"), checks);
    // If this fails on every replica, its error says more than a page of unknown sections would.
    let config = config?;
    let readiness = replicas
        .iter()
        .zip(problems)
        .map(|(replica, problem)| Readiness::new(replica.name.clone(), problem, &config))
        .collect();
    Ok((config, readiness))
}

async fn problem(replica: &Replica) -> Option<String> {
    match tokio::time::timeout(READINESS_TIMEOUT, failed_checks(replica)).await {
        Ok(Ok(failed)) => failed,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!("no response within {READINESS_TIMEOUT:?}")),
    }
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
    fn the_number_of_notes_that_are_left_out_is_no_part_of_a_fix() {
        let note = |number| Line {
            fix: Some(format!("restore {number}")),
            ..Line::new(false, "deleted")
        };
        let printed = render(&Section {
            name: SectionName::Deletions,
            lines: (1..=9).map(note).collect(),
        });
        let end = "fix: restore 3\n              (and 6 more)\n";
        assert!(printed.ends_with(end), "{printed}");
    }

    #[test]
    fn a_long_note_about_the_apiservers_is_shown_whole() {
        let is_whole = |name| {
            let lines = vec![Line::new(false, "x".repeat(LINE_CHARS_MAX) + "; run it")];
            !render(&Section { name, lines }).contains("...")
        };
        assert!(is_whole(SectionName::Apiservers));
        assert!(!is_whole(SectionName::Errors));
    }

    #[test]
    fn a_long_section_is_shortened_but_shows_its_problem_in_full_as_plain_text() {
        let cause = "x".repeat(300);
        let mut lines = vec![Line::problem(format!("bad\u{1b}[2J\n{cause}"), "retry")];
        lines.extend((0..50).map(|_| Line::new(false, "fine")));
        let rows = [
            "! Cache:      bad?[2J",
            &cause,
            "fix: retry",
            "fine",
            "fine (and 48 more)\n",
        ];
        assert_eq!(
            render(&Section {
                name: SectionName::Cache,
                lines
            }),
            rows.join("\n              ")
        );
    }
}
