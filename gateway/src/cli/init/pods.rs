//! Writes `pods.yaml` from the site's other files, so a new and a renewed site share one path.

use std::path::Path;

use sluice_config::for_host;
use sluice_core::net::FileOrInline;
use sluice_core::runtime::clock;
use sluice_core::text_file;

use super::InitArgs;
use super::host_list::hosts_in;
use super::render::ADMIN_KUBECONFIG;
use super::site::File;
use crate::cli::check::recorded_user;
use crate::live::certificates;
use crate::live::rights::pod_rights;
use crate::publish::manifest::{FILE, Registration};

const CLUSTER_CA: &str = "tls/cluster-ca.crt";

/// A site's files: those that are about to be written, or else those in its directory.
struct Site<'a> {
    dir: &'a Path,
    changed: &'a [File],
}

impl Site<'_> {
    fn read(&self, name: &str) -> Option<String> {
        match self.changed.iter().find(|file| file.name == name) {
            Some(file) => String::from_utf8(file.bytes.clone()).ok(),
            None => text_file::read(self.dir.join(name)).ok(),
        }
    }

    /// Pods verify the gateways with the cluster's CA.
    fn is_trusted_by_pods(&self) -> bool {
        let pem = |name: &str| {
            let text = self.read(name)?;
            Some(FileOrInline::inline(name.into(), text.as_bytes().into()))
        };
        let pair = pem("tls/server.crt").zip(pem(CLUSTER_CA));
        pair.is_some_and(|(leaf, ca)| certificates::distrust(&leaf, &ca, clock::wall()).is_none())
    }

    /// `None` without replicas, or if a file is missing.
    fn manifest(&self) -> Option<String> {
        let hosts = Some(hosts_in(&self.read(ADMIN_KUBECONFIG)?)).filter(|all| !all.is_empty())?;
        let config = for_host::process(&self.dir.join("sluice.yaml"), &self.read("sluice.yaml")?);
        let port = config.ok()?.listen.address.get().port();
        let replicas = hosts.iter().map(|host| host.with_port(port));
        let authorities = certificates::parse(self.read(CLUSTER_CA)?.as_bytes());
        let registration = Registration::new(replicas, &certificates::to_pem(&authorities));
        let user = recorded_user(&self.read("rbac.yaml")?)?;
        registration.manifest(&pod_rights(&user)).ok()
    }
}

/// The file of a new site in `dir`, if its pods could use replicas.
pub(super) fn file(dir: &Path) -> Option<File> {
    let site = Site { dir, changed: &[] };
    let text = site.manifest().filter(|_| site.is_trusted_by_pods())?;
    Some(File::public(FILE, text))
}

pub(super) const NOTE: &str = "pods bypass the gateways until you run `sluice enforce pods`; do that last, as in docs/in-cluster-clients.md";

/// The file of a renewed site, if it differs from the old one.
pub(super) fn renewed(args: &InitArgs, changed: &[File], report: &mut String) -> Option<File> {
    let dir = &args.out;
    let site = Site { dir, changed };
    let path = dir.join(FILE);
    let shown = path.display();
    let Some(old) = site.read(FILE) else {
        // A separate client CA is the only sign of k3s and RKE2 that a renewal has.
        let can_move = args.client_ca_cert.is_none() && site.is_trusted_by_pods();
        let text = site.manifest().filter(|_| can_move)?;
        *report += &format!("Wrote {shown}.\nnote: {NOTE}\n");
        return Some(File::public(FILE, text));
    };
    let Some(text) = site.manifest() else {
        *report += &format!(
            "note: {shown} was not updated; that needs the site's sluice.yaml, rbac.yaml and {ADMIN_KUBECONFIG}\n"
        );
        return None;
    };
    (text != old).then(|| {
        *report += &format!(
            "Changed {shown}. If you have moved the pods, run `sluice enforce pods` again after the push.\n"
        );
        File::public(FILE, text)
    })
}
