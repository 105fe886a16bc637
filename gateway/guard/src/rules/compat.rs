//! The ways in which earlier releases build and call [`Guards`].

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::table::Rule;
use super::{
    Change, ClusterState, Decision, Deletion, GuardPlan, GuardSpec, Guards, Ledger, Operation,
    RulePlan, SpecError,
};

impl Guards {
    /// Compiles the guards of `cluster` over its ledger.
    ///
    /// # Errors
    /// A match, time zone or expression is invalid.
    pub fn compile(
        cluster: &str,
        specs: &[GuardSpec],
        ledger: Arc<Ledger>,
    ) -> Result<Self, SpecError> {
        let plans = specs.iter().cloned().map(|spec| GuardPlan {
            id: spec.id,
            mode: spec.mode,
            scope: spec.scope,
            rule: RulePlan::Basic(spec.rule),
        });
        Guards::from_plans(cluster, &Vec::from_iter(plans), ledger)
    }

    /// Lets increases pass the `explicitReplicas` guard with this ID without a confirmation.
    #[must_use]
    pub fn allow_increase(mut self, id: &str) -> Self {
        for guard in self.guards.iter_mut().filter(|guard| *guard.id == *id) {
            if let Rule::ExplicitReplicas(rule) = &mut guard.rule {
                rule.allow_increase = true;
            }
        }
        self
    }

    /// Turns the `explicitPodDeletion` guard with this ID into a `fenceBeforeDelete` for the same
    /// pods. Its resources say whose deletions it checks: those of pods, of nodes, or by default both.
    #[must_use]
    pub fn fence_before_delete(mut self, id: &str) -> Self {
        for guard in self.guards.iter_mut().filter(|guard| *guard.id == *id) {
            let checks_nodes = guard.scope.narrow_to_pods();
            guard.rule = Rule::FenceBeforeDelete { checks_nodes };
        }
        self
    }

    /// Decides on the deletion of `objects`, which must have been read live.
    pub async fn decide_delete(
        &self,
        op: &Operation<'_>,
        objects: &[Value],
        state: &impl ClusterState,
        now: Duration,
    ) -> Decision {
        let deletion = Deletion::new(op, objects);
        match self.examine_deletion(deletion, state, now).await {
            Ok(case) => self.decide_alone(&case, now),
            Err(shed) => self.unverified(op, &shed.message, now),
        }
    }

    /// Decides on an update of `old`. `new` is the result: the object, or for `/scale` its Scale.
    #[must_use]
    pub fn decide_update(
        &self,
        op: &Operation<'_>,
        old: &Value,
        new: &Value,
        now: Duration,
    ) -> Decision {
        let case = self.examine_update(op, None, None, Change { old, new }, now);
        self.decide_alone(&case, now)
    }

    /// Keeps the feeds of limits and budgets running, samples peaks, and drops expired state. Call
    /// it every few seconds.
    pub fn tend(&self, state: &impl ClusterState, now: Duration) {
        self.maintain(state, now);
    }
}
