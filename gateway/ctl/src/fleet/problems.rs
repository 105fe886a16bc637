//! Merges the problems of several replicas, and adds those that only a comparison shows.

use serde_json::{Value, json};
use sluice_admin_api::status::Cause;
use sluice_admin_api::status::SectionName::Replicas;

use super::merge::{Order, Part, Rows, Rule, column, elements, list, put, rows, states, text};
use super::routes::distinct_texts;

const PROBLEMS: Rows = states("section text", &[]);
const MASS_DELETIONS: Rows = rows(
    "cluster user kind",
    &[
        ("deleted", Rule::Sum),
        ("remaining", Rule::Min),
        ("batches", Rule::Custom(distinct_texts)),
    ],
    Order::Descending("deleted"),
);

pub(super) fn merge(parts: &[Part<'_>]) -> Value {
    let mut items = elements(&PROBLEMS.merge(&column(parts, "items"))).to_vec();
    let mut add = |text: String, fix: &str, cause: Option<Cause>| {
        let mut item =
            json!({"section": Replicas, "text": text, "fix": fix, "needsAttention": true});
        if let Some(cause) = cause {
            put(&mut item, "cause", json!(cause));
        }
        items.push(item);
    };
    let with = |flag: &str, value: bool| {
        let replicas = column(parts, flag)
            .into_iter()
            .filter(|it| *it.value == value);
        Vec::from_iter(replicas.map(|it| it.replica)).join(", ")
    };
    let single = with("singleGateway", true);
    if parts.len() > 1 && !single.is_empty() {
        add(
            format!(
                "singleGateway is set on {single}, which would keep its clients if it lost the apiservers"
            ),
            "remove singleGateway from the configuration file of every replica, and restart them",
            None,
        );
    }
    let cut_off = with("cutOff", true);
    let others = with("cutOff", false);
    if !cut_off.is_empty() && !others.is_empty() {
        add(
            format!("{cut_off} is cut off: no apiserver responds there, unlike on {others}"),
            "check the network between that replica and the apiservers",
            None,
        );
    }
    for (index, part) in parts.iter().enumerate() {
        let replica = part.replica;
        for store in list(part.value, "stores") {
            let setting = text(store, "setting");
            let first = parts.iter().take(index).find_map(|earlier| {
                let mut stores = list(earlier.value, "stores").iter();
                let other = stores.find(|other| text(other, "setting") == setting)?;
                Some((earlier.replica, other))
            });
            if let Some((name, other)) = first.filter(|(_, other)| !is_same_store(store, other)) {
                let theirs = text(other, "address");
                let own = text(store, "address");
                add(
                    format!(
                        "the replicas use different stores: {setting} is {theirs} on {name}, and {own} on {replica}"
                    ),
                    &format!(
                        "make {setting} name the same store on every replica, and restart them"
                    ),
                    setting
                        .starts_with("globalLimits")
                        .then_some(Cause::GlobalLimits),
                );
            }
        }
    }
    let mass_deletions = MASS_DELETIONS.merge(&column(parts, "massDeletions"));
    json!({"items": items, "massDeletions": mass_deletions})
}

fn is_same_store(one: &Value, other: &Value) -> bool {
    let knows = |store, peer| {
        list(store, "members")
            .iter()
            .any(|it| it == text(peer, "id"))
    };
    knows(one, other) || knows(other, one)
}
