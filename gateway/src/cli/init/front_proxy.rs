//! Tries a front proxy's certificate at the apiservers before `init --renew` writes it.
//!
//! A running gateway loads the file at once, and one that an apiserver rejects fails every
//! certificate user, kubelets included. Only a certificate from the same CA as before needs no
//! apiserver, so that a routine renewal works away from the cluster.

use std::path::Path;

use futures_util::future::join_all;
use sluice_config::{FilePath, IdentityMode, RuleSet, UpstreamCluster};
use sluice_core::net::FileOrInline;
use sluice_core::text::printable;
use sluice_proxy::upstream::{Cluster, ClusterSpec};

use super::bundles::Bundle;
use super::site_rules::is_site_file;
use crate::control;
use crate::direct_api::{Api, text};
use crate::live::certificates::to_pem;
use crate::live::identity::{FRONT_PROXY_USER, who_am_i};
use crate::live::until_discovered;

/// Why `tls/gateway.crt` stays as it is, although it needs a renewal.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrontProxyError {
    #[error(
        "{0} rejects the new certificate; put the front-proxy CA that is beside --ca-cert in every apiserver's --requestheader-client-ca-file, and renew again"
    )]
    Rejected(String),
    #[error(
        "{0} rejects it, and nothing can sign a new one; put the apiservers' current front-proxy-ca.crt and its front-proxy-ca.key beside --ca-cert, and renew again"
    )]
    NoAuthority(String),
    #[error(
        "the front-proxy CA is new, and the apiservers have not confirmed that they accept it; renew again where they respond"
    )]
    Unconfirmed,
    #[error(
        "the rules are invalid, so no apiserver can confirm a certificate from the front-proxy CA; correct what `sluice check` reports, and renew again"
    )]
    InvalidRules,
}

/// The certificate that the site would have.
#[derive(Clone, Copy)]
pub(super) enum Candidate<'a> {
    /// The one that it has.
    Current,
    /// A new one from the CA of the current one, as PEM.
    SameIssuer(&'a str),
    /// A new one from another CA.
    NewIssuer(&'a str),
}

/// What an endpoint did with the certificate.
#[derive(Clone, PartialEq, Eq)]
enum Response {
    Accepted,
    Rejected,
    Unreachable(String),
    /// It is running, but has failed the request.
    Failed(String),
}

/// The cluster to which the site presents `tls/gateway.crt` as a front proxy, if there is one.
pub(super) fn cluster(site: &Path, rules: &RuleSet, servers: &Bundle) -> Option<ClusterSpec> {
    let is_own = |file: &FilePath| is_site_file(site, file, "tls/gateway.crt");
    let configured = rules.clusters.iter().find(|cluster| {
        let credentials = cluster.spec.credentials.as_ref();
        let certificate = credentials.and_then(|files| files.client_cert_file.as_ref());
        *cluster.spec.identity.mode == IdentityMode::FrontProxy && certificate.is_some_and(is_own)
    })?;
    Some(upstream_during_rotation(configured, servers))
}

/// An apiserver may already have a certificate from a CA that this renewal adds.
pub(super) fn upstream_during_rotation(cluster: &UpstreamCluster, servers: &Bundle) -> ClusterSpec {
    let mut spec = control::live::upstream_of(cluster);
    if let Some(file) = &spec.tls.ca_file
        && let Ok(old) = file.read()
    {
        let all = [&old[..], b"\n", to_pem(&servers.new).as_bytes()].concat();
        spec.tls.ca_file = Some(FileOrInline::inline(file.location().into(), all.into()));
    }
    spec
}

/// Whether the site may have the candidate. It adds a note for each endpoint that did not tell.
pub(super) async fn verify(
    spec: &ClusterSpec,
    candidate: Candidate<'_>,
    report: &mut String,
) -> Result<(), FrontProxyError> {
    let mut spec = spec.clone();
    if let Candidate::SameIssuer(pem) | Candidate::NewIssuer(pem) = candidate {
        let file = FileOrInline::inline("the new certificate".into(), pem.as_bytes().into());
        spec.credentials.client_cert_file = Some(file);
    }
    let responses = try_all(&spec).await;
    for (endpoint, response) in &responses {
        if let Response::Unreachable(reason) | Response::Failed(reason) = response {
            let note =
                format!("note: cannot try the gateway's certificate at {endpoint}: {reason}");
            *report += &format!("{}\n", printable(&note));
        }
    }
    decide(candidate, &responses)
}

fn decide(
    candidate: Candidate<'_>,
    responses: &[(String, Response)],
) -> Result<(), FrontProxyError> {
    let mut is_confirmed = false;
    let mut has_failed = false;
    for (endpoint, response) in responses {
        match (response, candidate) {
            (Response::Rejected, Candidate::Current) => {
                return Err(FrontProxyError::NoAuthority(endpoint.clone()));
            }
            (Response::Rejected, _) => return Err(FrontProxyError::Rejected(endpoint.clone())),
            (Response::Accepted, _) => is_confirmed = true,
            (Response::Failed(_), _) => has_failed = true,
            (Response::Unreachable(_), _) => {}
        }
    }
    match candidate {
        Candidate::NewIssuer(_) if has_failed || !is_confirmed => Err(FrontProxyError::Unconfirmed),
        _ => Ok(()),
    }
}

/// An apiserver that is not ready is tried too, since it will get requests again.
async fn try_all(spec: &ClusterSpec) -> Vec<(String, Response)> {
    let cluster = match Cluster::spawn(spec.clone()) {
        Ok(cluster) => cluster,
        Err(error) => return vec![(spec.name.clone(), Response::Unreachable(error.to_string()))],
    };
    until_discovered(&cluster, spec).await;
    let mut endpoints = cluster.endpoints();
    endpoints.retain(|endpoint| !cluster.is_gateway(&endpoint.id));
    let urls = Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.id.to_string()));
    let responses = join_all(urls.iter().map(|url| try_one(&cluster, spec, url))).await;
    urls.into_iter().zip(responses).collect()
}

