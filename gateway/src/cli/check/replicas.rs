//! Checks the number of a site's replicas, and the limits and certificates in their metrics.

use std::path::Path;

use futures_util::future::join_all;
use sluice_cache::FeedStatus;
use sluice_config::Loaded;
use sluice_core::runtime::clock;
use sluice_core::text::timestamp;
use sluice_ctl::fleet::Replica;
use sluice_ctl::{AdminClientError, ConnectionArgs};
use sluice_kube::Sample;

use crate::control::{replica_bytes, total_of_limits};
use crate::live::certificates::NOTICE_SECONDS;
use crate::live::{Finding, Report};

const SUBJECT: &str = "replicas";

/// The smallest usual limit above 1,024, which allows fewer than 700 clients.
const OPEN_FILES_MIN: u64 = 65_536;

/// A node has 85 watches, an open file allows five, and a renewal doubles the connections.
const OPEN_FILES_PER_NODE: u64 = 34;

/// What each replica should have.
struct Advised {
    memory_bytes: u64,
    open_files: u64,
}

pub(super) async fn check(kubeconfig: &Path, loaded: &Loaded, nodes: u64) -> Report {
    let replicas = match ConnectionArgs::of_kubeconfig(kubeconfig).open_all() {
        Ok(fleet) => fleet.replicas().await,
        Err(error) => return Report::of(vec![unchecked(SUBJECT, &error)]),
    };
    if replicas.len() < 2 {
        return Report::of(vec![Finding::warning(
            SUBJECT,
            "the site has only one gateway, so nothing is protected while that is down",
            "run `sluice init --renew --replica HOST,HOST`, and then `sluice push --install`",
        )]);
    }
    let advised = Advised {
        memory_bytes: replica_bytes(total_of_limits(&loaded.rules), nodes),
        open_files: OPEN_FILES_MIN.max(nodes.saturating_mul(OPEN_FILES_PER_NODE)),
    };
    let mut report = Report::default();
    let pages = join_all(replicas.iter().map(|replica| read_metrics(replica))).await;
    for (replica, page) in replicas.iter().zip(pages) {
        let subject = format!("replica {}", replica.name);
        let findings = match page {
            Ok(page) => examine(&subject, &page, &advised),
            Err(error) => vec![unchecked(&subject, &error)],
        };
        if findings.is_empty() {
            let line =
                format!("{subject} has enough memory and open files, and valid certificates");
            report.passed.push(line);
        }
        report.findings.extend(findings);
    }
    report
}

/// The feeds of the replicas that respond. For the others, the check falls back on an estimate.
pub(super) async fn feeds(kubeconfig: &Path) -> Vec<FeedStatus> {
    let open = || ConnectionArgs::of_kubeconfig(kubeconfig).open_all();
    let Some(Ok(fleet)) = kubeconfig.exists().then(open) else {
        return Vec::new();
    };
    let replicas = fleet.replicas().await;
    let feeds = join_all(replicas.iter().map(|replica| read_feeds(replica))).await;
    feeds.into_iter().flatten().flatten().collect()
}

async fn read_feeds(replica: &Replica) -> Option<Vec<FeedStatus>> {
    let response = replica.client().ok()?.get("/admin/v1/cache").await.ok()?;
    let status: sluice_admin_api::cache::Status = serde_json::from_value(response).ok()?;
    Some(status.items)
}

async fn read_metrics(replica: &Replica) -> Result<String, AdminClientError> {
    let page = replica.client()?.get("/metrics").await?;
    Ok(page.as_str().unwrap_or_default().to_owned())
}

fn unchecked(subject: &str, error: &AdminClientError) -> Finding {
    let problem = format!("cannot check memory, open files and certificates: {error}");
    let fix = "start the replicas with `sluice push --install`, or see `sluice status`";
    Finding::warning(subject, problem, fix)
}

fn examine(subject: &str, page: &str, advised: &Advised) -> Vec<Finding> {
    let series = |name: &'static str| Sample::all(page).filter(move |sample| sample.name == name);
    let gauge = |name| series(name).find_map(|sample| sample.value());
    let mut findings = Vec::new();
    let memory = gauge("sluice_memory_limit_bytes");
    if memory < Some(advised.memory_bytes) {
        let problem = match memory {
            Some(bytes) => format!("its memory limit of {}Mi is too low", bytes >> 20),
            None => "it has no memory limit, so it sheds no load before memory runs out".to_owned(),
        };
        let size = advised.memory_bytes.div_ceil(1 << 20);
        let fix = format!(
            "run `systemctl set-property sluice MemoryMax={size}M` there, or give its container {size}Mi; memoryLimit in sluice.yaml replaces both"
        );
        findings.push(Finding::warning(subject, problem, fix));
    }
    let open_files = gauge("process_max_fds");
    if open_files < Some(advised.open_files) {
        let limit = open_files.map_or("an unknown number of".to_owned(), |limit| limit.to_string());
        let problem = format!(
            "it may open {limit} files, and needs {}",
            advised.open_files
        );
        let fix = "set LimitNOFILE=524288 in its unit, or raise its container's hard limit, and restart it";
        findings.push(Finding::warning(subject, problem, fix));
    }
    let certificates = series("sluice_certificate_expiration_timestamp_seconds");
    let ends = certificates.filter_map(|sample| Some((sample.value()?, sample.label("key")?)));
    let notice = clock::wall().as_secs() + NOTICE_SECONDS.unsigned_abs();
    if let Some((expires, key)) = ends.min().filter(|(expires, _)| *expires < notice) {
        let problem = format!("its {key} is valid only until {}", timestamp(expires));
        let fix = "run `sluice init --renew` with --ca-cert and --ca-key, and then `sluice push`";
        findings.push(Finding::warning(subject, problem, fix));
    }
    findings
}
