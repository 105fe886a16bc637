//! One push: plans every host, refuses or checks them all, and only then changes one after the other.

use std::cmp::Reverse;
use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::apply::{self, ReplicaError};
use super::files::Files;
use super::install::{self, Installer};
use super::local::LocalSite;
use super::objections::{self, Force, Objection};
use super::plan::{self, Plan, PlanError};
use super::record::Record;
use super::removal::Departure;
use super::replica_list::KnownReplicas;
use super::transfer::{self, Transfer};
use super::{PushArgs, PushError, bin_keys, conclude, named, report, rights};
use crate::cli::fleet::Replica;
use crate::cli::output::note;

const NEEDS_EVERY_HOST: &str = "--install restarts no replica while another may be down; to leave a host out, name the others with --server";

struct Session<'a> {
    args: &'a PushArgs,
    site: &'a LocalSite,
    /// The operator's own.
    files: Files,
    record: Option<Record>,
    known: KnownReplicas,
    installer: Option<Installer>,
    /// A line for each replica that is not known to run the site.
    failures: Vec<String>,
    /// The reasons to change no host.
    refusals: Vec<String>,
}

pub(super) async fn push(
    args: &PushArgs,
    site: &LocalSite,
    replicas: &[Arc<Replica>],
    is_single: bool,
) -> Result<(), Box<dyn Error>> {
    transfer::check_rsync()?;
    let mut session = Session {
        args,
        site,
        record: Record::open(&site.dir)?,
        files: Transfer::local(args, site.dir.clone()).read()?,
        known: KnownReplicas::new(&site.dir, replicas),
        installer: args.install.then(|| Installer::new(args)).transpose()?,
        failures: Vec::new(),
        refusals: Vec::new(),
    };
    let mut plans = Box::pin(session.plan_all(replicas, is_single)).await?;
    let mut removed = Vec::new();
    for removal in &session.known.pending {
        let replica = replicas.first().map(|replica| replica.at(&removal.server));
        removed.extend(
            replica
                .transpose()?
                .map(|replica| (removal.clone(), replica)),
        );
    }
    let mut departures = Vec::new();
    for (removal, replica) in &removed {
        departures.push((
            removal,
            Box::pin(session.plan_removal(replica, &plans)).await?,
        ));
    }
    if session.refusals.is_empty() && !args.dry_run {
        session.check_installations(&plans)?;
    }
    if !session.refusals.is_empty() {
        return Err(PushError::Refused([session.refusals, session.failures].concat()).into());
    }
    if !args.dry_run {
        sort(&mut plans);
        Box::pin(session.apply_all(&plans)).await?;
        let has_succeeded = session.failures.is_empty();
        for (removal, departure) in departures {
            if Box::pin(session.remove(&departure, &plans, has_succeeded)).await? {
                session.known.finish(removal);
                plans.iter().for_each(|plan| session.save_list(plan));
            }
        }
    }
    if session.failures.is_empty() {
        return Ok(());
    }
    Err(PushError::Incomplete(session.failures, replicas.len() + removed.len()).into())
}

