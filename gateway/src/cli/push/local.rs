//! Checks the operator's copy of the site, as far as the result holds for the hosts too.

use std::fs::File;
use std::path::PathBuf;

use sluice_config::{GatewayConfig, Loaded, RuleSet, for_host};

use super::files::name_in;
use crate::bootstrap::preflight;
use crate::cli::audit_files::warn;
use crate::cli::check::CheckError;
use crate::control;

pub(super) struct LocalSite {
    /// Absolute.
    pub(super) dir: PathBuf,
    pub(super) config: GatewayConfig,
    pub(super) rules: RuleSet,
    pub(super) digest: String,
}

pub(super) fn check(dir: PathBuf, is_rules_only: bool) -> Result<LocalSite, CheckError> {
    let Loaded { process, rules } = for_host::site(&dir)?;
    control::check_guards(&rules)?;
    let mut paths = for_host::process_paths(&process);
    paths.extend(for_host::rule_paths(&rules));
    let mut errors = Vec::new();
    let mut has_all_files = !is_rules_only;
    for named in paths.iter().filter(|named| named.is_required) {
        let is_copied = name_in(&dir, &named.path)
            .is_some_and(|name| !is_rules_only || name.starts_with("rules/"));
        let Err(error) = File::open(&named.path) else {
            continue;
        };
        let problem = format!(
            "{}: cannot read {}: {error}",
            named.key,
            named.path.display()
        );
        has_all_files = false;
        if is_copied {
            errors.push(problem);
        } else if !is_rules_only {
            warn(&format!(
                "{problem}; only the running replicas can check the certificates"
            ));
        }
    }
    let mut config = process.value;
    // The state that is saved on this machine says nothing about a host's.
    config.state_dir = None;
    if has_all_files {
        errors.extend(control::unusable(&config, &rules));
        errors.extend(preflight::content_errors(&config));
    }
    // A replica would not reject it. One that is missing here was dealt with above.
    if let Err(error) = control::audit_policy::configured(&config)
        && error.path.exists()
    {
        errors.push(error.to_string());
    }
    if !errors.is_empty() {
        return Err(CheckError::Unusable { errors });
    }
    let digest = control::active_rules::of(&rules).digest.clone();
    Ok(LocalSite {
        dir,
        config,
        rules,
        digest,
    })
}
