//! One probe of a client CA: a certificate without permissions, and what each apiserver did with it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, StatusCode};
use rustls_pki_types::CertificateDer;
use serde_json::json;
use sluice_core::identity::ANONYMOUS;
use sluice_core::net::certificate::parse_shallow;
use sluice_core::net::file_or_inline::FileOrInline;
use sluice_kube::{Client, Limits, Path, Request};
use sluice_policy::authn::{ClientAuthority, ClientCas};
use sluice_proxy::upstream::{Cluster, Direct};

use super::identity::FLOW_SCHEMA;
use super::{Needs, certificates};

/// The user of the probes that `init` issues.
pub(crate) const PROBE_USER: &str = "sluice-client-ca-probe";

/// A probe that expires within this time is not used, because an apiserver's clock may be ahead.
const CLOCK_SKEW: Duration = Duration::from_secs(300);

/// What an apiserver did with a probe. Among several, the first of these counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Response {
    Accepted,
    Rejected,
    /// It did not respond, or not in a way that shows either.
    Unknown,
}

pub(super) struct Probe {
    pub(super) certificate: FileOrInline,
    pub(super) key: FileOrInline,
    /// Empty if the files are missing, or do not belong together.
    chain: Vec<CertificateDer<'static>>,
    /// The CAs that it tests; none if it is unusable.
    pub(super) roots: Vec<CertificateDer<'static>>,
    /// The last result of each endpoint, and when that probe was sent.
    pub(super) responses: HashMap<Arc<str>, (Response, Instant)>,
}

/// The chains in a probe file. Each begins with a certificate for the same key, so that a rotation
/// needs no further file or setting.
pub(crate) fn chains(pem: &[u8]) -> Vec<Vec<CertificateDer<'static>>> {
    let all = certificates::parse(pem);
    let key = |der: &CertificateDer<'_>| Some(parse_shallow(der)?.public_key().raw.to_vec());
    let first = all.first().and_then(key);
    all.chunk_by(|_, next| key(next) != first)
        .map(<[_]>::to_vec)
        .collect()
}

impl Probe {
    /// At least one, so that an unusable file is reported.
    pub(super) fn read_all(file: &FileOrInline, key: &FileOrInline) -> Vec<Probe> {
        let chains = match certificates::is_pair(file, key) {
            true => chains(&file.read().unwrap_or_default()),
            false => vec![Vec::new()],
        };
        let probes = chains.into_iter().map(|chain| {
            let pem = certificates::to_pem(&chain);
            Probe {
                certificate: FileOrInline::inline(file.location().into(), pem.as_bytes().into()),
                key: key.clone(),
                chain,
                roots: Vec::new(),
                responses: HashMap::new(),
            }
        });
        probes.collect()
    }

    pub(super) fn find_roots(&mut self, authority: &ClientAuthority, wall: Duration) {
        let at_first = authority.issuers_of(&self.chain, wall);
        self.roots = authority.issuers_of(&self.chain, wall + CLOCK_SKEW);
        self.roots.retain(|root| at_first.contains(root));
    }

    pub(super) fn has_expired(&self, wall: Duration) -> bool {
        let now = i64::try_from((wall + CLOCK_SKEW).as_secs()).unwrap_or(i64::MAX);
        let mut chain = self.chain.iter().filter_map(|der| parse_shallow(der));
        chain.any(|parsed| parsed.validity().not_after.timestamp() < now)
    }

    /// A failure replaces a result only once that has expired.
    pub(super) fn record(&mut self, endpoint: Arc<str>, response: Response, sent: Instant) {
        let last = self.responses.get(&endpoint);
        let is_current = last.is_some_and(|(_, at)| sent < *at + ClientCas::PROOF_LIFETIME);
        let is_overtaken = last.is_some_and(|(_, at)| sent < *at);
        if !is_overtaken && (response != Response::Unknown || !is_current) {
            self.responses.insert(endpoint, (response, sent));
        }
    }

