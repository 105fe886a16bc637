//! The reasons not to begin a push. They cover the harm that a running replica would not show.

use std::net::IpAddr;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};

use sluice_config::{GatewayConfig, for_host};

use super::certificates::{has_expired, lost_name, replaces_all_cas};
use super::files::{is_rule_file, name_in};
use super::local::LocalSite;
use super::plan::Plan;
use super::record::{Record, is_expected};
use super::transfer::TransferError;
use super::{CONFIG, access, bin_keys};
use crate::control::live::distrust;

/// These print nothing if a start could use the path.
const TEST_READ: &str = r#"[ -r "$1" ] || echo no"#;
const TEST_WRITE: &str = r#"path=$1
until [ -e "$path" ]; do path=$(dirname "$path"); done
[ -w "$path" ] && { [ "$path" = "$1" ] || [ -d "$path" ]; } || echo no"#;

#[derive(Debug, thiserror::Error)]
pub(super) enum Objection {
    #[error(
        "{0} has expired in this copy, but is valid there; get the renewed files, or run `sluice init --renew`"
    )]
    Expired(String),
    #[error("it could not restart without {}, which is its {}; put that file on the host, or keep it in the site's tls/", .1.display(), .0)]
    MissingFile(String, PathBuf),
    #[error(
        "its recycle bin would lose a key of {file}, and with it {count} of its batches, such as {examples}; fetch the file with `{fetch}` and keep its lines below the new key until they have expired, or erase them with `sluice bin purge`"
    )]
    NeededKey {
        file: String,
        count: usize,
        examples: String,
        fetch: String,
    },
    #[error(
        "its recycle bin would lose a key, and it is unknown whether a batch needs that: {0}; keep the host's keys below the new one, or push with a login that can read its stateDir, such as with --sudo"
    )]
    UnverifiedKey(bin_keys::Unverified),
    #[error(
        "{0} is not as this copy left it; fetch it with `{1}`, merge it into the site, and push again, with --force=changed if it still differs"
    )]
    Changed(String, String),
    #[error(
        "{0} differs there, and this copy has no record of pushes that would tell who changed it; fetch it with `{1}` to compare, and overwrite it with --force=changed"
    )]
    Overwritten(String, String),
    #[error(
        "{0} is only there, and this copy has no record of pushes that would tell who added it; fetch it with `{1}` and add it to the site, or delete it with --force=removed"
    )]
    Removed(String, String),
    #[error(
        "{0} was deleted there since this copy's last push; put it back with --force=deleted, unless a colleague removed it on purpose, and your copy should lose it too"
    )]
    Deleted(String),
    #[error(
        "{0} has another site's admin CA; to replace that site and its keys, pass --force=site"
    )]
    OtherSite(String),
    #[error(
        "{0} keeps none of the CAs that clients use now; rotate a CA in stages, or pass --force=certificates"
    )]
    OtherCas(String),
    #[error(
        "{0} has another key, and lacks the name {1}; add it with `sluice init --renew --san`, or pass --force=certificates"
    )]
    LostName(String, String),
    #[error("{0}; correct that, or pass --force=certificates")]
    Distrusted(String),
    #[error(
        "it may not serve after a restart with {0} {1}; correct {CONFIG}, or pass --force=config"
    )]
    UnusableSetting(String, String),
    #[error("cluster {0} would lose {1}; if no client needs that, pass --force=clients")]
    LostAccess(String, String),
    #[error(
        "the gateway would need these rights in cluster {cluster}, and lacks them: {rights}; run `{fix}` first, or pass --force=rights"
    )]
    LacksRights {
        cluster: String,
        rights: String,
        fix: String,
    },
    #[error(
        "this copy would miss the replica {0}; get the current admin.kubeconfig and haproxy.cfg, or if it was removed, run `sluice init --renew --remove-replica` for it; --force=replicas forgets it, and loses its recycle bin"
    )]
    UnknownReplicas(String),
    #[error(
        "cannot read its .replicas.json: {0}; use the newest sluice, or replace that list with --force=replicas"
    )]
    UnreadableReplicas(serde_json::Error),
    #[error(
        "it was removed, but its recycle bin cannot be moved: {reason}\ncorrect that, or pass --force=bin, which gives up {batches}"
    )]
    LostBatches { reason: String, batches: String },
}

