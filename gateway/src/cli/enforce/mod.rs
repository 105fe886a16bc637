//! `sluice enforce` and `sluice observe`: turn features on, and take them back.
//!
//! Both work out all changes first, and stop before the first one if anything speaks against it.
//! They keep no record: each step compares the site or the cluster with what is wanted, so the same
//! command finishes what a failure has left. Rights come before the rules that need them, and the
//! pods move only to replicas that have confirmed the other features.
//!
//! Each step opens its own connections, because a question or a push can take minutes in between.

mod counts;
mod edits;
mod error;
mod features;
mod notes;
mod objects;
mod pods;
mod questions;
mod replicas;
mod site;
mod target;
mod yaml;

use std::path::PathBuf;

use sluice_ctl::report::period;

use self::edits::Edits;
use self::error::SwitchError;
use self::features::{Direction, Feature};
use self::objects::Change;
use self::pods::Move;
use self::questions::Confirmation;
use self::site::Site;
use self::target::Target;
use super::ConnectionArgs;
use super::check::{block_on, manifests};
use super::output::print;
use crate::live::{Session, rights};

pub(super) use self::features::unenforced;

#[derive(Debug, clap::Args)]
pub(super) struct EnforceArgs {
    #[command(flatten)]
    switch: SwitchArgs,
    /// The period of the report, in which the cache must have shown no difference. It starts on the hour
    #[arg(long, value_name = "PERIOD", default_value = "24h", value_parser = period)]
    since: String,
    /// Confirm these conditions of pods without being asked, or without a value all of them
    #[arg(long, value_enum, value_name = "KIND", value_delimiter = ',')]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "all")]
    confirm: Vec<Confirmation>,
}

#[derive(Debug, clap::Args)]
pub(super) struct SwitchArgs {
    /// One or more features
    #[arg(
        value_enum,
        value_name = "FEATURE",
        required = true,
        value_delimiter = ','
    )]
    features: Vec<Feature>,
    /// Make the checks and print the edits and the objects, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Only edit the site's files, as for a site that is deployed from Git
    #[arg(long)]
    edit_only: bool,
    /// The cluster's name in the site, if that has several
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Kubeconfig of the cluster. Its user applies the objects. Default: kubectl's
    #[arg(long, value_name = "KUBECONFIG")]
    target: Option<PathBuf>,
    /// Context in --target. Default: its current context
    #[arg(long, value_name = "NAME")]
    target_context: Option<String>,
    /// The site's directory on the hosts, as for `sluice push`
    #[arg(long, value_name = "DIR", env = "SLUICE_PUSH_DIR")]
    dir: Option<PathBuf>,
    /// Write the files on the hosts through `sudo -n`
    #[arg(long, env = "SLUICE_PUSH_SUDO")]
    sudo: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl SwitchArgs {
    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The named features that rules control, each once.
    fn rule_features(&self) -> Vec<Feature> {
        let all = Feature::IN_RULES.into_iter();
        all.filter(|feature| self.has(*feature)).collect()
    }
}

pub(super) fn enforce(options: &EnforceArgs) -> Result<(), SwitchError> {
    let args = &options.switch;
    let site = Site::find(args)?;
    let edits = Edits::plan(&site, &args.rule_features(), Direction::Enforce)?;
    if args.edit_only {
        return edit_only(args, &site, &edits);
    }
    let target = Target::load(args)?;
    let (changes, pods) = block_on(Box::pin(prepare(options, &site, &edits, &target)))??;
    if let Some(pods) = &pods {
        questions::ask(&pods.questions, &options.confirm, args.dry_run)?;
    }
    if args.dry_run {
        let of_pods = pods.iter().flat_map(|pods| pods.changes.iter().cloned());
        return preview(&edits, changes.into_iter().chain(of_pods));
    }
    block_on(objects::change_all(&target, &changes))??;
    roll_out(args, &site, &edits)?;
    if let Some(pods) = &pods {
        block_on(Box::pin(pods.run(&site, &target)))??;
    }
    Ok(())
}

/// Makes every check, and returns the objects that the rules need, and the move of the pods.
async fn prepare(
    options: &EnforceArgs,
    site: &Site,
    edits: &Edits,
    target: &Target,
) -> Result<(Vec<Change>, Option<Move>), SwitchError> {
    let args = &options.switch;
    let sessions = site.sessions().await?;
    let Session { api, user } = site::first_of(&sessions)?;
    let operator = target.connect()?;
    Box::pin(target.require_cluster_of(api, &operator)).await?;
    Box::pin(counts::review(options, site)).await?;
    let mut changes = Vec::new();
    if !edits.modes.is_empty() {
        let grants = rights::grants(api, &edits.roles, user).await;
        let grants = grants.map_err(SwitchError::UnknownRights)?;
        changes.extend(grants.into_iter().map(Change::Apply));
    }
    changes.extend(objects::denial(&operator, &edits.admission).await?);
    if !args.has(Feature::Pods) {
        return Ok((changes, None));
    }
    let pods = Box::pin(Move::prepare(site, &sessions, &operator)).await?;
    Ok((changes, Some(pods)))
}

/// It needs neither the report nor, except for pods, an apiserver, so that it works in an incident.
pub(super) fn observe(args: &SwitchArgs) -> Result<(), SwitchError> {
    let site = Site::find(args)?;
    let edits = Edits::plan(&site, &args.rule_features(), Direction::Observe)?;
    if args.edit_only {
        return edit_only(args, &site, &edits);
    }
    let mut changes = Vec::new();
    if args.has(Feature::Pods) {
        let target = Target::load(args)?;
        changes = block_on(Box::pin(pods::prepare_return(&site, &target)))??;
        if !args.dry_run {
            block_on(Box::pin(pods::give_back(&target, &changes)))??;
        }
    }
    if args.dry_run {
        return preview(&edits, changes.into_iter());
    }
    roll_out(args, &site, &edits)
}

fn edit_only(args: &SwitchArgs, site: &Site, edits: &Edits) -> Result<(), SwitchError> {
    if args.has(Feature::Pods) {
        return Err(SwitchError::NothingToEdit);
    }
    if args.dry_run {
        return preview(edits, [].into_iter());
    }
    edits.write()?;
    print_notes(&edits.notes)?;
    if edits.direction == Direction::Enforce {
        print_notes(&manifests::outdated(&site.reload()?))?;
    }
    if !edits.admission.is_empty() {
        print(
            "note: also deploy the admission policy, which `sluice check --print-admission` prints\n",
        )?;
    }
    Ok(print("Nothing was checked, applied or pushed.\n")?)
}

fn preview(edits: &Edits, changes: impl Iterator<Item = Change>) -> Result<(), SwitchError> {
    edits.preview()?;
    for change in changes {
        print(&change.preview())?;
    }
    print_notes(&edits.notes)?;
    Ok(print("This was a dry run, so nothing was changed.\n")?)
}

/// It pushes even if no file has changed, because an earlier push may have failed.
fn roll_out(args: &SwitchArgs, site: &Site, edits: &Edits) -> Result<(), SwitchError> {
    if edits.modes.is_empty() {
        return Ok(());
    }
    edits.write()?;
    replicas::push(args)?;
    block_on(Box::pin(replicas::confirm(site, &edits.modes)))??;
    Ok(print_notes(&edits.notes)?)
}

fn print_notes(notes: &[String]) -> std::io::Result<()> {
    let mut all = notes.iter();
    all.try_for_each(|note| print(&format!("note: {note}\n")))
}
