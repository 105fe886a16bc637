//! Merges the reports of several replicas.

use serde::Deserialize as _;
use serde_json::{Value, json};
use sluice_observe::report::{Next, Report};

use super::merge::Rule::{self, Custom, Max, Min, Object, OfHighest, Sum};
use super::merge::{Fields, Order, Part, Rows, elements, object, put, rows};

const SHARE: Rule = Object(&[("total served wouldServe", Sum)]);

const RANKED: Rows = rows(
    "name",
    &[("count bytes cost", Sum)],
    Order::Descending("cost bytes"),
);
const RANKING: Rule = Rule::Rows(&RANKED);

/// The mode is in the key, so a feature that any replica still observes shows as observed.
const FEATURES: Rows = rows("cluster feature mode", &[], Order::AsReported);

const OFFLOAD: Fields = &[
    ("reads bytes watchSeconds openWatches", SHARE),
    ("forwarded resources clients", RANKING),
];
const PROTECTION: Fields = &[
    (
        "shed wouldShed queued wouldQueue limited wouldLimit denied wouldDeny binBatches binObjects",
        Sum,
    ),
    ("clients wouldStopClients", RANKING),
];
/// All replicas read the same database.
const LARGEST: Rows = rows(
    "cluster name",
    &[
        ("objects bytes createdBytes", Max),
        ("creator", OfHighest("createdBytes")),
    ],
    Order::AsReported,
);
const STORED: Fields = &[
    ("bytes", Sum),
    ("clients resources objects", RANKING),
    ("largest", Rule::Rows(&LARGEST)),
];
const COST: Fields = &[
    ("cpuSeconds ownRequests", Sum),
    ("peakMemoryBytes addedLatencySeconds", Max),
];
const REPORT: Fields = &[
    ("from", Min),
    ("to", Max),
    ("features", Rule::Rows(&FEATURES)),
    ("offload", Object(OFFLOAD)),
    ("protection", Object(PROTECTION)),
    ("comparisons", Object(&[("total differences", Sum)])),
    ("stored", Object(STORED)),
    ("cost", Object(COST)),
    ("warnings", Custom(warnings)),
];

pub(super) fn merge(parts: &[Part<'_>]) -> Value {
    let mut merged = object(REPORT, parts);
    // One replica's advice would miss the differences that another has found.
    let report = Report::deserialize(&merged).ok();
    put(
        &mut merged,
        "next",
        json!(report.as_ref().and_then(Next::of)),
    );
    merged
}

fn warnings(parts: &[Part<'_>]) -> Value {
    let named = parts.iter().flat_map(|&Part { replica, value }| {
        let texts = elements(value).iter().filter_map(Value::as_str);
        texts.map(move |it| format!("replica {replica}: {it}"))
    });
    named.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_on_one_replica_changes_the_advice_for_all() {
        let report = |differences: u64| {
            json!({
                "from": 0, "to": 86_400,
                "features": [{"cluster": "c", "feature": "cache", "mode": "observe"}],
                "comparisons": {"total": 5, "differences": differences},
                "cost": {"cpuSeconds": 1.5, "peakMemoryBytes": 7 + differences},
                "next": {"feature": "cache", "cluster": "c", "ready": differences == 0, "advice": ""},
                "warnings": ["w"],
            })
        };
        let merged = merge(&[Part::new("a", &report(0)), Part::new("b", &report(1))]);
        assert_eq!(
            merged["comparisons"],
            json!({"total": 10, "differences": 1})
        );
        assert_eq!(
            merged["cost"],
            json!({"cpuSeconds": 3.0, "peakMemoryBytes": 8})
        );
        assert_eq!(merged["next"]["ready"], false);
        assert_eq!(merged["warnings"], json!(["replica a: w", "replica b: w"]));
    }
}
