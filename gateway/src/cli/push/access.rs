//! Finds the settings that let clients in today, and that new rules lack.
//!
//! It does not guess whether anybody uses one, or whether another setting stands in for it.

use sluice_config::{RuleSet, Sourced, UpstreamCluster};

use super::objections::Objection;

pub(super) fn losses(old: &RuleSet, new: &RuleSet) -> Vec<Objection> {
    let loss = |old: &Sourced<UpstreamCluster>| {
        let name = old.metadata.name.value.clone();
        let Some(new) = new.clusters.iter().find(|new| *new.metadata.name == name) else {
            return Some(Objection::LostAccess(name, "its definition".to_owned()));
        };
        let mut lost = settings(old);
        let kept = settings(new);
        lost.retain(|setting| !kept.contains(setting));
        (!lost.is_empty()).then(|| Objection::LostAccess(name, lost.join(", ")))
    };
    old.clusters.iter().filter_map(loss).collect()
}

/// Those that select the cluster or authenticate a client, in words.
fn settings(cluster: &Sourced<UpstreamCluster>) -> Vec<String> {
    let spec = &cluster.spec;
    let clients = &cluster.spec.clients;
    let mut found = Vec::new();
    for (is_set, setting) in [
        (*spec.default, "`default: true`"),
        (clients.front_proxy.is_some(), "clients.frontProxy"),
        (clients.token_review.is_some(), "clients.tokenReview"),
        (clients.anonymous, "clients.anonymous"),
    ] {
        found.extend(is_set.then(|| setting.to_owned()));
    }
    for host in &spec.hosts {
        found.push(format!("the host {}", host.as_str()));
    }
    let issuers = clients
        .service_accounts
        .iter()
        .flat_map(|accounts| &accounts.issuers);
    for issuer in issuers.chain(clients.oidc.iter().map(|oidc| &oidc.issuer)) {
        found.push(format!("the issuer {}", issuer.value));
    }
    if let Some(file) = &clients.client_ca_file {
        let path = file.as_path();
        let dir = cluster.file().with_file_name("");
        let name = match file.as_inline() {
            Some(_) => "(inline)".into(),
            None => path.strip_prefix(dir).unwrap_or(path).to_string_lossy(),
        };
        found.push(format!("clients.clientCAFile {name}"));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: {name: prod}
spec:
  default: true
  hosts: [a.test, b.test]
  endpoints: [{url: 'https://127.0.0.1:1'}]
  tls: {caFile: ca.crt}
  credentials: {tokenFile: token}
  clients:
    clientCAFile: ../tls/users.crt
    tokenReview: {}
    anonymous: true
    oidc: [{issuer: 'https://id.test', audiences: [a], keyFile: key, username: {claim: sub, prefix: 'id:'}}]
";

    fn rules(text: &str) -> RuleSet {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cluster.yaml"), text).unwrap();
        sluice_config::for_host::rules(dir.path()).unwrap()
    }

    #[test]
    fn each_loss_is_named_and_a_gain_is_none() {
        let whole = rules(CLUSTER);
        for (from, to, expected, is_replacement) in [
            ("default:", "#", "lose `default: true`;", false),
            (", b.test", "", "lose the host b.test;", false),
            ("clientCAFile:", "#", "lose clients.clientCAFile", false),
            ("tokenReview:", "#", "lose clients.tokenReview;", false),
            ("anonymous:", "#", "lose clients.anonymous;", false),
            ("oidc:", "#", "lose the issuer https://id.test;", false),
            ("users.crt", "other.crt", " ../tls/users.crt;", true),
            ("prod", "other", "prod would lose its definition", true),
        ] {
            let edited = rules(&CLUSTER.replace(from, to));
            let message = losses(&whole, &edited)[0].to_string();
            assert!(message.contains(expected), "{message}");
            assert_eq!(losses(&edited, &whole).len(), usize::from(is_replacement));
        }
    }
}
