//! Finds the names under which clients reach the apiservers, and that the gateway's certificate lacks.
//!
//! An apiserver's certificate also has the names of its own host, which no client of the gateway
//! uses. So a name counts only if kubeadm gives it to every apiserver, or if all of them have it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use sluice_core::net::FileOrInline;
use sluice_core::net::tls::{Pem, client_config};
use sluice_core::runtime::clock;
use sluice_kube::{Error, Path};
use sluice_proxy::upstream::ClusterSpec;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_parser::parse_x509_certificate;

use super::certificates::{self, Usage};
use super::{COMMAND_TIMEOUT, Finding, Needs, PodEntry, Report, subject};
use crate::direct_api::{Api, strings, text};

const KUBEADM_CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/kubeadm-config";

/// `init` writes it if it has reached the apiservers, whose names it then copies.
const SIGN_OF_INIT: &str = "direct.kubeconfig";

/// The names in the certificate of the apiserver at `url`. `None` if the handshake fails.
pub(crate) async fn of_apiserver(spec: &ClusterSpec, url: &str) -> Option<Vec<String>> {
    let url: http::Uri = url.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let ca = spec.tls.ca_file.as_ref()?;
    let file = ca.location();
    let text = &ca.read().ok()?;
    let connector = TlsConnector::from(Arc::new(client_config(Pem { file, text }, None).ok()?));
    let name = spec.tls.server_name.as_deref().unwrap_or(host);
    let name = ServerName::try_from(name.to_owned()).ok()?;
    let handshake = async {
        let tcp = TcpStream::connect((host, url.port_u16().unwrap_or(443))).await?;
        connector.connect(name, tcp).await
    };
    let stream = tokio::time::timeout(COMMAND_TIMEOUT, handshake).await;
    let stream = stream.ok()?.ok()?;
    let (_, session) = stream.get_ref();
    names_of_leaf(session.peer_certificates()?)
}

fn names_of_leaf(chain: &[CertificateDer<'_>]) -> Option<Vec<String>> {
    let (_, leaf) = parse_x509_certificate(chain.first()?).ok()?;
    Some(certificates::names_in(&leaf))
}

fn names_in_file(file: &FileOrInline) -> Option<Vec<String>> {
    names_of_leaf(&certificates::parse(&file.read().ok()?))
}

/// Whether a certificate with these names is valid for `wanted`.
fn covers(names: &[String], wanted: &str) -> bool {
    let wildcard = wanted.split_once('.').map(|(_, rest)| format!("*.{rest}"));
    let mut spellings = [wanted].into_iter().chain(wildcard.as_deref());
    spellings.any(|spelling| names.iter().any(|name| name.eq_ignore_ascii_case(spelling)))
}

/// Empty if kubeadm did not make the cluster. An address is written as in a certificate.
async fn cert_sans(api: &Api) -> Result<Vec<String>, Error> {
    let map = api
        .client()
        .get_optional(Path::fixed(KUBEADM_CONFIG))
        .await?;
    let map = map.unwrap_or_default();
    let configuration = serde_saphyr::from_str::<Value>(text(&map, "/data/ClusterConfiguration"));
    let configuration = configuration.unwrap_or_default();
    let canonical = |name: &str| match name.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => name.to_owned(),
    };
    let names = strings(&configuration, "/apiServer/certSANs").into_iter();
    Ok(names.map(canonical).collect())
}

/// `report` must have the cluster's endpoints.
pub(super) async fn check(api: &Api, entry: &PodEntry, needs: &Needs, report: &mut Report) {
    let Some(ca) = &needs.spec.tls.ca_file else {
        return;
    };
    // A gateway with a CA of its own does not stand in for the apiservers.
    if certificates::distrust(&entry.certificate, ca, clock::wall()).is_some() {
        return;
    }
    let of_cluster = needs.certificates.iter();
    let of_cluster = of_cluster.filter(|configured| configured.usage == Usage::Server);
    let files = of_cluster.map(|configured| &configured.file);
    let files = files.chain([&entry.certificate]);
    let own = Vec::from_iter(files.filter_map(names_in_file).flatten());
    let urls = report.endpoints.iter();
    let served = join_all(urls.map(|url| of_apiserver(&needs.spec, url))).await;
    let mut lacking = BTreeSet::from_iter(served.iter().flatten().flatten().map(String::as_str));
    lacking.retain(|name| !covers(&own, name));
    if lacking.is_empty() {
        return;
    }
    let subject = subject(needs);
    let listed = cert_sans(api).await.unwrap_or_else(|error| {
        let problem = format!("cannot read kubeadm's certSANs: {error}");
        let fix = "if the cluster has any, see that the gateway's certificate has them too";
        let finding = Finding::warning(&subject, problem, fix);
        report.checklist.push(finding);
        Vec::new()
    });
    let is_from_init = entry.manifest.with_file_name(SIGN_OF_INIT).exists();
    let is_everywhere = |name: &str| {
        let mut all = served.iter();
        all.all(|names| names.as_ref().is_some_and(|names| covers(names, name)))
    };
    lacking.retain(|name| covers(&listed, name) || (is_from_init && is_everywhere(name)));
    if !lacking.is_empty() {
        let file = entry.certificate.location().display();
        let names = Vec::from_iter(lacking).join(", ");
        let problem = format!(
            "the apiservers' certificates are valid for {names}, but {file} is not, so clients of that name fail through the gateway"
        );
        let fix = "run `sluice init --renew` with --ca-cert and --ca-key, which adds it, and then `sluice push`";
        report.findings.push(Finding::error(&subject, problem, fix));
    }
}
