//! Finds out which client CAs the apiservers still accept.
//!
//! Kubernetes publishes every client CA that it ever had, so the only proof is to present a
//! certificate. Such a probe counts only while it is valid by the gateway's own verification, so
//! that an expired one cannot lock a CA's users out.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, StatusCode};
use rustls_pki_types::CertificateDer;
use sluice_core::identity::ANONYMOUS;
use sluice_core::net::file_or_inline::FileOrInline;
use sluice_core::runtime::clock;
use sluice_kube::{Client, Limits, Path, Request};
use sluice_policy::authn::{ClientAuthority, ClientCas};
use sluice_proxy::upstream::Cluster;

use super::{Finding, Logged, Needs, certificates};

/// One TLS handshake and one small request for each apiserver and probe.
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// Clients with certificates wait for the first result.
const FIRST_PROBE_EVERY: Duration = Duration::from_millis(500);

/// A probe that expires within this time is not used, because an apiserver's clock may be ahead.
const CLOCK_SKEW: Duration = Duration::from_secs(300);

const FLOW_SCHEMA: &str = "x-kubernetes-pf-flowschema-uid";

type Root = CertificateDer<'static>;

/// `clientCAFile` and `clientCAProbes`.
#[derive(Clone)]
pub(crate) struct ClientCaFiles {
    pub(crate) file: FileOrInline,
    /// Certificates and their keys.
    pub(crate) probes: Vec<(FileOrInline, FileOrInline)>,
}

/// What an apiserver did with a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    Accepted,
    Rejected,
    /// It did not respond, or not in a way that shows either.
    Unknown,
}

struct Probe {
    certificate: FileOrInline,
    key: FileOrInline,
    /// The CAs that it tests; none if it is unusable.
    roots: Vec<Root>,
    /// The last result of each endpoint that is asked. `Unknown` replaces no other.
    responses: HashMap<Arc<str>, Response>,
}

impl Probe {
    fn find_roots(&mut self, authority: &ClientAuthority, wall: Duration) {
        let chain = certificates::parse(&self.certificate.read().unwrap_or_default());
        let at_first = authority.issuers_of(&chain, wall);
        self.roots = authority.issuers_of(&chain, wall + CLOCK_SKEW);
        self.roots.retain(|it| at_first.contains(it));
        if !certificates::is_pair(&self.certificate, &self.key) {
            self.roots.clear();
        }
    }

    /// One acceptance is enough, but a rejection needs the result of every endpoint.
    fn response(&self, endpoints: &[Arc<str>]) -> Response {
        let has = |wanted| self.responses.values().any(|it| *it == wanted);
        let is_complete = endpoints.iter().all(|it| self.responses.contains_key(it));
        if has(Response::Accepted) {
            Response::Accepted
        } else if is_complete && has(Response::Rejected) {
            Response::Rejected
        } else {
            Response::Unknown
        }
    }
}

struct Prober<'a> {
    cluster: &'a Cluster,
    authority: &'a ClientAuthority,
    file: &'a FileOrInline,
    probes: Vec<Probe>,
    endpoints: Vec<Arc<str>>,
}

impl<'a> Prober<'a> {
    fn new(cluster: &'a Cluster, authority: &'a ClientAuthority, files: &'a ClientCaFiles) -> Self {
        let probes = files.probes.iter().map(|(certificate, key)| Probe {
            certificate: certificate.clone(),
            key: key.clone(),
            roots: Vec::new(),
            responses: HashMap::new(),
        });
        Prober {
            cluster,
            authority,
            file: &files.file,
            probes: probes.collect(),
            endpoints: Vec::new(),
        }
    }

    /// Presents each probe to each endpoint, and calls `changed` at the start and after each
    /// result, so that a silent endpoint delays nothing that the others have shown.
    async fn round(&mut self, mut changed: impl FnMut(&Self)) {
        let cluster = self.cluster;
        self.endpoints = cluster.endpoints_to_check();
        let mut pending = FuturesUnordered::new();
        for (index, probe) in self.probes.iter_mut().enumerate() {
            probe.find_roots(self.authority, clock::wall());
            probe.responses.retain(|it, _| self.endpoints.contains(it));
            for endpoint in self.endpoints.iter().filter(|_| !probe.roots.is_empty()) {
                let (certificate, key) = (probe.certificate.clone(), probe.key.clone());
                let endpoint = Arc::clone(endpoint);
                pending.push(async move {
                    let response = present(cluster, &endpoint, &certificate, &key).await;
                    (index, endpoint, response)
                });
            }
        }
        changed(self);
        while let Some((index, endpoint, response)) = pending.next().await {
            if let Some(probe) = self.probes.get_mut(index)
                && (response != Response::Unknown || !probe.responses.contains_key(&endpoint))
            {
                probe.responses.insert(endpoint, response);
                changed(self);
            }
        }
    }

    /// `None` if the CA has no usable probe.
    fn response(&self, root: &Root) -> Option<Response> {
        let probes = self.probes.iter().filter(|it| it.roots.contains(root));
        let responses = probes.map(|it| it.response(&self.endpoints));
        responses.min_by_key(|it| *it as u8)
    }

    /// Where there is no result, the last one stays.
    fn retired(&self, before: &[Root]) -> Vec<Root> {
        let is_retired = |root: &&Root| match self.response(root) {
            Some(Response::Accepted) => false,
            Some(Response::Rejected) => true,
            Some(Response::Unknown) => before.contains(root),
            // Removing a probe brings its CA back, but its expiry must not.
            None => before.contains(root) && self.probes.iter().any(|it| it.roots.is_empty()),
        };
        let roots = self.authority.roots().iter();
        roots.filter(is_retired).cloned().collect()
    }

