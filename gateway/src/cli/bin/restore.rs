//! Runs a restore: prints the plan, then restores its waves in order.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use sluice_migrate::Report as _;

use super::owners::Lookups;
use super::plan::{self, Plan, Step};
use super::prepare::Skip;
use super::report::{self, Item, Note, Outcome, Report};
use super::session::Session;
use super::step::{CONCURRENCY, Run};
use super::{BinError, RestoreArgs, batch};
use crate::cli::fleet::Fleet;

/// A busy garbage collector deletes twenty objects a second, so a batch that has not grown for this
/// long is complete.
const QUIET: Duration = Duration::from_secs(1);

pub(super) async fn run(fleet: &Fleet, args: &RestoreArgs) -> Result<Report, BinError> {
    let (ids, only) = (&args.ids, &args.only.selectors);
    let mut size = batch::size(fleet, ids).await?;
    let mut entries = batch::read(fleet, ids).await?;
    plan::check_selectors(&entries, only)?;
    let session = Session::open(args).await?;
    let mut report = Report {
        is_dry_run: args.dry_run,
        ..Report::default()
    };
    let mut first_ended = None;
    loop {
        Box::pin(execute(&session, &Plan::new(entries, only), &mut report)).await;
        if args.dry_run || !only.is_empty() {
            return Ok(report);
        }
        // The cascade may not have ended when the batches were read.
        tokio::time::sleep(QUIET).await;
        let grown = async {
            let before = std::mem::replace(&mut size, batch::size(fleet, ids).await?);
            match size > before {
                true => batch::read(fleet, ids).await.map(Some),
                false => Ok(None),
            }
        };
        let is_late = first_ended.get_or_insert_with(Instant::now).elapsed() > args.timeout;
        match Box::pin(grown).await {
            Ok(Some(all)) if !is_late => entries = all,
            Ok(None) => return Ok(report),
            Ok(Some(_)) => {
                session.say("warning: the batch is still growing; repeat the command later");
                return Ok(report);
            }
            Err(error) => {
                session.say(&format!(
                    "warning: cannot check for late deletions: {error}"
                ));
                return Ok(report);
            }
        }
    }
}

/// Restores what has no result in `report` yet.
async fn execute(session: &Session<'_>, plan: &Plan, report: &mut Report) {
    let is_new = |step: &&Step| !report.items.contains_key(&step.entry.key);
    let waves = plan.waves.iter();
    let waves = waves.map(|wave| wave.iter().filter(is_new).collect::<Vec<_>>());
    let waves: Vec<_> = waves.filter(|wave| !wave.is_empty()).collect();
    if waves.is_empty() {
        return;
    }
    session.say(&match report.items.is_empty() {
        true => format!("Plan for {}:", session.server()),
        false => "The garbage collector has deleted more:".to_owned(),
    });
    for (number, wave) in (1..).zip(&waves) {
        let kinds = report::kinds(wave.iter().map(|it| &it.entry.key));
        session.say(&format!("  {number}. {kinds}"));
    }
    let phase = if report.is_dry_run {
        "checking"
    } else {
        "restoring"
    };
    let total = waves.iter().map(|it| it.len() as u64).sum();
    session.progress.begin(phase, "objects", Some(total));
    let lookups = &Lookups::default();
    let (mut done, mut unfinished) = (0, Vec::new());
    for wave in waves {
        let run = &Run {
            session,
            plan,
            report,
            lookups,
        };
        let started = wave
            .into_iter()
            .map(|step| async move { (step, run.start(step).await) });
        let results = stream::iter(started).buffer_unordered(CONCURRENCY);
        let results = results.inspect(|(_, (item, _))| {
            done += 1;
            session.progress.at(done, 0);
            if !matches!(item.outcome, Outcome::Failed(_)) {
                session.made_progress();
            }
        });
        let results: Vec<_> = results.collect().await;
        for (step, (item, state)) in results {
            if state.awaits_owners && !matches!(item.outcome, Outcome::Failed(_)) {
                unfinished.push((step, state));
            }
            report.items.insert(step.entry.key.clone(), item);
        }
    }
    let run = &Run {
        session,
        plan,
        report,
        lookups,
    };
    let adopted = match report.is_dry_run {
        true => Vec::new(),
        false => Box::pin(run.adopt_survivors()).await,
    };
    let resumed = unfinished.into_iter();
    let resumed = resumed.map(|(step, state)| async move {
        (step.entry.key.clone(), run.resume(step, state).await)
    });
    let resumed: Vec<_> = stream::iter(resumed)
        .buffer_unordered(CONCURRENCY)
        .collect()
        .await;
    report.items.extend(resumed);
    for (key, uid) in adopted {
        let item = report.items.entry(key).or_insert(Item {
            outcome: Outcome::Skipped(Skip::Exists),
            uid: Some(uid),
            notes: Vec::new(),
        });
        item.notes.push(Note::Adopted);
    }
    session.progress.end();
}
