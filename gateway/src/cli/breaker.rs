//! `sluice breaker`: list, trip, reset and ramp circuit breakers by the admin API.

use std::io::{self, Write};
use std::time::Duration;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::ConnectionArgs;
use super::admin_client::AdminClientError;
use super::fleet::{self, Fleet};
use super::output::{OutputFormat, structured, table_with_replicas};
use crate::admin::BreakerItem;

const BREAKERS: &str = "/admin/v1/breakers";

/// Stop a cluster, a rule, a client or an endpoint now, and let it go again.
#[derive(Clone, Debug, clap::Args)]
pub struct BreakerArgs {
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(subcommand)]
    command: BreakerCommand,
}

// A change serializes as the body of its request.
#[derive(Clone, Debug, clap::Subcommand, Serialize)]
#[serde(untagged)]
enum BreakerCommand {
    /// Show all breakers that are not closed.
    List,
    /// Open a breaker: reject matching requests, or drain an endpoint.
    Trip {
        #[command(flatten)]
        #[serde(flatten)]
        target: ScopeArgs,
        /// Reason, returned to rejected clients.
        #[arg(long)]
        reason: String,
        /// How long the breaker stays open, such as 90s or 10m. Default: until it is reset.
        #[arg(long)]
        #[serde(skip_serializing_if = "Option::is_none")]
        duration: Option<String>,
        #[command(flatten)]
        #[serde(flatten)]
        filter: Box<FilterArgs>,
    },
    /// Close a breaker: admit all requests immediately.
    Reset {
        #[command(flatten)]
        #[serde(flatten)]
        target: ScopeArgs,
        /// Reason, recorded in the audit log.
        #[arg(long, default_value = "")]
        reason: String,
    },
    /// Close a breaker gradually: admit a growing percentage of requests.
    Ramp {
        #[command(flatten)]
        #[serde(flatten)]
        target: ScopeArgs,
        /// Percentage of requests admitted at the start.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(0..=100))]
        from: u8,
        /// Time until all requests are admitted, such as 5m.
        #[arg(long)]
        over: String,
        /// Reason, recorded in the audit log.
        #[arg(long, default_value = "")]
        reason: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct FilterArgs {
    /// Reject only these verbs, such as list or create,update. list includes streaming lists,
    /// and delete includes evictions and deletecollection.
    #[arg(long, value_delimiter = ',', help_heading = "Filters")]
    verb: Vec<String>,
    /// Reject only these resources, such as pods, deployments.apps or pods/log.
    #[arg(long, value_delimiter = ',', help_heading = "Filters")]
    resource: Vec<String>,
    /// Reject only requests in these namespaces.
    #[arg(long, value_delimiter = ',', help_heading = "Filters")]
    namespace: Vec<String>,
    /// Reject only user agents that begin with this text, or match it if it contains *. Repeatable.
    #[arg(long, help_heading = "Filters")]
    user_agent: Vec<String>,
    /// Reject only requests to these clusters.
    #[arg(long, value_delimiter = ',', help_heading = "Filters")]
    cluster: Vec<String>,
    /// Reject only clients at these IP addresses or networks, such as 10.0.3.7 or 10.0.3.0/24.
    #[arg(long, value_delimiter = ',', help_heading = "Filters")]
    source: Vec<String>,
    /// Also close the open watches that the trip would reject.
    #[arg(long, help_heading = "Filters")]
    close_watches: bool,
    /// Let this user pass. Repeatable.
    #[arg(long, value_name = "USER", help_heading = "Filters")]
    allow_user: Vec<String>,
    /// Let members of this group pass. Repeatable.
    #[arg(long, value_name = "GROUP", help_heading = "Filters")]
    allow_group: Vec<String>,
    /// For a cluster: also reject system:masters and kubeadm:cluster-admins.
    #[arg(long, help_heading = "Filters")]
    stop_admins: bool,
    /// Also reject node heartbeats and leader election. Within a minute nodes become NotReady, and
    /// their pods are then evicted.
    #[arg(long, help_heading = "Filters")]
    stop_heartbeats: bool,
}

impl Serialize for FilterArgs {
    /// Only what was given is sent, so that a gateway of an earlier release accepts the rest.
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let fields = [
            ("verbs", json!(self.verb)),
            ("resources", json!(self.resource)),
            ("namespaces", json!(self.namespace)),
            ("userAgents", json!(self.user_agent)),
            ("clusters", json!(self.cluster)),
            ("sources", json!(self.source)),
            ("allowUsers", json!(self.allow_user)),
            ("allowGroups", json!(self.allow_group)),
            ("stopAdmins", json!(self.stop_admins)),
            ("closeWatches", json!(self.close_watches)),
            ("heartbeats", json!(self.stop_heartbeats.then_some("stop"))),
        ];
        let unset = [json!([]), json!(false), Value::Null];
        let is_given = |(_, value): &(&str, Value)| !unset.contains(value);
        out.collect_map(fields.into_iter().filter(is_given))
    }
}

#[derive(Clone, Debug, clap::Args, Serialize)]
struct ScopeArgs {
    /// Scope of the breaker.
    #[arg(value_enum)]
    scope: ScopeArg,
    /// Name of the cluster, rule (as RULES/RULE), user (* matches any text) or endpoint (its URL).
    name: String,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum ScopeArg {
    Cluster,
    Rule,
    Client,
    Endpoint,
}

/// Why the command failed.
#[derive(Debug, thiserror::Error)]
pub enum BreakerError {
    /// The admin API was not reached, or refused.
    #[error(transparent)]
    Admin(#[from] AdminClientError),
    /// The admin API answered in another form than this binary's.
    #[error("unexpected response from the admin API; check that it runs the same version: {0}")]
    Form(#[from] serde_json::Error),
    /// Standard output is closed.
    #[error("cannot print: {0}")]
    Print(#[from] io::Error),
}

/// Runs the command, and prints to `out`.
///
/// # Errors
/// When the admin API is not reached, or refuses.
pub async fn run(args: BreakerArgs, out: &mut (dyn Write + Send)) -> Result<(), BreakerError> {
    let client = args.connection.open_all()?;
    let verb = match args.command {
        BreakerCommand::List => return list(&client, args.output, out).await,
        BreakerCommand::Trip { .. } => "trip",
        BreakerCommand::Reset { .. } => "reset",
        BreakerCommand::Ramp { .. } => "ramp",
    };
    let body = json!(args.command);
    let answer = client.post(&format!("{BREAKERS}/{verb}"), &body).await?;
    fleet::print_change(&answer, args.output, out)?;
    Ok(fleet::ensure_complete(&answer)?)
}

async fn list(
    client: &Fleet,
    format: OutputFormat,
    out: &mut (dyn Write + Send),
) -> Result<(), BreakerError> {
    let answer = client.get(BREAKERS).await?;
    if let Some(printed) = structured(format, &answer) {
        return Ok(out.write_all(printed.as_bytes())?);
    }
    let rows = answer.get("items").cloned().unwrap_or_default();
    let rows: Vec<BreakerItem> = serde_json::from_value(rows)?;
    if rows.is_empty() {
        return Ok(out.write_all(b"all breakers are closed\n")?);
    }
    let head = [
        "SCOPE", "NAME", "PHASE", "ADMITS", "SINCE", "ENDS", "REFUSED", "FILTER", "BY", "REASON",
    ];
    let rows: Vec<_> = rows.into_iter().map(cells).collect();
    let text = table_with_replicas(head, &rows, &fleet::origins(&answer, "items"));
    Ok(out.write_all(text.as_bytes())?)
}

fn cells(item: BreakerItem) -> [String; 10] {
    let filter = Some(item.filter_text()).filter(|it| !it.is_empty());
    let row = item.row;
    let end = match row.remaining_seconds {
        Some(seconds) => format!("in {}", span(seconds)),
        // An ejection has no operator, and cannot be reset.
        None if row.by.is_empty() => "on recovery".to_owned(),
        None => "at reset".to_owned(),
    };
    [
        row.scope,
        row.name,
        row.phase,
        format!("{}%", row.admitting_percent),
        span(row.since_seconds),
        end,
        row.refused.to_string(),
        filter.unwrap_or_else(|| "-".to_owned()),
        row.by,
        row.reason,
    ]
}

fn span(seconds: u64) -> String {
    let span = Duration::from_secs(seconds);
    jiff::SignedDuration::try_from(span)
        .map_or_else(|_| format!("{span:?}"), |it| format!("{it:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(subcommand)]
        command: BreakerCommand,
    }

    #[test]
    fn a_change_sends_only_what_was_given() {
        let body = |line: &str| {
            let parsed = <Line as clap::Parser>::try_parse_from(line.split(' ')).unwrap();
            json!(parsed.command)
        };
        let trip = json!({
            "scope": "client", "name": "a", "reason": "b", "verbs": ["list"], "heartbeats": "stop",
        });
        let line = "breaker trip client a --reason b --verb list --stop-heartbeats";
        assert_eq!(body(line), trip);
        let ramp = json!({"scope": "rule", "name": "a", "reason": "", "from": 10, "over": "5m"});
        assert_eq!(body("breaker ramp rule a --over 5m"), ramp);
    }

    #[test]
    fn only_an_operators_trip_ends_at_a_reset() {
        for (by, remaining, end) in [
            ("jane", None, "at reset"),
            ("", Some(120), "in 2m"),
            ("", None, "on recovery"),
        ] {
            let item = json!({
                "scope": "endpoint", "name": "a", "phase": "open", "admittingPercent": 0,
                "sinceSeconds": 0, "refused": 0, "by": by, "remainingSeconds": remaining,
            });
            assert_eq!(cells(serde_json::from_value(item).unwrap())[5], end);
        }
    }
}