    fn is_conclusive(&self) -> bool {
        let mut roots = self.authority.roots().iter();
        roots.all(|it| self.response(it) != Some(Response::Unknown))
    }

    fn findings(&self, retired: &[Root]) -> Vec<Finding> {
        let subject = format!("cluster {}: spec.clients", self.cluster.name());
        let (file, mut findings) = (self.file.location().display(), Vec::new());
        for probe in self.probes.iter().filter(|it| it.roots.is_empty()) {
            let (probe, key) = (probe.certificate.location(), probe.key.location());
            let problem = format!(
                "the probe {} is not used: it is no valid client certificate from a CA in {file} with the key {}",
                probe.display(),
                key.display(),
            );
            let fix = "issue it again, or remove it from clientCAProbes";
            findings.push(Finding::warning(&subject, problem, fix));
        }
        for root in self.authority.roots() {
            let name = certificates::describe(root);
            if retired.contains(root) {
                let problem = format!(
                    "the apiservers reject the client CA {name}, so the gateway does not trust it"
                );
                let fix = format!("make {file} equal to the apiservers' --client-ca-file");
                findings.push(Finding::error(&subject, problem, fix));
            } else if self.response(root).is_none() {
                let problem = format!(
                    "the client CA {name} is unproven: the gateway would still trust it after the apiservers have retired it"
                );
                let fix = format!(
                    "add any client certificate from it to clientCAProbes (`sluice init --renew` issues one), or remove it from {file}"
                );
                findings.push(Finding::warning(&subject, problem, fix));
            }
        }
        findings
    }
}

async fn present(
    cluster: &Cluster,
    endpoint: &str,
    certificate: &FileOrInline,
    key: &FileOrInline,
) -> Response {
    let Ok(connection) = cluster.connect_as(endpoint, certificate, key).await else {
        return Response::Unknown;
    };
    // A read, because admission webhooks can fail or answer any create, also a review.
    let request = Request::get(Path::fixed("/api"));
    match Client::new(&connection, Limits::SMALL).send(request).await {
        Ok(it) => interpret(it.status, &it.headers, &it.body),
        Err(_) => Response::Unknown,
    }
}

fn interpret(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Response {
    match status {
        StatusCode::UNAUTHORIZED => Response::Rejected,
        // An apiserver without any CA asks for no certificate. A 403 names its user only in the message.
        StatusCode::FORBIDDEN if String::from_utf8_lossy(body).contains(ANONYMOUS) => {
            Response::Rejected
        }
        StatusCode::OK | StatusCode::FORBIDDEN => Response::Accepted,
        // API Priority and Fairness comes after authentication, but the 429 of a shutdown before it.
        StatusCode::TOO_MANY_REQUESTS if headers.contains_key(FLOW_SCHEMA) => Response::Accepted,
        _ => Response::Unknown,
    }
}

/// Probes once.
pub(super) async fn check(cluster: &Cluster, needs: &Needs) -> Vec<Finding> {
    let Some(files) = &needs.client_cas else {
        return Vec::new();
    };
    // An unreadable file is reported before any live check.
    let Ok(authority) = ClientAuthority::load(&files.file) else {
        return Vec::new();
    };
    let mut prober = Prober::new(cluster, &authority, files);
    prober.round(|_| ()).await;
    prober.findings(&prober.retired(&[]))
}

/// Keeps `cas` current until it is dropped.
pub(super) async fn monitor(cluster: Arc<Cluster>, cas: Arc<ClientCas>, files: ClientCaFiles) {
    let mut prober = Prober::new(&cluster, cas.configured(), &files);
    let (mut logged, mut has_concluded) = (Logged::default(), false);
    loop {
        let apply = |it: &Prober<'_>| {
            has_concluded |= it.is_conclusive();
            if has_concluded {
                cas.set_retired(it.retired(&cas.retired()));
            }
        };
        prober.round(apply).await;
        logged.update(prober.findings(&cas.retired()));
        if files.probes.is_empty() {
            return;
        }
        let pause = match has_concluded {
            true => PROBE_EVERY,
            false => FIRST_PROBE_EVERY,
        };
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Response::{Accepted, Rejected, Unknown};
    use super::*;

    #[test]
    fn only_a_response_from_behind_authentication_proves_a_ca() {
        let none = HeaderMap::new();
        let queued = HeaderMap::from_iter([(FLOW_SCHEMA.parse().unwrap(), 1.into())]);
        for (status, headers, body, expected) in [
            (200, &none, "", Accepted),
            (403, &none, r#"User \"probe\" cannot get"#, Accepted),
            (
                403,
                &none,
                r#"User \"system:anonymous\" cannot get"#,
                Rejected,
            ),
            (401, &none, "", Rejected),
            (429, &queued, "", Accepted),
            (429, &none, "", Unknown),
            (503, &none, "", Unknown),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(interpret(status, headers, body.as_bytes()), expected);
        }
    }

    #[test]
    fn a_ca_is_retired_only_if_no_apiserver_accepts_it() {
        let endpoints = ["a", "b"].map(Arc::<str>::from);
        for (responses, expected) in [
            (&[Rejected, Rejected][..], Rejected),
            (&[Rejected, Unknown], Rejected),
            (&[Rejected, Accepted], Accepted),
            (&[Accepted], Accepted),
            (&[Rejected], Unknown),
            (&[Unknown, Unknown], Unknown),
        ] {
            let empty = FileOrInline::inline("probe".into(), [].into());
            let probe = Probe {
                certificate: empty.clone(),
                key: empty,
                roots: Vec::new(),
                responses: (endpoints.iter().cloned())
                    .zip(responses.iter().copied())
                    .collect(),
            };
            assert_eq!(probe.response(&endpoints), expected, "{responses:?}");
        }
    }
}
