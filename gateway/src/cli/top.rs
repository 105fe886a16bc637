//! `sluice top`: the clients of a running gateway, by load.

use std::error::Error;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use serde_json::from_value;
use sluice_observe::profile::{ClientList, ClientSummary, Traffic};

use super::output::{OutputFormat, printable, structured, table};
use super::profile::render::{baseline, number};
use super::{AdminClient, ConnectionArgs};

const TABLE_ROWS: usize = 20;
const STRUCTURED_ROWS: usize = 1000;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct TopArgs {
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

pub(super) async fn run(args: TopArgs) -> Result<(), Box<dyn Error>> {
    let admin = args.connection.open()?;
    let mut out = std::io::stdout();
    if args.output != OutputFormat::Table {
        let clients = admin
            .get(&path(args.limit.unwrap_or(STRUCTURED_ROWS)))
            .await?;
        let text = structured(args.output, &clients).unwrap_or_default();
        return Ok(out.write_all(text.as_bytes())?);
    }
    let limit = args.limit.unwrap_or(TABLE_ROWS);
    let mut text = screen(&admin, limit).await?;
    if args.once || !out.is_terminal() {
        return Ok(out.write_all(text.as_bytes())?);
    }
    let terminal = console::Term::stdout();
    loop {
        let (height, width) = terminal.size();
        let lines = text.lines().take(usize::from(height).saturating_sub(1));
        let lines: Vec<_> = lines
            .map(|it| console::truncate_str(it, width.into(), ""))
            .collect();
        terminal.clear_screen()?;
        terminal.write_line(&lines.join("\n"))?;
        tokio::time::sleep(Duration::from_secs(args.interval)).await;
        // A gateway that restarts should not end the view.
        let next = screen(&admin, limit).await;
        text = next.unwrap_or_else(|error| printable(&format!("retrying: {error}")));
    }
}

fn path(limit: usize) -> String {
    format!("/admin/v1/clients?limit={limit}")
}

async fn screen(admin: &AdminClient, limit: usize) -> Result<String, Box<dyn Error>> {
    let clients: ClientList = from_value(admin.get(&path(limit)).await?)?;
    let traffic: Traffic = from_value(admin.get("/admin/v1/traffic").await?)?;
    let mut text = format!(
        "clients: {}   requests/s: {}   rejected/s: {}   errors/s: {}   open watches: {}\n",
        traffic.clients,
        number(traffic.rate_per_second),
        number(traffic.rejected_per_second),
        number(traffic.errors_per_second),
        traffic.open_watches,
    );
    // Before the table, where a small terminal still shows them.
    for it in &traffic.anomalies {
        text += &printable(&format!("! {} {}", it.client, it.anomaly.reason));
        text.push('\n');
    }
    let head = [
        "CLIENT",
        "LOAD",
        "BASELINE",
        "REQ/S",
        "REJECTED/S",
        "WATCHES",
        "TOP REQUEST",
    ];
    let rows: Vec<_> = clients.items.iter().map(cells).collect();
    Ok(format!("{text}\n{}", table(head, &rows)))
}

fn cells(client: &ClientSummary) -> [String; 7] {
    let flag = if client.anomaly.is_some() { " !" } else { "" };
    [
        client.client.clone(),
        number(client.load) + flag,
        baseline(client),
        number(client.rate_per_second),
        number(client.rejected_per_second),
        client.open_watches.to_string(),
        client.top_request.clone(),
    ]
}