/// Only a gateway that runs and serves can show that the files are bad, so those go first. An
/// installation instead stops no replica until all that were out serve.
fn sort(plans: &mut [Plan<'_>]) {
    plans.sort_by_key(|plan| Reverse((plan.was_responding, plan.served)));
    plans.sort_by_key(|plan| {
        let installation = plan.installation.as_ref();
        installation.map(|installation| (installation.was_ready, installation.restarts))
    });
}

impl Session<'_> {
    async fn plan_all<'r>(
        &mut self,
        replicas: &'r [Arc<Replica>],
        is_single: bool,
    ) -> io::Result<Vec<Plan<'r>>> {
        let mut plans = Vec::new();
        for replica in replicas {
            match Box::pin(self.plan(replica, is_single)).await {
                Ok((plan, mut objections)) => {
                    report(replica, &plan.describe(&self.files))?;
                    objections.retain(|objection| !objection.yields_to(&self.args.force));
                    let lines = objections.iter().map(|objection| named(replica, objection));
                    self.refusals.extend(lines);
                    plans.push(plan);
                }
                Err(error) if self.args.install => self.refusals.push(named(replica, &error)),
                Err(error) => {
                    let skipped = ReplicaError::Skipped(error);
                    self.failures.push(named(replica, &skipped));
                }
            }
        }
        let has_reached_all = plans.len() == replicas.len();
        if self.args.install && !has_reached_all && !plans.is_empty() {
            self.refusals.push(NEEDS_EVERY_HOST.to_owned());
        }
        let with_site = plans.iter().filter(|plan| !plan.before.0.is_empty());
        let lists = Vec::from_iter(with_site.map(|plan| plan.transfer.replicas.as_str()));
        self.known.find_pending(&lists, has_reached_all);
        Ok(plans)
    }

    async fn plan<'r>(
        &self,
        replica: &'r Replica,
        is_single: bool,
    ) -> Result<(Plan<'r>, Vec<Objection>), PlanError> {
        let args = self.args;
        let site = self.site;
        let dir = args.install.then(|| Path::new(install::DIR));
        let host = plan::host_of(replica, is_single);
        let transfer = Transfer::find(args, host, dir.or(args.dir.as_deref()))?;
        let mut plan = Plan::new(args, &self.files, replica, transfer).await?;
        if let Some(installer) = &self.installer {
            let installation = Box::pin(installer.plan(&plan, site)).await?;
            plan.needs_probe |= installation.restarts;
            plan.installation = Some(installation);
        }
        let mut objections = objections::of_host(&plan, site, self.record.as_ref())?;
        objections.extend(self.known.objection(&plan.transfer.replicas));
        objections.extend(Box::pin(rights::objections(&plan, site)).await);
        objections.extend(Box::pin(bin_keys::objection(&plan, site)).await);
        Ok((plan, objections))
    }

    /// Whether a removal goes on if its batches cannot be moved. A bin that is off may still have some.
    fn may_lose_batches(&self) -> bool {
        Force::Bin.is_among(&self.args.force)
    }

    async fn plan_removal<'r>(
        &mut self,
        replica: &'r Replica,
        others: &[Plan<'_>],
    ) -> io::Result<Departure<'r>> {
        let (departure, objection) =
            Departure::plan(self.args, self.site, &self.files, replica, others).await;
        report(
            replica,
            "is removed\nstop its gateway, and copy its recycle bin to another replica",
        )?;
        match objection {
            Some(Objection::LostBatches { reason, batches }) if self.may_lose_batches() => {
                let text =
                    format!("its recycle bin cannot be moved: {reason}\nthis gives up {batches}");
                warn(replica, &text);
            }
            objection => self
                .refusals
                .extend(objection.map(|objection| named(replica, &objection))),
        }
        Ok(departure)
    }

    /// After a failure, no host keeps anything.
    fn check_installations(&mut self, plans: &[Plan<'_>]) -> io::Result<()> {
        for plan in plans {
            let Some(installation) = &plan.installation else {
                continue;
            };
            match installation.check(self.args, plan, self.site) {
                Ok(()) => report(plan.replica, "passes the new binary's check")?,
                Err(error) => {
                    self.refusals.push(named(plan.replica, &error));
                    plans.iter().for_each(abandon);
                    break;
                }
            }
        }
        Ok(())
    }

    async fn apply_all(&mut self, plans: &[Plan<'_>]) -> io::Result<()> {
        let mut plans = plans.iter();
        for plan in plans.by_ref() {
            let result = Box::pin(apply::apply(plan, self.site, self.record.as_mut())).await;
            let failure = conclude(self.args, self.site, plan.replica, &result)?;
            self.failures.extend(failure);
            if matches!(result, Ok(()) | Err(ReplicaError::Stopped)) {
                self.save_list(plan);
            }
            if result.is_err_and(|error| self.args.install || error.stops_the_push()) {
                abandon(plan);
                break;
            }
        }
        for plan in plans {
            abandon(plan);
            let installation = plan.installation.as_ref();
            if let Some(text) = installation.and_then(install::Installation::pending_binary) {
                warn(plan.replica, &text);
            }
            self.failures
                .push(named(plan.replica, &ReplicaError::NotTried));
        }
        Ok(())
    }

    fn save_list(&mut self, plan: &Plan<'_>) {
        if let Some(list) = self.known.update(&plan.transfer.replicas)
            && let Err(error) = plan.transfer.write_replicas(&list)
        {
            let error = ReplicaError::ListNotSaved(error);
            self.failures.push(named(plan.replica, &error));
        }
    }

    /// Returns whether the hosts may forget the replica.
    async fn remove(
        &mut self,
        departure: &Departure<'_>,
        others: &[Plan<'_>],
        have_others_succeeded: bool,
    ) -> io::Result<bool> {
        let replica = departure.replica;
        if !have_others_succeeded {
            let text = "not removed yet, because the push failed on another replica";
            self.failures.push(named(replica, &text));
            return Ok(false);
        }
        match departure.finish(self.site, others).await {
            Ok(text) => report(replica, &text)?,
            Err(error) if error.concerns_only_batches() && self.may_lose_batches() => {
                warn(replica, &format!("removed, but {error}"));
            }
            Err(error) => {
                let text = format!("not removed yet: {error}\ncorrect that, and push again");
                self.failures.push(named(replica, &text));
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Removes what the check of an installation has left. The next one does so too, so a failure is harmless.
fn abandon(plan: &Plan<'_>) {
    if plan.installation.is_some() {
        let _ = install::clean_up(&plan.transfer);
    }
}

fn warn(replica: &Replica, text: &str) {
    note(format!("warning: {}", named(replica, &text)));
}
