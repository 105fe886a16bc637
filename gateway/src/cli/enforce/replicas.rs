//! Pushes the edited rules, and asks each replica for the modes that it then has.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use sluice_core::mode::Mode;
use sluice_core::text::printable;
use sluice_ctl::fleet::Replica;
use sluice_ctl::report::route;
use sluice_observe::report::Report;

use super::SwitchArgs;
use super::error::SwitchError;
use super::features::Feature;
use super::site::Site;
use crate::cli::output::print;
use crate::cli::push::{self, PushArgs};

#[derive(Parser)]
struct PushCommand {
    #[command(flatten)]
    args: PushArgs,
}

/// Only the rules have changed, so certificates that wait for a push go on waiting.
pub(super) fn push(args: &SwitchArgs) -> Result<(), SwitchError> {
    let mut words = Vec::from(["push", "--rules-only"].map(OsString::from));
    words.extend(args.sudo.then(|| "--sudo".into()));
    if let Some(dir) = &args.dir {
        let mut word = OsString::from("--dir=");
        word.push(dir);
        words.push(word);
    }
    let mut options = PushCommand::parse_from(words).args;
    options.connection = args.connection.clone();
    let is_pushed = push::run(&options) == ExitCode::SUCCESS;
    is_pushed.then_some(()).ok_or(SwitchError::NotPushed)
}

pub(super) async fn confirm(site: &Site, wanted: &[(Feature, Mode)]) -> Result<(), SwitchError> {
    let wanted_modes = Vec::from_iter(wanted.iter().map(|(_, mode)| mode.as_str()));
    let mut failures = Vec::new();
    for replica in site.connection.open_all()?.replicas().await {
        let name = &replica.name;
        let report = match read_report(&replica).await {
            Ok(report) => report,
            Err(error) => {
                failures.push(printable(&format!("{name}: {error}")));
                continue;
            }
        };
        let features = wanted.iter().map(|(feature, _)| *feature);
        let modes = Vec::from_iter(
            features
                .clone()
                .map(|feature| mode_in(&report, site, feature)),
        );
        let parts = features.zip(&modes);
        let parts = parts.map(|(feature, mode)| format!("{}: {mode}", feature.word()));
        let line = printable(&format!("{name}: {}", Vec::from_iter(parts).join(", ")));
        if modes == wanted_modes {
            print(&format!("{line}\n"))?;
        } else {
            failures.push(line);
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(SwitchError::NotConfirmed(failures))
    }
}

async fn read_report(replica: &Replica) -> Result<Report, SwitchError> {
    Ok(serde_json::from_value(replica.get(&route("1h")).await?)?)
}

fn mode_in<'a>(report: &'a Report, site: &Site, feature: Feature) -> &'a str {
    let mut rows = report.features.iter();
    let row =
        rows.find(|row| row.cluster == site.cluster && Some(row.feature) == feature.in_report());
    row.map_or("unknown", |row| &row.mode)
}
