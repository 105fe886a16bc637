//! What `init --renew` leaves as it is, and must therefore mention: settings, and further certificates.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use sluice_config::{ListenAddress, Loaded, for_host};
use sluice_core::text::printable;
use x509_parser::parse_x509_certificate;

use super::InitArgs;
use super::error::InitError;
use super::renew::{RenewError, read_chain};
use super::replicas::ReplicaError;
use crate::cli::check::format_diagnostics;
use crate::cli::push::files::Files;
use crate::live::ca_probe::PROBE_USER;
use crate::live::certificates::common_name;

/// The options of the first `init` may be repeated, but not changed.
pub(super) fn refuse_changed_options(args: &InitArgs) -> Result<(), InitError> {
    let has_listener = args.listen.is_some() || args.admin_listen.is_some();
    if !has_listener && args.name.is_none() && args.apiserver.is_empty() {
        return Ok(());
    }
    let loaded = for_host::running_site(&args.out);
    let Loaded { process, rules } =
        loaded.map_err(|errors| ReplicaError::InvalidSite(format_diagnostics(&errors)))?;
    let changed = |option, setting| Err(RenewError::ChangedOption { option, setting }.into());
    if args
        .listen
        .is_some_and(|given| !is_same_address(given, process.listen.address))
    {
        return changed("--listen", "listen.address in sluice.yaml");
    }
    let is_admin_address = |given: ListenAddress| {
        // `--replica` opens the port to other hosts.
        let is_opened = !args.replica.is_empty() && given.get().ip().is_unspecified();
        let current = process.admin.as_ref().map(|admin| admin.address);
        current.is_some_and(|current| {
            is_same_address(current, given)
                || (is_opened && current.get().port() == given.get().port())
        })
    };
    if !args.admin_listen.is_none_or(is_admin_address) {
        return changed(
            "--admin-listen",
            "admin.address in sluice.yaml, and admin.kubeconfig",
        );
    }
    let mut clusters = rules.clusters;
    if let Some(name) = &args.name {
        clusters.retain(|cluster| *cluster.metadata.name == *name);
        if clusters.is_empty() {
            return changed("--name", "the cluster's name in each file of rules/");
        }
    }
    let given: HashSet<_> = args.apiserver.iter().collect();
    let mut lists = clusters.iter().map(|cluster| cluster.spec.endpoints.iter());
    if !given.is_empty()
        && !lists.any(|list| given == list.map(|endpoint| &*endpoint.url).collect())
    {
        return changed("--apiserver", "spec.endpoints in rules/cluster.yaml");
    }
    Ok(())
}

/// `:8443`, `0.0.0.0:8443` and `[::]:8443` all stand for every address of the host.
fn is_same_address(one: ListenAddress, other: ListenAddress) -> bool {
    let ip = |address: ListenAddress| {
        Some(address.get().ip().to_canonical()).filter(|ip| !ip.is_unspecified())
    };
    ip(one) == ip(other) && one.get().port() == other.get().port()
}

/// A note for each certificate below `tls/` or in the configuration, other than the `handled` ones.
pub(super) fn skipped_certificates(site: &Path, handled: &[PathBuf]) -> String {
    let tls = site.join("tls");
    let names = Files::read(&tls).unwrap_or_default().0.into_keys();
    let mut files = Vec::from_iter(names.map(|name| tls.join(name)));
    if let Ok(Loaded { process, rules }) = for_host::running_site(site) {
        let named = for_host::process_paths(&process)
            .into_iter()
            .chain(for_host::rule_paths(&rules));
        files.extend(
            named
                .filter(|named| named.is_required)
                .map(|named| named.path),
        );
    }
    let mut seen = BTreeSet::from_iter(handled.iter().flat_map(|file| file.canonicalize()));
    let mut notes = String::new();
    for file in files {
        if file.canonicalize().is_ok_and(|real| seen.insert(real))
            && let Some(end) = expiry(&file)
        {
            let file = printable(&file.display().to_string());
            notes += &format!(
                "note: {file} was not renewed, and is valid until {end}; renew it where it was issued, and copy it here\n"
            );
        }
    }
    notes
}

/// `None` for CAs, and for probes, which last as long as their CA.
fn expiry(file: &Path) -> Option<String> {
    let chain = read_chain(file);
    let (_, leaf) = parse_x509_certificate(chain.first()?).ok()?;
    let is_probe = common_name(&file.to_owned().into()).as_deref() == Some(PROBE_USER);
    (!leaf.is_ca() && !is_probe).then(|| leaf.validity().not_after.to_string())
}
