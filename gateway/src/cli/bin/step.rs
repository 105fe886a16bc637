//! Restores one object.
//!
//! That takes up to four writes: the creation, the status, late owner references, and the field
//! managers. The last removes [`MANAGER`], by which a repeated run recognizes unfinished objects.

use http::StatusCode;
use serde_json::{Value, json};
use sluice_kube::Error;

use super::batch::Entry;
use super::helm;
use super::owners::{Lookups, adoption};
use super::plan::{ACCOUNT, CLAIM, CRD, NAMESPACE, Plan, Step, VOLUME, is_custom};
use super::prepare::{self, Skip, has_condition, set};
use super::report::{Failure, Item, Note, Outcome, Report};
use super::session::{MANAGER, Session, is_conflict};
use crate::direct_api::{items, text};

/// Hides latency, and stays within one user's share of an apiserver.
pub(super) const CONCURRENCY: usize = 16;
/// For conflicts with controllers, and for an apiserver whose caches lag.
pub(super) const ATTEMPTS_MAX: usize = 10;

/// What the steps of one wave share.
pub(super) struct Run<'a> {
    pub(super) session: &'a Session<'a>,
    pub(super) plan: &'a Plan,
    /// The results of the earlier waves.
    pub(super) report: &'a Report,
    pub(super) lookups: &'a Lookups,
}

/// A step's result so far.
#[derive(Default)]
pub(super) struct State {
    uid: Option<String>,
    notes: Vec<Note>,
    /// [`Run::resume`] has to come back to it after all owners are restored.
    pub(super) awaits_owners: bool,
    /// The object was saved with its owner, and has not been deleted yet.
    is_survivor: bool,
}

impl State {
    fn item(&self, result: Result<Outcome, Failure>) -> Item {
        Item {
            outcome: result.unwrap_or_else(Outcome::Failed),
            uid: self.uid.clone(),
            notes: self.notes.clone(),
        }
    }
}

fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

fn is_unfinished(live: &Value) -> bool {
    let mut managers = items(live, "/metadata/managedFields").iter();
    managers.any(|it| text(it, "/manager") == MANAGER)
}

