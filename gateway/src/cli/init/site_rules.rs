//! What a site's rules say about the files that `init --renew` writes.

use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use sluice_config::{FilePath, IdentityMode, RuleSet};
use sluice_core::net::FileOrInline;

use super::client_cas::{GATEWAY_ONLY, TRUSTED};
use super::probes::{self, PROBE};
use super::render::{CA_SETTING, GATEWAY_ONLY_SETTING, PROBE_SETTING};
use super::renew::read_chain;
use super::site::File;
use crate::live::certificates::CertificateAndKey;

type Root = CertificateDer<'static>;

/// The rules about the site's client CAs.
#[derive(Default)]
pub(super) struct SiteRules {
    pub(super) is_pass_through: bool,
    /// The CAs in another `gatewayOnlyCAFile` than the one that `init` writes.
    pub(super) declared: Vec<Root>,
    /// Whether `gatewayOnlyCAFile` is the file of the client CAs itself.
    pub(super) declares_all: bool,
    /// The settings of `init` that they have, in whatever spelling.
    pub(super) settings: Vec<&'static str>,
    /// Those in other files than the ones that `init` writes.
    probes: Vec<CertificateAndKey>,
}

/// Whether `file` is `name` in `site`, which the renewal may be about to create.
pub(super) fn is_site_file(site: &Path, file: &FilePath, name: &str) -> bool {
    let real = real_path(file.as_path());
    real.is_some() && real == real_path(&site.join(name))
}

fn real_path(path: &Path) -> Option<PathBuf> {
    let of_missing = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize().ok().or_else(of_missing)
}

impl SiteRules {
    /// Invalid rules are `None`. They say nothing, because they must not prevent a renewal.
    pub(super) fn new(site: &Path, rules: Option<&RuleSet>) -> Self {
        let clusters = rules.map_or(&[][..], |rules| rules.clusters.as_slice());
        let mut modes = clusters.iter().map(|cluster| *cluster.spec.identity.mode);
        let mut found = SiteRules {
            is_pass_through: !clusters.is_empty()
                && modes.all(|mode| mode == IdentityMode::PassThrough),
            ..SiteRules::default()
        };
        let on_disk = |file: &FilePath| FileOrInline::from(file.as_path().to_owned());
        for clients in clusters.iter().map(|cluster| &cluster.spec.clients) {
            let file = clients.client_ca_file.as_ref();
            if !file.is_some_and(|file| is_site_file(site, file, TRUSTED)) {
                continue;
            }
            found.settings.push(CA_SETTING);
            for probe in &clients.client_ca_probes {
                if is_site_file(site, &probe.cert_file, &format!("tls/{PROBE}.crt")) {
                    found.settings.push(PROBE_SETTING);
                } else {
                    found.probes.push(CertificateAndKey {
                        certificate: on_disk(&probe.cert_file),
                        key: on_disk(&probe.key_file),
                    });
                }
            }
            match &clients.gateway_only_ca_file {
                Some(file) if is_site_file(site, file, GATEWAY_ONLY) => {
                    found.settings.push(GATEWAY_ONLY_SETTING);
                }
                Some(file) => {
                    found.declares_all |= is_site_file(site, file, TRUSTED);
                    found.declared.extend(read_chain(file.as_path()));
                }
                None => {}
            }
        }
        found
    }

    /// Those of `cas` that lack a probe once the `written` files are in `site`.
    pub(super) fn unprobed(
        &self,
        site: &Path,
        cas: &[Root],
        declared: &[Root],
        written: &[File],
    ) -> Vec<Root> {
        if self.declares_all {
            return Vec::new();
        }
        let mut all = self.probes.clone();
        all.extend([PROBE, "gateway"].map(|stem| probes::pair(site, stem, written)));
        probes::unprobed(cas, &all, &[declared, &self.declared].concat())
    }
}
