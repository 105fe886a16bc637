//! Brings a site's CA files up to date with those given to `init --renew`.

use std::path::PathBuf;

use rustls_pki_types::CertificateDer;

use super::InitArgs;
use super::pki::Authorities;
use super::renew::{RenewError, read_chain};
use super::site::File;
use crate::live::certificates::{describe, to_pem};

type Root = CertificateDer<'static>;

/// A CA file of the site, before and after the renewal.
pub(super) struct Bundle {
    name: &'static str,
    path: PathBuf,
    pub(super) old: Vec<Root>,
    pub(super) new: Vec<Root>,
}

fn without(all: &[Root], others: &[Root]) -> Vec<Root> {
    all.iter()
        .filter(|root| !others.contains(root))
        .cloned()
        .collect()
}

impl Bundle {
    fn read(args: &InitArgs, name: &'static str) -> Self {
        let path = args.out.join(name);
        let old = read_chain(&path);
        Bundle {
            name,
            path,
            new: old.clone(),
            old,
        }
    }

    /// Without a common CA, the given ones are for another purpose or of another cluster.
    fn overlaps(&self, given: &[Root]) -> bool {
        self.old.iter().any(|root| given.contains(root))
    }

    fn merge(&mut self, given: &[Root], prunes: bool) {
        if self.overlaps(given) {
            self.new.retain(|root| !prunes || given.contains(root));
            self.new.extend(without(given, &self.old));
        }
    }

    /// The file to write, if it has changed.
    pub(super) fn file(&self) -> Option<File> {
        (self.old != self.new).then(|| File::public(self.name, to_pem(&self.new)))
    }

    pub(super) fn report(&self) -> String {
        let (path, mut report) = (self.path.display(), String::new());
        for root in without(&self.new, &self.old) {
            report += &format!("Added the CA {} to {path}.\n", describe(&root));
        }
        for root in without(&self.old, &self.new) {
            report += &format!("Removed the CA {} from {path}.\n", describe(&root));
        }
        report
    }
}

/// The CAs of the apiservers, and those of clients.
pub(super) fn update(args: &InitArgs, given: &Authorities) -> Result<[Bundle; 2], RenewError> {
    let [mut servers, mut clients] =
        ["tls/cluster-ca.crt", "tls/client-ca.crt"].map(|name| Bundle::read(args, name));
    if let Some(authority) = &given.server {
        servers.merge(&authority.bundle, args.prune_cas);
    }
    if let Some(file) = &args.client_ca_cert {
        let given = read_chain(file);
        if !clients.old.is_empty() && !clients.overlaps(&given) {
            return Err(RenewError::UnrelatedClientCas(file.clone()));
        }
        clients.merge(&given, args.prune_cas);
    } else if clients.overlaps(&servers.old) {
        // Only the changes, so that a CA which the operator has removed does not come back.
        let mut followed = without(&clients.old, &without(&servers.old, &servers.new));
        followed.extend(without(&without(&servers.new, &servers.old), &clients.old));
        clients.merge(&followed, args.prune_cas);
    }
    Ok([servers, clients])
}