async fn try_one(cluster: &Cluster, spec: &ClusterSpec, endpoint: &str) -> Response {
    let api = match Api::connect(cluster, endpoint).await {
        Ok(api) => api,
        Err(error) => return Response::Unreachable(error.to_string()),
    };
    match who_am_i(&api, spec).await {
        Ok(Some(user)) if user.is_null() => {
            Response::Failed("it serves no SelfSubjectReview".into())
        }
        Ok(Some(user)) if text(&user, "/username") == FRONT_PROXY_USER => Response::Accepted,
        Ok(_) => Response::Rejected,
        Err(error) => Response::Failed(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::Candidate::{Current, NewIssuer, SameIssuer};
    use super::FrontProxyError::{NoAuthority, Rejected, Unconfirmed};
    use super::*;

    #[test]
    fn a_new_issuer_needs_every_reachable_apiserver_and_at_least_one() {
        for (candidate, responses, expected) in [
            (NewIssuer(""), "yes yes", Ok(())),
            (NewIssuer(""), "yes down", Ok(())),
            (NewIssuer(""), "yes no", Err(Rejected("no".into()))),
            (NewIssuer(""), "yes 500", Err(Unconfirmed)),
            (NewIssuer(""), "down down", Err(Unconfirmed)),
            (NewIssuer(""), "", Err(Unconfirmed)),
            (SameIssuer(""), "down 500", Ok(())),
            (SameIssuer(""), "yes no", Err(Rejected("no".into()))),
            (Current, "yes down", Ok(())),
            (Current, "yes no", Err(NoAuthority("no".into()))),
        ] {
            let response = |word: &str| match word {
                "yes" => Response::Accepted,
                "no" => Response::Rejected,
                "down" => Response::Unreachable(String::new()),
                _ => Response::Failed(String::new()),
            };
            let words = responses.split_whitespace();
            let all = Vec::from_iter(words.map(|word| (word.to_owned(), response(word))));
            assert_eq!(decide(candidate, &all), expected, "{responses}");
        }
    }
}
