//! `sluice top`: the clients of a running gateway, by load.

use std::error::Error;
use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::BinaryBytes;
use serde_json::from_value;
use sluice_observe::profile::{ClientList, ClientSummary, Traffic};
use sluice_policy::overload::Status;

use super::ConnectionArgs;
use super::fleet::{self, Fleet};
use super::keyboard;
use super::output::{OutputFormat, elide, print, printable, structured, table};
use super::overload::etcd_line;
use super::profile::{baseline, number, objects};

const TABLE_ROWS: usize = 20;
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

/// What a narrow terminal keeps for the last column, unless names would get less than `NAME_WIDTH`.
const REQUEST_WIDTH: usize = 16;
const NAME_WIDTH: usize = 32;
const NAME_WIDTH_MIN: usize = 12;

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
    let columns = || Some(usize::from(terminal.size().1));
    // Unless a number was given, the objects stay on the screen.
    let fitting = usize::from(terminal.size().0).saturating_sub(OTHER_LINES);
    let limit = args.limit.unwrap_or(fitting.clamp(OBJECT_ROWS, TABLE_ROWS));
    let first = screen(&admin, limit, columns()).await?;
    let next = async || screen(&admin, limit, columns()).await;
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
    let terminal = console::Term::stdout();
    loop {
        let (height, width) = terminal.size();
        let lines = text.lines().take(usize::from(height).saturating_sub(1));
        let lines: Vec<_> = lines
            .map(|it| console::truncate_str(it, width.into(), ""))
            .collect();
        terminal.clear_screen()?;
        terminal.write_line(&lines.join("\n"))?;
        tokio::time::sleep(interval).await;
        // A gateway that restarts should not end the view.
        let next = next().await;
        text = next.unwrap_or_else(|error| printable(&format!("retrying: {error}")));
    }
}

fn path(limit: usize) -> String {
    format!("/admin/v1/clients?limit={limit}")
}

/// With a `width`, names are shortened so that the numbers stay on the screen.
async fn screen(
    admin: &Fleet,
    limit: usize,
    width: Option<usize>,
) -> Result<String, Box<dyn Error>> {
    let path = path(limit);
    let (clients, traffic, etcd) = tokio::join!(
        admin.read(&path),
        admin.read("/admin/v1/traffic"),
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
    text += &etcd.unwrap_or_default();
    for it in &traffic.anomalies {
        let room = width.map(|all| all.saturating_sub(it.anomaly.reason.len() + 3).max(all / 2));
        let client = shorten(&it.client, room.unwrap_or(usize::MAX));
        text += &printable(&format!("! {client} {}", it.anomaly.reason));
        text.push('\n');
    }
    let mut rows: Vec<_> = clients.items.iter().map(cells).collect();
    if let Some(width) = width {
        shorten_names(&mut rows, width);
    }
    let objects = objects(&clients.objects, OBJECT_ROWS);
    Ok(format!("{text}\n{}{objects}", table(HEAD, &rows)))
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

fn shorten_names(rows: &mut [[String; 9]], width: usize) {
    let fits = |line: &str| line.chars().count() <= width;
    if table(HEAD, rows).lines().all(fits) {
        return;
    }
    let column_width = |(column, title): (usize, &&str)| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(String::len).fold(title.len(), usize::max) + 2
    };
    let numbers = HEAD.iter().enumerate().take(HEAD.len() - 1).skip(1);
    let free = width.saturating_sub(numbers.map(column_width).sum());
    let room = free.saturating_sub(REQUEST_WIDTH).max(free.min(NAME_WIDTH));
    for [name, ..] in rows {
        *name = elide(&abbreviate(name), room.max(NAME_WIDTH_MIN));
    }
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
            let mut rows = [row.map(str::to_owned)];
            shorten_names(&mut rows, width);
            assert_eq!(rows[0][0], shown, "at {width} columns");
        }
        assert_eq!(shorten(name, 31), name);
        assert_eq!(shorten(name, 30), "*:ops:agent");
    }

    #[test]
    fn a_long_name_leaves_the_numbers_on_the_screen() {
        let name = format!("arn:aws:sts::1:assumed-role/{}/jane", "x".repeat(200));
        for width in [80, 100, 160] {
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
            let mut rows = [row.map(str::to_owned)];
            shorten_names(&mut rows, width);
            let text = table(HEAD, &rows);
            assert!(
                text.find("WATCHES").unwrap() + "WATCHES".len() <= width,
                "{text}"
            );
            assert!(
                text.contains("\narn:") && text.contains("/jane  800 !"),
                "{text}"
            );
        }
    }
}