    /// One acceptance is enough, but a rejection needs the result of every endpoint.
    pub(super) fn response(&self, endpoints: &[Arc<str>]) -> Response {
        let is_complete = endpoints.iter().all(|id| self.responses.contains_key(id));
        let best = self.responses.values().map(|(response, _)| *response).min();
        best.filter(|best| is_complete || *best == Response::Accepted)
            .unwrap_or(Response::Unknown)
    }

    /// When the last probe that was accepted was sent.
    pub(super) fn accepted_at(&self) -> Option<Instant> {
        let results = self.responses.values();
        results
            .filter_map(|(response, sent)| (*response == Response::Accepted).then_some(*sent))
            .max()
    }
}

/// Presents a certificate and its key, and returns the connection for the next time.
///
/// An apiserver verifies the certificate for each request. An open connection therefore proves as
/// much as a new one, and still works when the apiserver is too busy for handshakes.
pub(super) async fn present(
    cluster: &Cluster,
    endpoint: &str,
    (certificate, key): (&FileOrInline, &FileOrInline),
    open: Option<Arc<Direct>>,
) -> (Response, Option<Arc<Direct>>) {
    if let Some(connection) = open
        && let Some(response) = send(&connection).await
    {
        return (response, Some(connection));
    }
    if let Ok(connection) = cluster.connect_as(endpoint, certificate, key).await
        && let Some(response) = send(&connection).await
    {
        return (response, Some(Arc::new(connection)));
    }
    (Response::Unknown, None)
}

async fn send(connection: &Direct) -> Option<Response> {
    // A read, because admission webhooks can fail or answer any create, also a review. Without its
    // FlowSchema it may be queued, and then gets a 429 after a quarter of this timeout.
    let request = Request::get(Path::fixed("/api")).param("timeout", "12s");
    let limits = Limits {
        timeout: ClientCas::PROOF_LIFETIME,
        ..Limits::SMALL
    };
    let response = Client::new(connection, limits).send(request).await.ok()?;
    Some(interpret(
        response.status,
        &response.headers,
        &response.body,
    ))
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

/// The FlowSchema of the probes as commented YAML, if the cluster accepts certificates.
pub(crate) fn flow_schema(needs: &Needs) -> Result<String, serde_saphyr::ser::Error> {
    if needs.client_cas.is_none() {
        return Ok(String::new());
    }
    let yaml = serde_saphyr::to_string(&json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1",
        "kind": "FlowSchema",
        "metadata": {"name": PROBE_USER, "labels": {"app.kubernetes.io/part-of": "sluice"}},
        "spec": {
            "priorityLevelConfiguration": {"name": "exempt"},
            "matchingPrecedence": 449,
            "rules": [{
                "subjects": [{"kind": "User", "user": {"name": PROBE_USER}}],
                "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/api"]}],
            }],
        },
    }))?;
    Ok(format!(
        "---\n# Clients with certificates wait for this one request, so it must not queue.\n{yaml}"
    ))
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
    fn a_ca_is_retired_only_if_no_apiserver_has_accepted_it_lately() {
        let empty = FileOrInline::inline("probe".into(), [].into());
        let mut probe = Probe::read_all(&empty, &empty).remove(0);
        let (endpoints, start) = (
            ["a", "b"].map(Arc::from),
            sluice_core::runtime::clock::now(),
        );
        for (second, endpoint, response, expected) in [
            (0, "a", Rejected, Unknown),
            (0, "b", Accepted, Accepted),
            (10, "b", Unknown, Accepted),
            (15, "b", Unknown, Rejected),
            (20, "a", Unknown, Unknown),
            (21, "a", Accepted, Accepted),
            (27, "a", Rejected, Rejected),
            (22, "a", Accepted, Rejected),
        ] {
            probe.record(
                endpoint.into(),
                response,
                start + Duration::from_secs(second),
            );
            assert_eq!(probe.response(&endpoints), expected, "at {second}");
        }
    }
}