impl Run<'_> {
    pub(super) async fn start(&self, step: &Step) -> (Item, State) {
        let mut state = State::default();
        let result = Box::pin(self.restore(step, &mut state)).await;
        (state.item(result), state)
    }

    pub(super) async fn resume(&self, step: &Step, mut state: State) -> Item {
        let entry = &step.entry;
        if state.is_survivor {
            // The garbage collector may have deleted it by now.
            let (mut item, _) = self.start(step).await;
            if item.notes.is_empty() && matches!(item.outcome, Outcome::Skipped(_)) {
                item.notes = state.notes;
            }
            return item;
        }
        let result = async {
            let live = self.session.get(entry.path()).await?;
            let saved = entry.object().unwrap_or_default();
            let live = live.ok_or(Failure::Vanished)?;
            self.finish(entry, &saved, live, &mut state).await
        };
        let result = Box::pin(result).await;
        state.item(result.map(|()| Outcome::Restored))
    }

    async fn restore(&self, step: &Step, state: &mut State) -> Result<Outcome, Failure> {
        let entry = &step.entry;
        if let Some(skip) = step.skip {
            return Ok(Outcome::Skipped(skip));
        }
        let Some(saved) = entry.object() else {
            let live = self.session.get(entry.path()).await.ok().flatten();
            let live = live.filter(|it| it.pointer("/metadata/deletionTimestamp").is_none());
            let why = entry.record.not_saved.clone().unwrap_or_default();
            state.uid = Some(uid(&live.ok_or(Failure::NotSaved(why))?).to_owned());
            return Ok(Outcome::Skipped(Skip::Exists));
        };
        let mut is_container_new = false;
        for need in &step.needs {
            match self.report.items.get(need).map(|it| (&it.outcome, &it.uid)) {
                Some(
                    (Outcome::Failed(_), None) | (Outcome::Failed(Failure::NotEstablished), _),
                ) => {
                    return Err(Failure::Needs(need.clone()));
                }
                Some((Outcome::Restored, _)) => {
                    is_container_new |= matches!(need.group_kind(), NAMESPACE | CRD);
                }
                _ => {}
            }
        }
        if self.report.is_dry_run && is_container_new {
            // What exists now is about to be deleted with its namespace or CRD.
            return self.pretend(entry, &saved, state).await;
        }
        let mut attempts = 1..ATTEMPTS_MAX;
        let live = loop {
            *state = State::default();
            match self.existing(entry).await? {
                Some(live) if is_unfinished(&live) => break live,
                Some(live) => match self.keep(step, &saved, &live, state).await {
                    Err(Failure::Api(error))
                        if (is_conflict(&error)
                            || error.status() == Some(StatusCode::NOT_FOUND))
                            && attempts.next().is_some() => {}
                    result => return result,
                },
                None if self.report.is_dry_run => return self.pretend(entry, &saved, state).await,
                None => match Box::pin(self.create(step, &saved, state)).await {
                    Ok(live) => break live,
                    // A controller was faster, or a response was lost.
                    Err(Failure::Api(error))
                        if is_conflict(&error) && attempts.next().is_some() => {}
                    Err(failure) => return Err(failure),
                },
            }
        };
        state.uid = Some(uid(&live).to_owned());
        if !self.report.is_dry_run {
            Box::pin(self.finish(entry, &saved, live, state)).await?;
            self.until_established(entry).await?;
        }
        Ok(Outcome::Restored)
    }

    /// The object of this name, after any deletion of it has ended.
    async fn existing(&self, entry: &Entry) -> Result<Option<Value>, Failure> {
        loop {
            let live = self.session.get(entry.path()).await?;
            let deleted = |it: &Value| it.pointer("/metadata/deletionTimestamp").is_some();
            if !live.as_ref().is_some_and(deleted) {
                return Ok(live);
            }
            let cause = format!("{} is still being deleted", entry.key);
            if self.report.is_dry_run {
                self.session.say(&format!("would wait: {cause}"));
                return Ok(None);
            }
            if !self.session.wait(&cause).await {
                return Err(Failure::Terminating);
            }
        }
    }

    /// Leaves an existing object as it is, except for a blank default account and for references
    /// to owners that have new UIDs.
    async fn keep(
        &self,
        step: &Step,
        saved: &Value,
        live: &Value,
        state: &mut State,
    ) -> Result<Outcome, Failure> {
        let entry = &step.entry;
        state.uid = Some(uid(live).to_owned());
        let is_replacement = entry.key.group_kind() == ACCOUNT
            && entry.key.name == "default"
            && uid(live) != uid(saved);
        if is_replacement && let Some(patch) = prepare::account_settings(saved, live) {
            if !self.report.is_dry_run {
                self.session.patch(entry.path(), &patch).await?;
                self.restore_managers(entry, saved, live, &[]).await?;
            }
            state.notes.push(Note::AccountFilled);
            return Ok(Outcome::Restored);
        }
        if uid(live) == uid(saved) && !self.report.is_dry_run {
            let owners = self.owners(&entry.key, saved).await?;
            (state.is_survivor, state.awaits_owners) = (true, owners.is_pending);
            let uids = owners
                .uids
                .iter()
                .map(|(old, new)| (old.clone(), new.as_str()));
            if let Some(patch) = adoption(live, &uids.collect()) {
                self.session.patch_other(entry.path(), &patch).await?;
                state.notes.push(Note::Adopted);
                // Older collectors delete without checking that the object is unchanged.
                state.awaits_owners = true;
            }
        }
        self.until_established(entry).await?;
        Ok(Outcome::Skipped(Skip::Exists))
    }

    async fn pretend(
        &self,
        entry: &Entry,
        saved: &Value,
        state: &mut State,
    ) -> Result<Outcome, Failure> {
        Box::pin(self.prepare(entry, saved, &mut state.notes)).await?;
        state.uid = Some(uid(saved).to_owned());
        Ok(Outcome::Restored)
    }

    async fn prepare(
        &self,
        Entry { key, .. }: &Entry,
        saved: &Value,
        notes: &mut Vec<Note>,
    ) -> Result<Value, Failure> {
        let mut object = saved.clone();
        let owners = self.owners(key, saved).await?;
        notes.extend(owners.gone);
        notes.extend(helm::reinstate(&mut object, &self.plan.deployed));
        prepare::for_creation(key, &mut object, notes);
        if !owners.references.is_empty() {
            set(
                &mut object,
                "/metadata",
                "ownerReferences",
                owners.references,
            );
        }
        match key.group_kind() {
            VOLUME => self.prepare_volume(&mut object, notes),
            CLAIM => (self.prepare_claim((key, uid(saved)), &mut object, notes)).await?,
            _ => {}
        }
        Ok(object)
    }

    async fn create(
        &self,
        step: &Step,
        saved: &Value,
        state: &mut State,
    ) -> Result<Value, Failure> {
        let (entry, mut notes) = (&step.entry, Vec::new());
        let mut object = self.prepare(entry, saved, &mut notes).await?;
        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            let error = match self.session.create(entry.collection(), &object).await {
                Ok(live) => {
                    state.notes = notes;
                    return Ok(live);
                }
                Err(error) => error,
            };
            let message = error.to_string();
            if entry.key.group_kind() == ("", "Service")
                && let Some(note) = prepare::release_allocation(&mut object, &message)
            {
                notes.push(note);
                continue;
            }
            let may_pass = !step.needs.is_empty() && is_stale(&error) && attempts.next().is_some();
            if !may_pass || !self.session.wait(&message).await {
                return Err(error.into());
            }
        }
    }

    async fn finish(
        &self,
        entry: &Entry,
        saved: &Value,
        mut live: Value,
        state: &mut State,
    ) -> Result<(), Failure> {
        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            match self.try_finish(entry, saved, live, state).await {
                Err(Failure::Api(error)) if is_conflict(&error) && attempts.next().is_some() => {}
                result => return result.map_err(|why| Failure::Unfinished(Box::new(why))),
            }
            let current = self.session.get(entry.path()).await?;
            let current = current.filter(|it| Some(uid(it)) == state.uid.as_deref());
            live = current.ok_or(Failure::Vanished)?;
        }
    }

    async fn try_finish(
        &self,
        entry: &Entry,
        saved: &Value,
        mut live: Value,
        state: &mut State,
    ) -> Result<(), Failure> {
        let version = |live: &Value| text(live, "/metadata/resourceVersion").to_owned();
        // Any status manager is a controller, whose status is newer, or an earlier attempt.
        let mut managers = items(&live, "/metadata/managedFields").iter();
        if is_custom(&entry.key.group)
            && !managers.any(|it| text(it, "/subresource") == "status")
            && let Some(status) = prepare::status(saved, &live)
            && live.get("status") != Some(&status)
        {
            let patch = json!({"metadata": {"resourceVersion": version(&live)}, "status": status});
            let path = entry.path().join("status");
            match self.session.patch(path, &patch).await {
                // Without the subresource, the creation has set the status.
                Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {}
                result => live = result?,
            }
        }
        let owners = self.owners(&entry.key, saved).await?;
        state.awaits_owners = owners.is_pending;
        if owners.is_pending {
            return Ok(());
        }
        let mut references = items(&live, "/metadata/ownerReferences").to_vec();
        let count = references.len();
        for reference in owners.references {
            if !references
                .iter()
                .any(|it| it.get("uid") == reference.get("uid"))
            {
                references.push(reference);
            }
        }
        if references.len() > count {
            let metadata =
                json!({"resourceVersion": version(&live), "ownerReferences": references});
            let patch = json!({ "metadata": metadata });
            self.session.patch(entry.path(), &patch).await?;
        }
        for note in owners.gone {
            if !state.notes.contains(&note) {
                state.notes.push(note);
            }
        }
        Ok((self.restore_managers(entry, saved, &live, &owners.uids)).await?)
    }

    /// A write of its own, because a creation makes its sender the manager of all fields.
    async fn restore_managers(
        &self,
        entry: &Entry,
        saved: &Value,
        live: &Value,
        new_uids: &[(String, String)],
    ) -> Result<(), Error> {
        let managers = prepare::managed_fields(saved, new_uids);
        let patch = json!({"metadata": {"uid": uid(live), "managedFields": managers}});
        self.session.patch(entry.path(), &patch).await.map(drop)
    }

    async fn until_established(&self, entry: &Entry) -> Result<(), Failure> {
        if entry.key.group_kind() != CRD || self.report.is_dry_run {
            return Ok(());
        }
        let cause = format!("{} is not established yet", entry.key);
        loop {
            let live = self.session.get(entry.path()).await?;
            if has_condition(&live.ok_or(Failure::Vanished)?, "Established") {
                return Ok(());
            }
            if !self.session.wait(&cause).await {
                return Err(Failure::NotEstablished);
            }
        }
    }
}

/// Whether an apiserver may not have seen a restored namespace, CRD or service account yet.
fn is_stale(error: &Error) -> bool {
    let message = error.to_string();
    match error.status() {
        Some(StatusCode::NOT_FOUND) => true,
        Some(StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED) => {
            message.contains("terminat") || message.contains("error looking up service account")
        }
        _ => false,
    }
}