/// The kinds of refusal that `--force` lifts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Force {
    /// Overwrite files that others may have changed on a host, or with a record also delete them
    Changed,
    /// Delete a host's rule files from a copy that has no record of pushes
    Removed,
    /// Put back files that a host has lost
    Deleted,
    /// Remove a cluster, or its default, a host or a way to authenticate
    Clients,
    /// Replace all CAs, or use a serving certificate that clients may reject
    Certificates,
    /// Accept a path or address in sluice.yaml that a host may not have
    Config,
    /// Forget the replicas that this copy does not list
    Replicas,
    /// Replace another site in --dir
    Site,
    /// Push rules that need a right which the gateway lacks
    Rights,
    /// Remove a replica whose recycle bin cannot be moved
    Bin,
    /// All of these
    All,
}

impl Force {
    pub(super) fn is_among(self, forced: &[Force]) -> bool {
        forced.contains(&self) || forced.contains(&Force::All)
    }
}

impl Objection {
    pub(super) fn yields_to(&self, forced: &[Force]) -> bool {
        let kind = match self {
            Self::Expired(_)
            | Self::MissingFile(..)
            | Self::NeededKey { .. }
            | Self::UnverifiedKey(_) => return false,
            Self::Changed(..) | Self::Overwritten(..) => Force::Changed,
            Self::Removed(..) => Force::Removed,
            Self::Deleted(_) => Force::Deleted,
            Self::LostAccess(..) => Force::Clients,
            Self::OtherCas(_) | Self::LostName(..) | Self::Distrusted(_) => Force::Certificates,
            Self::UnusableSetting(..) => Force::Config,
            Self::UnknownReplicas(_) | Self::UnreadableReplicas(_) => Force::Replicas,
            Self::LacksRights { .. } => Force::Rights,
            Self::OtherSite(_) => Force::Site,
            Self::LostBatches { .. } => Force::Bin,
        };
        kind.is_among(forced)
    }
}

pub(super) fn of_host(
    plan: &Plan<'_>,
    site: &LocalSite,
    record: Option<&Record>,
) -> Result<Vec<Objection>, TransferError> {
    let mut found = Vec::new();
    // An empty host has nothing to lose, and may get its own files later.
    if plan.before.0.is_empty() {
        return Ok(found);
    }
    for name in plan.changes() {
        if has_expired(&plan.after, name) == Some(true)
            && has_expired(&plan.before, name) == Some(false)
        {
            found.push(Objection::Expired(name.to_owned()));
        }
    }
    if plan.is_other_site {
        let dir = plan.transfer.dir.display().to_string();
        found.push(Objection::OtherSite(dir));
    } else if let Some(record) = record {
        found.extend(conflicts(plan, record));
    } else {
        found.extend(possible_conflicts(plan));
    }
    let running = plan.other_rules.as_ref().unwrap_or(&plan.old_rules);
    found.extend(access::losses(running, &site.rules));
    if plan.served > 0 {
        found.extend(lost_clients(plan, site));
    }
    if let Some(config) = plan.config(&plan.after) {
        found.extend(deleted_files(plan, &config));
        if plan.before.bytes(CONFIG).is_some() && plan.changes().contains(CONFIG) {
            found.extend(unusable_paths(plan, &config)?);
            found.extend(foreign_addresses(plan, &config));
        }
    }
    Ok(found)
}

fn conflicts(plan: &Plan<'_>, record: &Record) -> Vec<Objection> {
    let expected = record.expected(&plan.transfer.place());
    let conflict = |name: &str| match plan.before.bytes(name) {
        bytes if is_expected(&expected, name, bytes) => None,
        Some(_) => Some(Objection::Changed(
            name.to_owned(),
            plan.transfer.fetch_command(name),
        )),
        None => Some(Objection::Deleted(name.to_owned())),
    };
    plan.changes().into_iter().filter_map(conflict).collect()
}

/// Without a record, any rule file of the host may hold a colleague's change.
fn possible_conflicts(plan: &Plan<'_>) -> Vec<Objection> {
    let mut lost = plan.changes();
    // An installation replaces the configuration file without being asked to.
    let is_guarded =
        |name: &str| is_rule_file(name) || (name == CONFIG && plan.installation.is_some());
    lost.retain(|name| is_guarded(name) && plan.before.bytes(name).is_some());
    let objection = |name: &str| {
        let fetch = plan.transfer.fetch_command(name);
        match plan.after.bytes(name) {
            Some(_) => Objection::Overwritten(name.to_owned(), fetch),
            None => Objection::Removed(name.to_owned(), fetch),
        }
    };
    lost.into_iter().map(objection).collect()
}

