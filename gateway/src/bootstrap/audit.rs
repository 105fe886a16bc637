//! Starts the audit writer with its sinks: the client profiles, the live request stream
//! (`/admin/v1/tap`), the report and the log file.

use std::path::Path;

use sluice_config::{Audit, AuditFailure, GatewayConfig};
use sluice_observe::audit::{self, FileOptions, FileSink, Policy, Recorder, Sink};
use sluice_observe::profile::Profiles;
use sluice_observe::report::Collector;

use super::BootstrapError;
use crate::admin::tap::Tap;

pub(super) fn start(
    config: &GatewayConfig,
    profiles: &Profiles,
    tap: &Tap,
    collector: &Collector,
) -> Result<Recorder, BootstrapError> {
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
    if let Some(audit) = &config.audit {
        let Audit {
            path,
            policy_file,
            max_size,
            max_backups,
            on_failure,
        } = audit;
        let blocks = *on_failure == AuditFailure::Block;
        let policy = policy_file
            .as_ref()
            .map(|it| read_policy(it.as_path()))
            .transpose()?;
        let options = FileOptions {
            path: path.as_path().to_owned(),
            bytes_max: max_size.value.bytes(),
            backups_max: usize::from(*max_backups),
        };
        let path = options.path.clone();
        let sink = FileSink::open(options).map_err(|source| BootstrapError::File {
            what: "cannot open the audit file",
            path,
            source,
        })?;
        let file = audit::spawn(vec![Box::new(sink.with_policy(policy))])?;
        recorder = recorder.followed_by(file.blocking(blocks)).blocking(blocks);
    }
    if config.profiles.enabled {
        profiles.follow(&recorder);
    }
    Ok(recorder)
}

pub(super) fn read_policy(path: &Path) -> Result<Policy, BootstrapError> {
    let policy = std::fs::read_to_string(path).and_then(|text| {
        let policy: Policy = serde_saphyr::from_str(&text).map_err(std::io::Error::other)?;
        policy.validate().map_err(std::io::Error::other)?;
        Ok(policy)
    });
    policy.map_err(|source| BootstrapError::File {
        what: "cannot use the audit policy",
        path: path.to_owned(),
        source,
    })
}
