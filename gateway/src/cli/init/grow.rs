//! Turns a single gateway's `sluice.yaml` into one for replicas.
//!
//! It edits lines, so that comments stay, and parses the result to see that nothing else changed.

use serde_json::{Value, json};

const DELAY: &str =
    "shutdownDelay: 5s    # for the load balancer and kube-proxy to notice that a replica stops";

/// `None` if the file is written in a way that these edits do not fit.
pub(super) fn for_replicas(text: &str, admin: &str, needs_delay: bool) -> Option<String> {
    let mut expected: Value = serde_saphyr::from_str(text).ok()?;
    let mut removed = vec!["singleGateway:", "# Keeps a restart to about a second."];
    expected.as_object_mut()?.remove("singleGateway");
    if needs_delay {
        removed.extend(["shutdownDelay:", "# shutdownDelay:"]);
        expected
            .as_object_mut()?
            .insert("shutdownDelay".to_owned(), json!("5s"));
    }
    let is_kept = |line: &&str| !removed.iter().any(|start| line.starts_with(start));
    let lines = text.lines().filter(is_kept);
    let mut edited = Vec::from_iter(lines.chain(needs_delay.then_some(DELAY))).join("\n") + "\n";
    let old = std::mem::replace(expected.pointer_mut("/admin/address")?, json!(admin));
    for quote in ["\"", "'", ""] {
        let setting = format!("address: {quote}{}{quote}", old.as_str()?);
        edited = edited.replace(&setting, &format!("address: \"{admin}\""));
    }
    (serde_saphyr::from_str::<Value>(&edited).ok()? == expected).then_some(edited)
}