/// The probe covers only the way from a replica to its apiservers.
fn lost_clients(plan: &Plan<'_>, site: &LocalSite) -> Vec<Objection> {
    let changed = |path: &Path| {
        let name = name_in(&site.dir, path)?;
        let (old, new) = plan.before.bytes(&name).zip(plan.after.bytes(&name))?;
        (old != new).then_some((name, old, new))
    };
    let mut found = Vec::new();
    let mut certificates = vec![&site.config.listen.tls.cert_file];
    for spec in site.rules.clusters.iter().map(|cluster| &cluster.spec) {
        certificates.extend(spec.serving.as_ref().map(|serving| &serving.cert_file));
        let cas = spec
            .clients
            .client_ca_file
            .iter()
            .chain(&spec.clients.serving_ca_file);
        for (name, old, new) in cas.filter_map(|file| changed(file.as_path())) {
            found.extend(replaces_all_cas(old, new).then_some(Objection::OtherCas(name)));
        }
    }
    let replaced = Vec::from_iter(
        certificates
            .iter()
            .filter_map(|file| changed(file.as_path())),
    );
    if !replaced.is_empty() {
        let errors = distrust(&site.config, &site.rules)
            .into_iter()
            .filter(|finding| finding.is_error);
        found.extend(errors.map(|finding| Objection::Distrusted(finding.problem)));
    }
    for (name, old, new) in replaced {
        found.extend(lost_name(old, new).map(|lost| Objection::LostName(name, lost)));
    }
    found
}

/// The host's configuration may name files that the site's does not, and read them only at a start.
fn deleted_files(plan: &Plan<'_>, config: &GatewayConfig) -> Vec<Objection> {
    let is_deleted =
        |name: String| plan.before.bytes(&name).is_some() && plan.after.bytes(&name).is_none();
    let mut paths = for_host::process_paths(config);
    paths.retain(|named| {
        named.is_required && name_in(&plan.transfer.dir, &named.path).is_some_and(is_deleted)
    });
    paths
        .into_iter()
        .map(|named| Objection::MissingFile(named.key, named.path))
        .collect()
}

/// Tests on the host those paths of a new configuration that the push does not provide.
fn unusable_paths(
    plan: &Plan<'_>,
    config: &GatewayConfig,
) -> Result<Vec<Objection>, TransferError> {
    let old = plan
        .config(&plan.before)
        .map(|old| for_host::process_paths(&old))
        .unwrap_or_default();
    let mut found = Vec::new();
    for named in for_host::process_paths(config) {
        let name = name_in(&plan.transfer.dir, &named.path);
        if old.contains(&named) || name.is_some_and(|name| plan.after.bytes(&name).is_some()) {
            continue;
        }
        // A start does without `rulesDir` only by falling back on old rules.
        let is_read = named.is_required || named.key == "rulesDir";
        let test = if is_read { TEST_READ } else { TEST_WRITE };
        let fails = !plan
            .transfer
            .shell(test, std::slice::from_ref(&named.path))?
            .is_empty();
        let is_too_long =
            named.key == "upgradeSocket" && SocketAddr::from_pathname(&named.path).is_err();
        if fails && is_read {
            found.push(Objection::MissingFile(named.key, named.path));
        } else if fails || is_too_long {
            found.push(Objection::UnusableSetting(
                named.key,
                named.path.display().to_string(),
            ));
        }
    }
    Ok(found)
}

/// New listen addresses that a remote host is not known to have.
fn foreign_addresses(plan: &Plan<'_>, config: &GatewayConfig) -> Vec<Objection> {
    let addresses = |config: &GatewayConfig| {
        let admin = config.admin.as_ref().map(|admin| admin.address);
        Vec::from_iter(
            admin
                .into_iter()
                .chain([config.listen.address])
                .map(|address| address.get().ip()),
        )
    };
    let Some(host) = &plan.transfer.host else {
        return Vec::new();
    };
    let mut known = plan
        .config(&plan.before)
        .as_ref()
        .map(addresses)
        .unwrap_or_default();
    known.extend(host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
    let foreign = addresses(config)
        .into_iter()
        .filter(|ip| !ip.is_unspecified() && !known.contains(ip));
    foreign
        .map(|ip| Objection::UnusableSetting("the address".to_owned(), ip.to_string()))
        .collect()
}
