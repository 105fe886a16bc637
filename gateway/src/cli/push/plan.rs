//! Works out what a push would change on one host. It writes nothing there.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use serde_json::Value;
use sluice_config::{GatewayConfig, RuleSet, for_host};
use sluice_ctl::compare::{CONFIG_ROUTE, active_digest};

use super::files::{Files, is_rule_file};
use super::install::{self, InstallError, Installation};
use super::local::LocalSite;
use super::temporary::PrivateDir;
use super::transfer::{Transfer, TransferError};
use super::{CONFIG, PushArgs, apply, probe};
use crate::cli::fleet::Replica;
use crate::control::active_rules;
use crate::direct_api::{items, text};

const ADMIN_CA: &str = "tls/admin-ca.crt";
pub(super) const AUDIT_POLICY: &str = "rules/audit.policy";

/// Why a host is skipped.
#[derive(Debug, thiserror::Error)]
pub(super) enum PlanError {
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("its gateway does not run from {0}; name the directory of its {CONFIG} with --dir")]
    RunsElsewhere(String),
    #[error("{0} has another site's admin CA; to replace that site, name it with --dir")]
    OtherSite(String),
    #[error("{0} does not hold this site, which --rules-only needs")]
    NoSite(String),
    #[error("a {CONFIG} with metastore.replica differs by host; leave out --replace-config")]
    PerHostConfig,
    #[error(transparent)]
    Install(#[from] InstallError),
}

/// The copy to one replica.
pub(super) struct Plan<'a> {
    pub(super) replica: &'a Replica,
    pub(super) transfer: Transfer,
    pub(super) before: Files,
    pub(super) after: Files,
    /// Empty if those in `before` are invalid.
    pub(super) old_rules: RuleSet,
    /// The rules that it runs instead, as after a failed reload.
    pub(super) other_rules: Option<RuleSet>,
    pub(super) was_responding: bool,
    pub(super) needs_probe: bool,
    /// How many clusters it serves; counted only for a probe.
    pub(super) served: usize,
    pub(super) is_other_site: bool,
    /// Whether it has files that only a restart applies.
    pub(super) has_pending_restart: bool,
    /// Set with `--install`.
    pub(super) installation: Option<Installation>,
    copies_config: bool,
}

/// `None` for a single gateway on this machine.
pub(super) fn host_of(replica: &Replica, is_single: bool) -> Option<&str> {
    let (host, _port) = replica.name.rsplit_once(':').unwrap_or_default();
    let is_local = is_single && UdpSocket::bind(format!("{host}:0")).is_ok();
    (!is_local).then_some(host)
}

/// Whether this machine has a copy of the site where the systemd unit and the static pod read it.
pub(super) fn is_installed(site: &LocalSite) -> bool {
    let installed = Path::new(install::DIR);
    let ca = |dir: &Path| fs::read(dir.join(ADMIN_CA)).ok();
    let is_copy = installed.canonicalize().is_ok_and(|dir| dir != site.dir);
    is_copy && ca(installed).is_some() && ca(installed) == ca(&site.dir)
}

impl<'a> Plan<'a> {
    pub(super) async fn new(
        args: &PushArgs,
        local: &Files,
        replica: &'a Replica,
        transfer: Transfer,
    ) -> Result<Self, PlanError> {
        let active = replica.get(CONFIG_ROUTE).await.ok();
        let before = transfer.read()?;
        let dir = transfer.dir.display().to_string();
        let config = before.text(CONFIG);
        // A host may also run the gateway of another cluster.
        let cas = before.bytes(ADMIN_CA).zip(local.bytes(ADMIN_CA));
        let is_other_site = cas.is_some_and(|(theirs, ours)| theirs != ours);
        if active.is_some() && config.is_empty() && args.dir.is_none() && !args.install {
            return Err(PlanError::RunsElsewhere(dir));
        }
        if args.rules_only && (config.is_empty() || is_other_site) {
            return Err(PlanError::NoSite(dir));
        }
        if is_other_site && args.dir.is_none() {
            return Err(PlanError::OtherSite(dir));
        }
        if args.replace_config && is_per_host(&before, local) && !config.is_empty() {
            return Err(PlanError::PerHostConfig);
        }
        let replaces_config = args.replace_config || args.install;
        let mut plan = Plan {
            replica,
            transfer,
            copies_config: replaces_config || config.is_empty() || config == local.text(CONFIG),
            old_rules: rules_of(&before)?,
            other_rules: None,
            before,
            after: Files::default(),
            was_responding: active.is_some(),
            needs_probe: false,
            served: 0,
            is_other_site,
            has_pending_restart: active.as_ref().is_some_and(apply::needs_restart),
            installation: None,
        };
        plan.after = plan.before.mirroring(local, |name| plan.is_copied(name));
        // If the replica has rejected its files, any push may activate a change that is among them.
        let old_digest = active_rules::of(&plan.old_rules).digest.clone();
        let runs_other_rules =
            active.is_some_and(|config| active_digest(&config) != Some(&old_digest));
        if runs_other_rules {
            plan.other_rules = active_texts(replica)
                .await
                .and_then(|texts| parse_rules(&texts));
        }
        plan.needs_probe = runs_other_rules || plan.changes_connections();
        if plan.was_responding && plan.needs_probe {
            let served = probe::served(replica, &plan.old_rules).await;
            plan.served = served.unwrap_or_default().len();
        }
        Ok(plan)
    }

