//! The last section of `check --live`: what can wait during a trial, and not in production.

use std::path::{Path, PathBuf};

use sluice_config::{GatewayConfig, Loaded, Sourced};
use sluice_core::runtime::clock;
use sluice_core::shell::quote;
use sluice_core::text::timestamp;
use sluice_ctl::kubeconfig::RecordedApiservers;

use super::replicas;
use crate::cli::enforce::unenforced;
use crate::live::{Finding, Report};
use crate::snapshot::Certificate;

const ADMIN_KUBECONFIG: &str = "admin.kubeconfig";

/// Where `init` puts the operator's credential. It need not exist.
pub(super) fn admin_kubeconfig(config: &Sourced<GatewayConfig>) -> PathBuf {
    config.file().with_file_name(ADMIN_KUBECONFIG)
}

/// `clusters` is the result of the other live checks.
pub(super) async fn section(loaded: &Loaded, clusters: &Report) -> String {
    let mut report = Report::of(clusters.checklist.clone());
    report.passed.extend(expiry(&loaded.process));
    let kubeconfig = admin_kubeconfig(&loaded.process);
    if !kubeconfig.exists() {
        return format!(
            "\nBefore production:\n{report}note: the replicas are checked only in a site that has {ADMIN_KUBECONFIG}\n"
        );
    }
    report.merge(Box::pin(replicas::check(&kubeconfig, loaded, clusters.nodes)).await);
    let site = kubeconfig.with_file_name("");
    report.findings.extend(direct_access(&site, clusters));
    report.findings.extend(metrics_access(&loaded.process));
    report.findings.extend(observing(loaded));
    format!("\nBefore production:\n{report}")
}

fn expiry(config: &GatewayConfig) -> Option<String> {
    let certificate = Certificate {
        cluster: String::new(),
        key: "listen.tls.certFile",
        pem: config.listen.tls.cert_file.as_path().to_owned().into(),
    };
    let expires = certificate.expires()?;
    // The other checks report one that has expired.
    let is_valid = expires > clock::wall().as_secs();
    let file = certificate.pem.location().display();
    is_valid.then(|| format!("{file} is valid until {}", timestamp(expires)))
}

/// Whether the operator can get past the gateways and the load balancer.
fn direct_access(site: &Path, clusters: &Report) -> Option<Finding> {
    let recorded = RecordedApiservers::read(site).urls;
    let mut gone = Vec::from_iter(recorded.iter().map(ToString::to_string));
    gone.retain(|url| clusters.endpoints.iter().all(|known| **known != **url));
    let (problem, fix) = if recorded.is_empty() {
        (
            "it names no apiserver, so a rule or the load balancer could keep you out".to_owned(),
            "keep a kubeconfig whose server is an apiserver's own address",
        )
    } else if gone.is_empty() {
        return None;
    } else {
        (
            format!("the cluster has no apiserver at {}", gone.join(", ")),
            "correct the file's servers",
        )
    };
    let file = site.join(RecordedApiservers::FILE);
    Some(Finding::warning(&file.display().to_string(), problem, fix))
}

fn metrics_access(config: &GatewayConfig) -> Option<Finding> {
    let admin = config.admin.as_ref()?;
    let has_no_reader = admin.read_only_users.is_empty() && admin.read_only_groups.is_empty();
    has_no_reader.then(|| {
        Finding::warning(
            "admin.readOnlyUsers",
            "only operators may read the metrics, so Prometheus cannot raise the alerts",
            "run `sluice init --renew --prometheus NAMESPACE:ACCOUNT`, and then `sluice push --install`",
        )
    })
}

fn observing(loaded: &Loaded) -> Vec<Finding> {
    let clusters = &loaded.rules.clusters;
    let findings = clusters.iter().filter_map(|cluster| {
        let name = cluster.metadata.name.as_str();
        let features = unenforced(&loaded.rules, name);
        let problem = format!(
            "these features protect nothing yet: {}",
            features.join(", ")
        );
        let mut fix = format!("sluice enforce {}", features.join(" "));
        if clusters.len() > 1 {
            fix += &format!(" --cluster {}", quote(name));
        }
        (!features.is_empty()).then(|| Finding::warning(&format!("cluster {name}"), problem, fix))
    });
    findings.collect()
}
