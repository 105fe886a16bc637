//! Finishes `init --renew --remove-replica`: stops that replica, and saves its share of the bin.
//!
//! This comes after the other replicas have their files, and the hosts forget the replica only
//! afterwards. So whatever fails, the next push starts again.

use indicatif::HumanDuration;
use sluice_config::RuleSet;

use super::batches::{self, MoveError, Share, Target, active_bin};
use super::files::Files;
use super::local::LocalSite;
use super::objections::Objection;
use super::plan::{self, Plan, PlanError};
use super::transfer::{Transfer, TransferError};
use super::{CONFIG, PushArgs, bin_keys, probe};
use crate::cli::fleet::Replica;

/// Takes the path of the site's configuration file, since the unit may be another site's.
const STOP: &str = r#"command -v systemctl >/dev/null || exit 0
case $(systemctl show sluice.service --property=ExecStart) in *"$1"*)
  for unit in sluice.socket sluice-admin.socket; do
    systemctl disable --quiet --now $unit 2>/dev/null || true
  done
  systemctl disable --quiet --now sluice.service
esac"#;

#[derive(Debug, thiserror::Error)]
pub(super) enum RemovalError {
    #[error(transparent)]
    Host(#[from] PlanError),
    #[error("{0} does not hold this site")]
    NoSite(String),
    #[error("{0}")]
    Key(Box<Objection>),
    #[error(transparent)]
    Move(#[from] MoveError),
    #[error("it goes on running, because no other replica is ready")]
    NoneReady,
    #[error("cannot stop its gateway: {0}")]
    Stop(TransferError),
    #[error("its gateway does not run under sluice.service, and can still save deletions; stop it")]
    StillRuns,
}

impl RemovalError {
    /// Whether `--force=bin` goes past it.
    pub(super) fn concerns_only_batches(&self) -> bool {
        matches!(self, Self::Move(_) | Self::StillRuns)
    }
}

/// A replica that the site no longer lists.
pub(super) struct Departure<'a> {
    pub(super) replica: &'a Replica,
    /// It is only read, and never applied. `None` if the host's site cannot be reached.
    source: Option<Plan<'a>>,
}

fn longest_keep(rules: &RuleSet) -> Option<std::time::Duration> {
    let names = rules
        .clusters
        .iter()
        .map(|cluster| cluster.metadata.name.as_str());
    let bins = names.filter_map(|name| active_bin(rules, name));
    bins.map(|bin| bin.spec.keep_for.get()).max()
}

impl<'a> Departure<'a> {
    /// Changes nothing. It returns an objection if batches could be lost.
    pub(super) async fn plan(
        args: &PushArgs,
        site: &LocalSite,
        local: &Files,
        replica: &'a Replica,
        others: &[Plan<'_>],
    ) -> (Self, Option<Objection>) {
        let mut share = None;
        let mut source = None;
        let checked = async {
            let plan = &*source.insert(find_site(args, local, replica).await?);
            let share = &*share.insert(Share::read(plan).await?);
            if share.is_empty() {
                return Ok(());
            }
            if let Some(objection) = bin_keys::objection(plan, site).await {
                return Err(RemovalError::Key(objection.into()));
            }
            Ok(share.check_room(&Target::choose(others).await?, &site.rules)?)
        };
        let objection = match Box::pin(checked).await {
            Ok(()) => None,
            Err(reason) => Some(Objection::LostBatches {
                reason: reason.to_string(),
                batches: at_stake(replica, share.as_ref(), &site.rules).await,
            }),
        };
        (Departure { replica, source }, objection)
    }

    /// Returns what to report. `others` must have their files.
    pub(super) async fn finish(
        &self,
        site: &LocalSite,
        others: &[Plan<'_>],
    ) -> Result<String, RemovalError> {
        let Some(source) = &self.source else {
            return Ok(format!(
                "removed without its recycle bin; if that host returns, stop its gateway, and delete its {CONFIG} and keys"
            ));
        };
        if source.was_responding && !is_any_ready(others).await {
            return Err(RemovalError::NoneReady);
        }
        let config = source.transfer.dir.join(CONFIG);
        let stopped = source.transfer.shell(STOP, &[config]);
        stopped.map_err(RemovalError::Stop)?;
        // Before the copy, which misses whatever a gateway saves later.
        let still_runs = batches::listed(self.replica).await.is_ok();
        let share = Share::read(source).await?;
        let mut result = "its recycle bin is empty".to_owned();
        if !share.is_empty() {
            let target = Target::choose(others).await?.plan;
            share.copy(source, target, &site.rules).await?;
            result = format!("{} copied to {}", share.count(), target.replica.name);
        }
        if still_runs {
            return Err(RemovalError::StillRuns);
        }
        Ok(format!(
            "removed; {result}\nits keys in {} and its state stay there; delete them before you give the host away",
            source.transfer.dir.display()
        ))
    }
}

async fn find_site<'a>(
    args: &PushArgs,
    local: &Files,
    replica: &'a Replica,
) -> Result<Plan<'a>, RemovalError> {
    let transfer = Transfer::find(args, plan::host_of(replica, false), args.dir.as_deref());
    let transfer = transfer.map_err(PlanError::from)?;
    let plan = Plan::new(args, local, replica, transfer).await?;
    if plan.is_other_site || plan.before.bytes(CONFIG).is_none() {
        let dir = plan.transfer.dir.display().to_string();
        return Err(RemovalError::NoSite(dir));
    }
    Ok(plan)
}

async fn is_any_ready(plans: &[Plan<'_>]) -> bool {
    for plan in plans {
        if probe::readiness(plan.replica).await.is_ok() {
            return true;
        }
    }
    false
}

/// The batches as its gateway lists them, else as its disk has them, else in general.
async fn at_stake(replica: &Replica, share: Option<&Share>, rules: &RuleSet) -> String {
    let listed = batches::listed(replica).await.unwrap_or_default();
    if !listed.is_empty() {
        return format!("these batches:{}", batches::describe(&listed));
    }
    if let Some(share) = share {
        return format!("these batches:{}", share.describe());
    }
    let period = longest_keep(rules).map(|keep| format!(" in the last {}", HumanDuration(keep)));
    format!(
        "the deletions that went through it{}, which no other replica can restore",
        period.unwrap_or_default()
    )
}
