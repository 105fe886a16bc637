//! `sluice report`: what a running gateway did in a period, and what that cost.

pub(crate) mod render;

use sluice_admin_api::replicas;
use sluice_admin_api::report::{InvalidPeriod, parse_period};
use sluice_observe::report::Report;

use super::ConnectionArgs;
use super::admin_client::with_query;
use super::audit_files::warn;
use super::output::{OutputFormat, print, structured};

pub use render::excerpt;

/// The arguments of `sluice report`.
#[derive(Clone, Debug, clap::Args)]
pub struct ReportArgs {
    /// The period, up to 31d. It starts on the hour.
    #[arg(long, value_name = "PERIOD", default_value = "24h", value_parser = period)]
    since: String,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Validates the value of `--since`.
///
/// # Errors
/// If it is no period that reports cover.
pub fn period(text: &str) -> Result<String, InvalidPeriod> {
    parse_period(text).map(|_| text.to_owned())
}

/// The route of the report for a period.
pub fn route(since: &str) -> String {
    with_query("/admin/v1/report", [("since", since)])
}

/// Prints the report of the period.
///
/// # Errors
/// If the admin API cannot be reached, or refuses the request.
pub async fn run(args: ReportArgs) -> Result<(), Box<dyn std::error::Error>> {
    let path = route(&args.since);
    let response = args.connection.open_all()?.get(&path).await?;
    if let Some(text) = structured(args.output, &response) {
        return Ok(print(&text)?);
    }
    let replicas = replicas::coverage(&response);
    let report: Report = serde_json::from_value(response)?;
    report.warnings.iter().for_each(|it| warn(it));
    Ok(print(&render::report(&report, replicas.as_deref()))?)
}
