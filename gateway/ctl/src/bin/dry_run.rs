//! Asks the apiserver whether an object could be restored, without changing anything.

use std::cell::RefCell;
use std::collections::HashMap;

use serde_json::{Value, json};
use sluice_kube::{Path, Request};

use super::batch::Entry;
use super::plan::{ACCOUNT, CRD, NAMESPACE, Step};
use super::report::{Failure, Note, RestoreOutcome};
use super::session::is_conflict;
use super::step::Run;

const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";

/// A verb on the collection at a path.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Access {
    verb: &'static str,
    collection: String,
}

/// Whether the user has each access that was reviewed.
pub(super) type Permissions = RefCell<HashMap<Access, bool>>;

impl Run<'_> {
    /// Whether the step depends on an object of one of these kinds that this run restores.
    pub(super) fn needs_new(&self, step: &Step, kinds: &[(&str, &str)]) -> bool {
        let needs = step.needs.iter();
        let needs = needs.filter(|it| kinds.contains(&it.group_kind()));
        let mut items = needs.filter_map(|it| self.report.items.get(it));
        items.any(|it| matches!(it.outcome, RestoreOutcome::Restored))
    }

    /// Fails as the real run would, as far as an apiserver can tell now.
    pub(super) async fn check_creation(
        &self,
        step: &Step,
        saved: &Value,
        notes: &mut Vec<Note>,
    ) -> Result<(), Failure> {
        if self.needs_new(step, &[NAMESPACE, CRD, ACCOUNT]) {
            // A dry run has not created the namespace, CRD or service account, so the apiserver's
            // response would not be that of the real run.
            self.prepare(step, saved, notes).await?;
            self.check_permission("create", &step.entry).await?;
            notes.push(Note::Unchecked);
        } else {
            // In a dry run, `create` sends `dryRun`, so nothing is stored.
            match self.create(step, saved, notes).await {
                // The old object is still terminating. The apiserver reports a conflict only after
                // admission, so the new object has passed that.
                Err(Failure::Api(error)) if is_conflict(&error) => {}
                result => drop(result?),
            }
        }
        // Every restore ends with a patch of the field managers, which needs a stored object.
        self.check_permission("patch", &step.entry).await
    }

    async fn check_permission(&self, verb: &'static str, entry: &Entry) -> Result<(), Failure> {
        let access = Access {
            verb,
            collection: entry.collection().to_string(),
        };
        let known = self.permissions.borrow().get(&access).copied();
        let is_allowed = match known {
            Some(is_allowed) => is_allowed,
            None => {
                let review = json!({
                    "apiVersion": "authorization.k8s.io/v1",
                    "kind": "SelfSubjectAccessReview",
                    "spec": {"resourceAttributes": {
                        "verb": verb, "group": entry.key.group,
                        "resource": entry.record.resource, "namespace": entry.key.namespace,
                    }},
                });
                let review = Request::review(Path::fixed(REVIEWS), &review);
                let review = self.session.send(review).await?;
                review.pointer("/status/allowed") == Some(&Value::Bool(true))
            }
        };
        self.permissions.borrow_mut().insert(access, is_allowed);
        is_allowed.then_some(()).ok_or(Failure::Forbidden(verb))
    }
}
