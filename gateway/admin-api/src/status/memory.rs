//! The lines about the apiservers' memory, and about limits that are unknown.

use sluice_core::mode::Mode;
use sluice_core::text::printable;
use sluice_policy::overload::{ApiserverMemory, Status};

use super::{Cause, Line};
use crate::overload::{held_for_memory, memory_use};

const FIND_WRITER: &str =
    "find what they write with `sluice top`, and stop it, or give the apiservers more memory";
const ENFORCE: &str = "; an OverloadPolicy with `apiserverMemory: {mode: enforce}` slows them down";

/// Only a writer without room needs attention. A healthy apiserver can stay close to its limit, and
/// the memory is read by default, so a site that cannot read it has done nothing wrong.
pub(super) fn lines(status: &Status) -> Vec<Line> {
    let notes = status.notes.iter().map(|note| {
        let text = format!("{}: {note}", status.cluster);
        Line::new(false, printable(&text))
    });
    memory_line(status).into_iter().chain(notes).collect()
}

/// One line for all apiservers. That with the least free memory comes first.
fn memory_line(status: &Status) -> Option<Line> {
    let memory = &status.memory;
    if memory.apiservers.is_empty() {
        return None;
    }
    let mut apiservers = Vec::from_iter(&memory.apiservers);
    apiservers.sort_by_key(|apiserver| free_bytes(apiserver).unwrap_or(u64::MAX));
    let uses = apiservers
        .iter()
        .map(|apiserver| format!("{} at {}", memory_use(apiserver), apiserver.endpoint));
    let uses = Vec::from_iter(uses).join(", ");
    let text = printable(&format!("memory of {}: {uses}", status.cluster));
    if let Some(held) = held_for_memory(memory) {
        let mut fix = FIND_WRITER.to_owned();
        let is_observed = memory.mode == Mode::Observe.as_str();
        if is_observed {
            fix += ENFORCE;
        }
        let line = Line::problem(format!("{text}; {held}"), fix);
        return Some(line.with_cause(is_observed.then_some(Cause::ObservedWriter)));
    }
    let line = Line::new(false, text);
    let unread = apiservers
        .iter()
        .filter(|apiserver| apiserver.used_bytes.is_none())
        .find_map(|apiserver| apiserver.error.as_deref());
    Some(match unread {
        Some(error) => line.with_fix(printable(&format!(
            "only memory that can be read is followed: {error}"
        ))),
        None => line,
    })
}

fn free_bytes(apiserver: &ApiserverMemory) -> Option<u64> {
    Some(apiserver.limit_bytes.saturating_sub(apiserver.used_bytes?))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn lines_of(memory: Value, notes: &[&str]) -> Vec<Line> {
        lines(&Status {
            cluster: "prod".to_owned(),
            memory: serde_json::from_value(memory).unwrap(),
            notes: notes.iter().map(ToString::to_string).collect(),
            ..Status::default()
        })
    }

    #[test]
    fn a_nearly_full_apiserver_comes_first_and_needs_no_attention() {
        let apiservers = json!([
            {"endpoint": "new", "limitBytes": 100},
            {"endpoint": "roomy", "limitBytes": 900, "usedBytes": 200},
            {"endpoint": "full", "limitBytes": 100, "usedBytes": 95},
        ]);
        let lines = lines_of(json!({"apiservers": apiservers}), &[]);
        let text = "memory of prod: 95 B of 100 B at full, 200 B of 900 B at roomy, \
                    an unknown part of 100 B at new";
        assert_eq!(
            json!(lines),
            json!([{"text": text, "needsAttention": false}])
        );
    }

    #[test]
    fn an_unknown_limit_and_a_failed_reading_are_only_noted() {
        let apiserver = json!({"endpoint": "a", "limitBytes": 100, "error": "forbidden"});
        let lines = lines_of(json!({"apiservers": [apiserver]}), &["set a quota\u{1b}"]);
        assert!(lines.iter().all(|line| !line.needs_attention));
        assert!(lines[0].fix.as_ref().unwrap().ends_with(": forbidden"));
        assert_eq!(lines[1].text, "prod: set a quota?");
        assert_eq!(lines[1].fix, None, "the dashboard would show a warning");
    }

    #[test]
    fn a_hold_needs_attention_also_in_observe_mode() {
        for (mode, action) in [("enforce", "holding back"), ("observe", "would hold back")] {
            let memory = json!({
                "mode": mode, "heldClients": ["a\nb"], "heldCount": 100,
                "apiservers": [{"endpoint": "a", "limitBytes": 100, "usedBytes": 70}],
            });
            let lines = lines_of(memory, &[]);
            assert!(lines[0].needs_attention);
            let fix = lines[0].fix.as_ref().unwrap();
            assert_eq!(fix.contains("mode: enforce"), mode == "observe");
            assert_eq!(lines[0].cause.is_some(), mode == "observe");
            assert_eq!(
                lines[0].text,
                format!("memory of prod: 70 B of 100 B at a; {action} a?b and 99 more")
            );
        }
    }
}
