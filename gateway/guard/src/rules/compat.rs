//! The ways in which earlier releases build [`Guards`].

use std::sync::Arc;

use super::table::Rule;
use super::{GuardPlan, GuardSpec, Guards, Ledger, RulePlan, SpecError};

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
}
