//! `sluice overload`: the limits, queues and heaviest clients of a running gateway.

use sluice_admin_api::overload::{etcd_line, held_for_memory, memory_use};
use sluice_core::text::printable;
use sluice_policy::overload::{MemoryStatus, Status, WaitStatus};

use super::ConnectionArgs;
use super::output::{OutputFormat, print, structured, table};

/// The arguments of `sluice overload`.
#[derive(Clone, Debug, clap::Args)]
pub struct OverloadArgs {
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// Prints the state of each cluster's overload protection.
///
/// # Errors
/// If the admin API cannot be reached, or refuses the request.
pub async fn run(args: OverloadArgs) -> Result<(), Box<dyn std::error::Error>> {
    let fleet = args.connection.open_all()?;
    let response = fleet.get("/admin/v1/overload").await?;
    if let Some(text) = structured(args.output, &response) {
        return Ok(print(&text)?);
    }
    let items = response.get("items").cloned().unwrap_or_default();
    let clusters: Vec<Status> = serde_json::from_value(items)?;
    if clusters.is_empty() {
        return Ok(print("no cluster has an OverloadPolicy that is on\n")?);
    }
    let text = clusters.iter().map(render).collect::<Vec<_>>().join("\n");
    Ok(print(&text)?)
}

fn render(status: &Status) -> String {
    let state = if status.overloaded {
        "overloaded"
    } else {
        "not overloaded"
    };
    let endpoints = status.endpoints.iter().map(|endpoint| {
        [
            endpoint.endpoint.clone(),
            endpoint.subset.clone().unwrap_or_else(|| "-".to_owned()),
            endpoint.limit.to_string(),
            endpoint.in_use.to_string(),
            format!("{}%", endpoint.slow_percent),
        ]
    });
    let lanes = status.lanes.iter().map(|lane| {
        [
            lane.lane.clone(),
            lane.running.to_string(),
            lane.waiting.to_string(),
            lane.admitted.to_string(),
            lane.rejected.to_string(),
        ]
    });
    let clients = status.clients.iter().map(|client| {
        let name = client.client.clone();
        [name, client.seats.to_string(), client.waiting.to_string()]
    });
    let mut parts = vec![
        format!("cluster {}: {state}\n", status.cluster),
        table(
            ["ENDPOINT", "SUBSET", "LIMIT", "IN USE", "SLOW"],
            &endpoints.collect::<Vec<_>>(),
        ),
        table(
            ["LANE", "RUNNING", "WAITING", "ADMITTED", "REJECTED"],
            &lanes.collect::<Vec<_>>(),
        ),
    ];
    parts.extend(render_waits(status));
    if status.mode == "observe" {
        let queued: u64 = status.lanes.iter().map(|it| it.would_queue).sum();
        let shed: u64 = status.lanes.iter().map(|it| it.would_reject).sum();
        parts.push(format!(
            "observing: nothing waits; it would have queued {queued} requests, and shed {shed} of them\n"
        ));
    }
    parts.extend(
        status
            .etcd
            .iter()
            .map(|etcd| format!("etcd: {}\n", etcd_line(etcd))),
    );
    parts.extend(render_memory(&status.memory));
    let notes = status.notes.iter();
    parts.extend(notes.map(|note| format!("note: {}\n", printable(note))));
    if !status.clients.is_empty() {
        parts.push(table(
            ["CLIENT", "SEATS", "WAITING"],
            &clients.collect::<Vec<_>>(),
        ));
    }
    parts.join("\n")
}

/// The reasons for which requests have waited.
fn render_waits(status: &Status) -> Vec<String> {
    let total = |wait: &WaitStatus| wait.waiting + wait.admitted + wait.rejected + wait.cancelled;
    let seen = status.waits.iter().filter(|wait| total(wait) > 0);
    let rows = Vec::from_iter(seen.map(|wait| {
        [
            wait.reason.clone(),
            wait.waiting.to_string(),
            wait.admitted.to_string(),
            wait.rejected.to_string(),
            wait.cancelled.to_string(),
        ]
    }));
    let mut parts = Vec::new();
    if !rows.is_empty() {
        let header = [
            "WAIT REASON",
            "WAITING",
            "ADMITTED",
            "REJECTED",
            "CANCELLED",
        ];
        parts.push(table(header, &rows));
    }
    let queued: u64 = status.lanes.iter().map(|lane| lane.queued).sum();
    if queued > status.waits.iter().map(total).sum::<u64>() {
        parts.push("note: requests have waited at a replica whose release does not report why; upgrade it\n".to_owned());
    }
    parts
}

/// `None` unless an apiserver's limit is known.
fn render_memory(memory: &MemoryStatus) -> Option<String> {
    if memory.apiservers.is_empty() {
        return None;
    }
    let lines = memory.apiservers.iter().map(|apiserver| {
        let mut line = format!(
            "memory of {}: {}",
            apiserver.endpoint,
            memory_use(apiserver)
        );
        line.extend(apiserver.error.iter().map(|error| format!("; {error}")));
        printable(&line) + "\n"
    });
    let mut writes = match memory.mode.as_str() {
        "observe" => format!("{} would have waited", memory.would_hold),
        _ => format!("{} delayed, {} rejected", memory.delayed, memory.rejected),
    };
    writes.extend(held_for_memory(memory).map(|held| format!("; {held}")));
    Some(format!(
        "{}writes, for memory: {writes}\n",
        String::from_iter(lines)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_reasons_that_occurred_are_printed_and_missing_ones_are_noted() {
        let status = |queued: u64| {
            let status = json!({
                "cluster": "prod", "policy": "default", "overloaded": false, "endpoints": [], "clients": [],
                "lanes": [{"lane": "workload", "running": 0, "waiting": 1, "admitted": 2, "queued": queued, "rejected": 3}],
                "waits": [
                    {"reason": "limit", "waiting": 0, "admitted": 0, "rejected": 0, "cancelled": 0},
                    {"reason": "unknown-size", "waiting": 1, "admitted": 2, "rejected": 3, "cancelled": 4},
                ],
            });
            render(&serde_json::from_value(status).unwrap())
        };
        let text = status(10);
        let rows = text
            .lines()
            .skip_while(|line| !line.starts_with("WAIT REASON"));
        let words = Vec::from_iter(rows.skip(1).flat_map(str::split_whitespace));
        assert_eq!(words, ["unknown-size", "1", "2", "3", "4"]);
        assert!(status(11).contains("does not report why"));
    }

    #[test]
    fn memory_and_notes_are_printed_only_if_the_gateway_reports_them() {
        let mut status = Status::default();
        let without = render(&status);
        assert!(!without.contains("memory"), "{without}");

        let memory = json!({
            "mode": "enforce", "heldClients": ["jane"], "heldCount": 3, "delayed": 7, "rejected": 2,
            "apiservers": [
                {"endpoint": "a", "limitBytes": 2048, "usedBytes": 1024},
                {"endpoint": "b", "limitBytes": 2048, "error": "timed\nout"},
            ],
        });
        status.memory = serde_json::from_value(memory).unwrap();
        status.notes = vec!["etcd's quota is unknown".to_owned()];
        let expected = "
memory of a: 1.00 KiB of 2.00 KiB
memory of b: an unknown part of 2.00 KiB; timed?out
writes, for memory: 7 delayed, 2 rejected; holding back jane and 2 more

note: etcd's quota is unknown
";
        assert_eq!(render(&status), without + expected);
    }
}
