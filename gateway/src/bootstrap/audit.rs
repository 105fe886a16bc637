//! Starts the audit writer with its sinks: the client profiles, the live request stream
//! (`/admin/v1/tap`), the report and the log file, which the tap can search.

use sluice_config::{Audit, AuditFailure, GatewayConfig};
use sluice_core::runtime::clock;
use sluice_observe::audit::{self, FileOptions, FileSink, Policy, Recorder, Sink};
use sluice_observe::audit_log::search::OwnFiles;
use sluice_observe::profile::Profiles;
use sluice_observe::report::Collector;

use super::BootstrapError;
use crate::admin::tap::{Log, Searches, Tap};
use crate::control::audit_policy;

pub(super) fn start(
    config: &GatewayConfig,
    profiles: &Profiles,
    tap: &Tap,
    collector: &Collector,
) -> Result<(Recorder, Searches), BootstrapError> {
    let mut sinks: Vec<Box<dyn Sink>> = Vec::new();
    if config.profiles.enabled {
        sinks.push(Box::new(profiles.sink()));
    }
    // The tap and the report can be read only through the admin API.
    if config.admin.is_some() {
        sinks.push(Box::new(tap.clone()));
        sinks.push(Box::new(collector.clone()));
    }
    let mut recorder = audit::spawn(sinks)?;
    let mut log = Log::Off;
    if let Some(audit) = &config.audit {
        let Audit {
            path,
            policy_file: _,
            max_size,
            max_backups,
            on_failure,
            is_implicit: _,
        } = audit;
        let blocks = *on_failure == AuditFailure::Block;
        let options = FileOptions {
            path: path.as_path().to_owned(),
            bytes_max: max_size.value.bytes(),
            backups_max: usize::from(*max_backups),
            policy: read_policy(config)?,
        };
        let path = options.path.clone();
        let sink = FileSink::open(options).map_err(|source| BootstrapError::File {
            what: "audit.path: cannot open the audit file",
            path,
            source,
        })?;
        let files = OwnFiles::of(&sink);
        let file = audit::spawn(vec![Box::new(sink)])?;
        recorder = recorder.followed_by(file.blocking(blocks)).blocking(blocks);
        let own = files.map(|files| files.written_by(recorder.clone(), clock::wall()));
        log = own.map_or(Log::Stream, Log::Files);
    }
    if config.profiles.enabled {
        profiles.follow(&recorder);
    }
    Ok((recorder, Searches::new(log)))
}

fn read_policy(config: &GatewayConfig) -> Result<Option<Policy>, BootstrapError> {
    let file = audit_policy::for_start(config).map_err(|error| BootstrapError::File {
        what: "cannot use the audit policy",
        path: error.path,
        source: error.source,
    })?;
    if let Err(error) = audit_policy::configured(config) {
        tracing::error!(has_last_good_copy = file.is_some(), "{error}");
    }
    Ok(file.map(|file| file.policy))
}
