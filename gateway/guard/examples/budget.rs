//! Times `disruptionBudget` decisions among 10,000 PodDisruptionBudgets, for `make bench`.
//!
//! All budgets are in one namespace and share a label, the worst case for the index. One budget
//! changes before each decision. Prints one JSON row.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use serde_json::{Value, json};
use sluice_core::identity::UserInfo;
use sluice_core::mode::Mode;
use sluice_core::runtime::clock;
use sluice_guard::{
    Action, Deletion, GuardSpec, Guards, Labelled, List, Operation, Page, ReadError, Reader,
    Resource, RuleSpec, ScopeSpec, Snapshot,
};
use sluice_kube::Path;

const BUDGETS: u64 = 10_000;

#[derive(Clone)]
struct Feed {
    budgets: Arc<HashMap<String, (Value, String)>>,
    revision: u64,
}

/// The decisions need no live read.
impl Reader for Feed {
    async fn get(&self, path: Path) -> Result<Option<Value>, ReadError> {
        panic!("unexpected live read of {path}")
    }

    async fn page(&self, _: &List, _: &str) -> Result<Page, ReadError> {
        panic!("unexpected live list")
    }

    fn snapshot(&self, _: Resource<'_>) -> Option<Box<dyn Snapshot>> {
        Some(Box::new(self.clone()))
    }
}

impl Snapshot for Feed {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn json(&self, _: &str, name: &str) -> Option<Cow<'_, [u8]>> {
        self.budgets
            .get(name)
            .map(|(_, json)| json.as_bytes().into())
    }

    fn is_terminating(&self, _: &str, name: &str, uid: &str) -> Option<bool> {
        // A budget's UID is its name.
        (self.budgets.contains_key(name) && uid == name).then_some(false)
    }

    fn each(&self, visit: &mut dyn FnMut(&dyn Labelled)) {
        self.budgets.values().for_each(|(budget, _)| visit(budget));
    }

    fn changed_since(&self, revision: u64) -> Option<Vec<(String, String)>> {
        let change = |it| ("shop".to_owned(), format!("app-{}", it % BUDGETS));
        Some((revision..self.revision).map(change).collect())
    }
}

/// Every second budget allows a disruption.
fn budget(number: u64) -> (String, (Value, String)) {
    let name = format!("app-{number}");
    let budget = json!({
        "metadata": {"namespace": "shop", "name": name, "uid": name},
        "spec": {"selector": {"matchLabels": {"a-team": "shop", "app": name}}},
        "status": {"currentHealthy": 2 + number % 2, "desiredHealthy": 2, "disruptionsAllowed": number % 2},
    });
    let text = budget.to_string();
    (name, (budget, text))
}

fn pod(number: u64) -> Value {
    let name = format!("app-{number}");
    let labels = json!({"a-team": "shop", "app": name, "sluice.io/critical": "true"});
    json!({
        "metadata": {"namespace": "shop", "name": name, "uid": name, "labels": labels},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn main() {
    let spec = GuardSpec {
        id: "bench/budget".to_owned(),
        mode: Mode::Enforce,
        scope: ScopeSpec::default(),
        rule: RuleSpec::DisruptionBudget,
    };
    let guards = Guards::compile("bench", &[spec], Arc::default()).expect("the guard is valid");
    let mut feed = Feed {
        budgets: Arc::new((0..BUDGETS).map(budget).collect()),
        revision: 0,
    };
    guards.maintain(&feed, Duration::ZERO);
    let user = UserInfo::default();
    let mut times = Vec::new();
    for number in 0..BUDGETS {
        let pods = [pod(number)];
        let op = Operation {
            action: Action::Delete,
            resource: Resource {
                group: "",
                version: "v1",
                plural: "pods",
            },
            subresource: "",
            namespace: "shop",
            name: "pod",
            user: &user,
            is_dry_run: false,
        };
        feed.revision += 1;
        let started = clock::now();
        let case = guards.examine_deletion(Deletion::new(&op, &pods), &feed, Duration::ZERO);
        let case = case.now_or_never().expect("no read is pending");
        let decision = guards.decide_alone(&case.expect("no read is shed"), Duration::ZERO);
        times.push(clock::since(started));
        let is_allowed = decision.denial.is_none();
        assert_eq!(is_allowed, number % 2 == 1, "pod {number}");
    }
    times.sort_unstable();
    let ms = |percent: usize| {
        times
            .get(times.len() * percent / 100)
            .map(|it| it.as_secs_f64() * 1e3)
    };
    let row = json!({"case": "budget among 10,000", "label": "sluice", "p50_ms": ms(50), "p99_ms": ms(99)});
    println!("{row}");
}
