//! `sluice profile`: one client in depth, or a report on all clients in an audit log.

pub(super) mod render;

use std::error::Error;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{from_value, json};
use sluice_observe::profile::{Profiles, Settings};

use super::admin_client::with_query;
use super::output::{OutputFormat, structured};
use super::{ConnectionArgs, audit_files};

const TABLE_ROWS: usize = 20;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct ProfileArgs {
    /// User name of the client, as `sluice top` shows it.
    #[arg(required_unless_present = "audit")]
    client: Option<String>,
    /// Read audit logs instead of asking a gateway: files, directories, or - for standard input.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    audit: Vec<PathBuf>,
    /// Count a request in the log under the user that it impersonates.
    #[arg(long, requires = "audit")]
    impersonated: bool,
    /// Number of clients, or of one client's verbs and resources, to show. Default: 20 in a table,
    /// otherwise all.
    #[arg(short = 'n', long, value_name = "COUNT")]
    limit: Option<usize>,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl ProfileArgs {
    fn limit(&self) -> usize {
        let is_table = self.output == OutputFormat::Table;
        self.limit
            .unwrap_or(if is_table { TABLE_ROWS } else { usize::MAX })
    }
}

pub(super) async fn run(args: ProfileArgs) -> Result<(), Box<dyn Error>> {
    let text = match &args.client {
        Some(name) if args.audit.is_empty() => {
            let path = with_query("/admin/v1/client", [("name", name.as_str())]);
            let response = args.connection.open()?.get(&path).await?;
            match structured(args.output, &response) {
                Some(text) => text,
                None => render::client(&from_value(response)?, args.limit()),
            }
        }
        _ => report(&args)?,
    };
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}

/// Profiles for the samples of a log.
pub(super) fn for_log(detail_factor: usize) -> Profiles {
    let mut settings = Settings::default();
    settings.is_log = true;
    settings.detail_factor = detail_factor;
    Profiles::with_settings(settings)
}

/// Closes the last second of a log, and returns the time after it.
pub(super) fn close(profiles: &Profiles, last_second: Option<u64>) -> Duration {
    let end = Duration::from_secs(last_second.unwrap_or(0) + 1);
    profiles.tick(end);
    end
}

fn report(args: &ProfileArgs) -> Result<String, String> {
    let profiles = for_log(1);
    let log = audit_files::read(&args.audit, &mut |entry| {
        profiles.record(&if args.impersonated {
            entry.as_impersonated()
        } else {
            entry.sample
        });
    })?;
    audit_files::warn_of_late(profiles.counters().late);
    let end = close(&profiles, log.to);
    if let Some(name) = &args.client {
        let client = profiles.client(end, name).ok_or_else(|| {
            format!("client {name:?} is not in the log; leave out the name to list the clients")
        })?;
        let text = structured(args.output, &json!(client));
        return Ok(text.unwrap_or_else(|| render::client(&client, args.limit())));
    }
    let (clients, traffic) = (profiles.clients(end, args.limit()), profiles.traffic(end));
    let report = json!({
        "log": log,
        "total": clients.total,
        "evicted": clients.evicted,
        "items": clients.items,
        "anomalies": traffic.anomalies,
        "history": traffic.history,
        "forecast": traffic.forecast,
    });
    Ok(
        structured(args.output, &report)
            .unwrap_or_else(|| render::report(&log, &clients, &traffic)),
    )
}
