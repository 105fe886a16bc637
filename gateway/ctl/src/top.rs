//! `sluice top`: the clients of a running gateway, by load.

use std::error::Error;
use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::BinaryBytes;
use serde_json::{Value, from_value};
use sluice_observe::profile::{ClientList, ClientSummary, Traffic};
use sluice_policy::breakers::{BreakerFilter, BreakerRow};
use sluice_policy::overload::Status;

use super::ConnectionArgs;
use super::fleet::{self, Fleet};
use super::keyboard;
use super::output::{OutputFormat, columns, elide, print, printable, structured, table};
use super::overload::etcd_line;
use super::profile::{baseline, number, objects};

const TABLE_ROWS: usize = 20;
const BREAKER_ROWS: usize = 5;
const OBJECT_ROWS: usize = 5;
/// The totals, the headings, the objects and two warnings.
const OTHER_LINES: usize = OBJECT_ROWS + 9;
const STRUCTURED_ROWS: usize = 1000;

const HEAD: [&str; 9] = [
    "CLIENT",
    "LOAD",
    "BASELINE",
    "REQ/S",
    "SENT/S",
    "STORED/S",
    "REJECTED/S",
    "WATCHES",
    "TOP REQUEST",
];

/// The terminal width from which each column is shown, which leaves about 40 for the two texts.
const SHOWN_FROM: [usize; 9] = [0, 0, 110, 0, 0, 90, 0, 100, 0];
const TEXT_WIDTH_MIN: usize = 12;