    pub(super) fn is_copied(&self, name: &str) -> bool {
        if self.transfer.is_rules_only {
            name.starts_with("rules/")
        } else {
            name != CONFIG || self.copies_config
        }
    }

    pub(super) fn changes(&self) -> BTreeSet<&str> {
        self.before.differences(&self.after)
    }

    /// The configuration among `files`, with the host's paths. `None` if it is invalid.
    pub(super) fn config(&self, files: &Files) -> Option<GatewayConfig> {
        let loaded = for_host::process(&self.transfer.dir.join(CONFIG), &files.text(CONFIG));
        loaded.ok().map(|config| config.value)
    }

    /// The path on the host, by the configuration among `files`, or else by the new one.
    pub(super) fn state_dir(&self, files: &Files) -> PathBuf {
        let config = self.config(files).or_else(|| self.config(&self.after));
        let state_dir = config.and_then(|config| config.state_dir);
        state_dir.map_or_else(
            || self.transfer.dir.join("state"),
            |dir| dir.as_path().to_owned(),
        )
    }

    /// Whether a cluster's definition changes, or a file that it could name.
    fn changes_connections(&self) -> bool {
        self.changes().into_iter().any(|name| {
            if is_rule_file(name) {
                clusters(&self.before.text(name)) != clusters(&self.after.text(name))
            } else {
                // A reload applies neither of these.
                name != CONFIG && name != AUDIT_POLICY
            }
        })
    }

    /// The directory on the host, and a line for each file that differs.
    pub(super) fn describe(&self, local: &Files) -> String {
        let mut lines = String::new();
        for name in self.changes() {
            let verb = match (self.before.bytes(name), self.after.bytes(name)) {
                (None, _) => "add",
                (_, None) => "delete",
                _ => "update",
            };
            lines += &format!("\n{verb} {name}");
        }
        for (name, mode) in self.before.new_modes(&self.after) {
            lines += &format!("\nchmod {mode:o} {name}");
        }
        let is_whole = !self.transfer.is_rules_only;
        if lines.is_empty() {
            lines += " has the same rules";
            lines.extend(is_whole.then_some(" and certificates"));
        }
        if is_whole && !self.copies_config && !is_per_host(&self.before, local) {
            lines += "\nkeep sluice.yaml, which differs; see --replace-config";
        }
        lines.extend(self.installation.iter().map(Installation::describe));
        format!("{}{lines}", self.transfer.dir.display())
    }
}

fn rules_of(files: &Files) -> Result<RuleSet, TransferError> {
    let staged = files.stage()?;
    Ok(for_host::running_rules(&staged.path().join("rules")).unwrap_or_default())
}

/// The rule files that a replica runs, without their secrets.
async fn active_texts(replica: &Replica) -> Option<Vec<String>> {
    let rules = replica.get("/admin/v1/rules").await.ok()?;
    let files = items(&rules, "/items").iter();
    Some(files.map(|file| text(file, "/text").to_owned()).collect())
}

fn parse_rules(texts: &[String]) -> Option<RuleSet> {
    let dir = PrivateDir::new().ok()?;
    for (index, text) in texts.iter().enumerate() {
        fs::write(dir.path().join(format!("{index:04}.yaml")), text).ok()?;
    }
    for_host::running_rules(dir.path()).ok()
}

/// The cluster definitions in a rule file, or all its text if they cannot be told apart.
fn clusters(file: &str) -> Vec<Value> {
    let Ok(documents) = serde_saphyr::from_multiple::<Value>(file) else {
        return vec![file.into()];
    };
    let is_cluster = |object: &Value| text(object, "/kind").starts_with("UpstreamCluster");
    let has_cluster =
        |object: &Value| is_cluster(object) || items(object, "/items").iter().any(is_cluster);
    documents.into_iter().filter(has_cluster).collect()
}

pub(super) fn has_store_replica(files: &Files) -> bool {
    let config = files.text(CONFIG);
    match serde_saphyr::from_str::<Value>(&config) {
        Ok(parsed) => parsed.pointer("/metastore/replica").is_some(),
        Err(_) => config.contains("metastore"),
    }
}

fn is_per_host(host: &Files, local: &Files) -> bool {
    has_store_replica(host) || has_store_replica(local)
}