#[derive(Clone, Debug, clap::Args)]
pub struct TopArgs {
    /// Number of clients to show. Default: 20 in a table, otherwise 1000.
    #[arg(short = 'n', long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Seconds between refreshes.
    #[arg(long, default_value_t = 2, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Print once and exit, as when the output is not a terminal.
    #[arg(long)]
    once: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub async fn run(args: TopArgs) -> Result<(), Box<dyn Error>> {
    let admin = args.connection.open_all()?;
    if args.output != OutputFormat::Table {
        let clients = admin
            .get(&path(args.limit.unwrap_or(STRUCTURED_ROWS)))
            .await?;
        let text = structured(args.output, &clients).unwrap_or_default();
        return Ok(print(&text)?);
    }
    let limit = args.limit.unwrap_or(TABLE_ROWS);
    if args.once || !std::io::stdout().is_terminal() {
        return Ok(print(&screen(&admin, limit, None).await?)?);
    }
    let terminal = console::Term::stdout();
    let width = || Some(usize::from(terminal.size().1));
    // Unless a number was given, the objects stay on the screen.
    let fitting = usize::from(terminal.size().0).saturating_sub(OTHER_LINES);
    let limit = args.limit.unwrap_or(fitting.clamp(OBJECT_ROWS, TABLE_ROWS));
    let first = screen(&admin, limit, width()).await?;
    let next = async || screen(&admin, limit, width()).await;
    tokio::select! {
        biased; // the terminal is ready for `q` before the first screen appears
        quit = keyboard::wait_for_quit() => Ok(quit?),
        failed = refresh(first, next, Duration::from_secs(args.interval)) => Ok(failed?),
    }
}

/// Shows `text` and then each next screen, until the terminal fails.
async fn refresh(
    mut text: String,
    next: impl AsyncFn() -> Result<String, Box<dyn Error>>,
    interval: Duration,
) -> std::io::Result<()> {
    let terminal = console::Term::buffered_stdout();
    terminal.clear_screen()?;
    loop {
        let (height, width) = terminal.size();
        let lines = text.lines().take(usize::from(height).saturating_sub(1));
        // Overwritten line by line, because terminals move a cleared screen to the scrollback.
        terminal.move_cursor_to(0, 0)?;
        for line in lines {
            terminal.clear_line()?;
            terminal.write_line(&console::truncate_str(line, width.into(), ""))?;
        }
        terminal.clear_to_end_of_screen()?;
        terminal.flush()?;
        tokio::time::sleep(interval).await;
        // A gateway that restarts should not end the view.
        let next = next().await;
        text = next.unwrap_or_else(|error| printable(&format!("retrying: {error}")));
    }
}

fn path(limit: usize) -> String {
    format!("/admin/v1/clients?limit={limit}")
}

/// With a `width`, the table of clients is made to fit.
async fn screen(
    admin: &Fleet,
    limit: usize,
    width: Option<usize>,
) -> Result<String, Box<dyn Error>> {
    let path = path(limit);
    let (clients, traffic, breakers, etcd) = tokio::join!(
        admin.read(&path),
        admin.read("/admin/v1/traffic"),
        Box::pin(breaker_lines(admin)),
        Box::pin(etcd_lines(admin))
    );
    let (clients, traffic) = (clients?, traffic?);
    let mut missing = fleet::missing(&clients);
    if missing.is_empty() {
        missing = fleet::missing(&traffic);
    }
    let replicas = fleet::coverage(&clients).map(|it| format!("replicas: {it}   "));
    let (clients, mut traffic): (ClientList, Traffic) =
        (from_value(clients)?, from_value(traffic)?);
    if replicas.is_some() {
        // Only the list can tell which clients use several replicas.
        traffic.clients = clients.total;
    }
    let mut text = format!(
        "{}clients: {}   requests/s: {}   rejected/s: {}   errors/s: {}   open watches: {}\n",
        replicas.unwrap_or_default(),
        traffic.clients,
        number(traffic.rate_per_second),
        number(traffic.rejected_per_second),
        number(traffic.errors_per_second),
        traffic.open_watches,
    );
    // Before the table, where a small terminal still shows them.
    for it in &missing {
        text += &format!("! {}\n", printable(it));
    }
    for line in breakers.unwrap_or_else(|error| vec![format!("breakers unknown: {error}")]) {
        text += &format!("! {}\n", printable(&line));
    }
    text += &etcd.unwrap_or_default();
    for it in &traffic.anomalies {
        let room = width.map(|all| all.saturating_sub(it.anomaly.reason.len() + 3).max(all / 2));
        let client = shorten(&it.client, room.unwrap_or(usize::MAX));
        text += &printable(&format!("! {client} {}", it.anomaly.reason));
        text.push('\n');
    }
    let rows = fitted_table(clients.items.iter().map(cells).collect(), width);
    let objects = objects(&clients.objects, OBJECT_ROWS);
    Ok(format!("{text}\n{rows}{objects}"))
}

async fn breaker_lines(admin: &Fleet) -> Result<Vec<String>, Box<dyn Error + Send + Sync>> {
    let response = admin.read("/admin/v1/breakers").await?;
    let items: Vec<Value> = from_value(response.get("items").cloned().unwrap_or_default())?;
    let mut lines = Vec::new();
    for item in items.iter().take(BREAKER_ROWS) {
        let row: BreakerRow = from_value(item.clone())?;
        let is_filtered = BreakerFilter::default() != from_value(item.clone())?;
        let filter = if is_filtered { " (filtered)" } else { "" };
        let origin = fleet::partial_origin(&response, item);
        lines.push(format!(
            "breaker of {} {}{filter} admits {}%{origin}: {}",
            row.scope, row.name, row.admitting_percent, row.reason
        ));
    }
    if items.len() > BREAKER_ROWS {
        lines.push(format!("`sluice breaker list` shows all {}", items.len()));
    }
    Ok(lines)
}

async fn etcd_lines(admin: &Fleet) -> Option<String> {
    let mut response = admin.read("/admin/v1/overload").await.ok()?;
    let clusters: Vec<Status> = from_value(response.get_mut("items")?.take()).ok()?;
    let line = |status: &Status| {
        let etcd = status.etcd.as_ref()?;
        let mark = if etcd.needs_attention() { "! " } else { "" };
        Some(format!(
            "{mark}etcd of {}: {}\n",
            status.cluster,
            etcd_line(etcd)
        ))
    };
    Some(clusters.iter().filter_map(line).collect())
}

/// A service account as its namespace and name. The `*` keeps it valid in a trip or a rule.
fn abbreviate(name: &str) -> String {
    let account = name.strip_prefix("system:serviceaccount:");
    account.map_or_else(|| name.to_owned(), |account| format!("*:{account}"))
}

fn shorten(name: &str, width: usize) -> String {
    match name.chars().count() <= width {
        true => name.to_owned(),
        false => elide(&abbreviate(name), width),
    }
}

/// A table that is too wide loses some numbers, and its first and last column share what is left.
fn fitted_table(mut rows: Vec<[String; 9]>, width: Option<usize>) -> String {
    let whole = table(HEAD, &rows);
    let is_exceeded = |width: &usize| whole.lines().any(|line| line.chars().count() > *width);
    let Some(width) = width.filter(is_exceeded) else {
        return whole;
    };
    let mut widths = HEAD.map(str::len);
    for row in &mut rows {
        row[0] = abbreviate(&row[0]);
        for (widest, cell) in widths.iter_mut().zip(row) {
            *widest = cell.chars().count().max(*widest);
        }
    }
    let [names, .., requests] = widths;
    let needed: usize = shown(widths, width).iter().map(|cell| cell + 2).sum();
    let free = width.saturating_sub(needed - 2 - names - requests);
    let names = names.min(free - requests.min(free / 2));
    for [name, .., request] in &mut rows {
        *name = elide(name, names.max(TEXT_WIDTH_MIN));
        *request = elide(request, (free - names).max(TEXT_WIDTH_MIN));
    }
    let rows = Vec::from_iter(rows.into_iter().map(|row| shown(row, width)));
    columns(&shown(HEAD, width), &rows)
}

fn shown<T>(row: [T; 9], width: usize) -> Vec<T> {
    let cells = row.into_iter().zip(SHOWN_FROM);
    Vec::from_iter(cells.filter_map(|(cell, from)| (width >= from).then_some(cell)))
}

#[expect(clippy::cast_possible_truncation, reason = "a rate for display")]
fn cells(client: &ClientSummary) -> [String; 9] {
    let flag = if client.anomaly.is_some() { " !" } else { "" };
    [
        client.client.clone(),
        number(client.load) + flag,
        baseline(client),
        number(client.rate_per_second),
        BinaryBytes(client.bytes_per_second as u64).to_string(),
        BinaryBytes(client.stored_bytes_per_second as u64).to_string(),
        number(client.rejected_per_second),
        client.open_watches.to_string(),
        client.top_request.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_account_loses_its_prefix_before_anything_is_cut() {
        let name = "system:serviceaccount:ops:agent";
        for (width, shown) in [(120, name), (100, "*:ops:agent"), (80, "*:ops:agent")] {
            let row = [name, "80", "2", "80", "6 MiB", "0 B", "0", "7", "list pods"];
            let text = fitted_table(vec![row.map(str::to_owned)], Some(width));
            assert!(text.contains(&format!("\n{shown}  ")), "{text}");
        }
        assert_eq!(shorten(name, 31), name);
        assert_eq!(shorten(name, 30), "*:ops:agent");
    }

    #[test]
    fn a_long_name_leaves_the_last_column_on_the_screen() {
        let name = format!("arn:aws:sts::1:assumed-role/{}/jane", "x".repeat(200));
        for width in 80..=160 {
            let row = [
                &name,
                "800 !",
                "2.0",
                "80.0",
                "120.00 MiB",
                "0 B",
                "0",
                "7",
                "list pods",
            ];
            let mut rows = vec![row.map(str::to_owned); 2];
            rows[0][8] = "list customresourcedefinitions.apiextensions.k8s.io".to_owned();
            let text = fitted_table(rows, Some(width));
            assert!(text.lines().all(|line| line.len() <= width), "{text}");
            assert!(
                text.contains("TOP REQUEST\n") && text.ends_with("list pods\n"),
                "{text}"
            );
            assert!(
                text.contains("\narn:") && text.contains("/jane  800 !"),
                "{text}"
            );
        }
    }
}
