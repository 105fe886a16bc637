//! Why a feature was not switched. Each message says what has changed, if anything has.

use std::io;
use std::path::PathBuf;

use sluice_core::text::printable;
use sluice_ctl::AdminClientError;
use sluice_ctl::kubeconfig::TargetError;
use sluice_proxy::upstream::UpstreamError;

use crate::control::live::CheckError;

#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum SwitchError {
    #[error(
        "found no site; run this beside the `site` of `sluice init`, or give its admin.kubeconfig as --kubeconfig. With the chart, set its value `observe` instead"
    )]
    NoSite,
    #[error("nothing was changed, because the site is invalid:\n{0}")]
    InvalidSite(String),
    #[error("nothing was changed, because the site would become invalid:\n{0}")]
    InvalidEdit(String),
    #[error("{0} with --cluster")]
    UnnamedCluster(#[from] sluice_ctl::clusters::NoOnlyCluster),
    #[error(transparent)]
    UnknownCluster(#[from] CheckError),
    #[error(
        "nothing was changed, because cluster {cluster} has no {kind} whose mode could be set; add one to the site's rules"
    )]
    NoRule { cluster: String, kind: &'static str },
    #[error(
        "nothing was changed, because {name} has `mode: off` in {}, and so has counted nothing; set `mode: observe` there first, or leave this feature out",
        file.display()
    )]
    Off { name: String, file: PathBuf },
    #[error(
        "nothing was changed, because {name} in {} applies to the site's other clusters too; set its mode by hand, or give each cluster its own",
        file.display()
    )]
    SharedRule { name: String, file: PathBuf },
    #[error(
        "nothing was changed, because {} cannot be edited safely, as when an anchor or alias shares the setting; set {settings} there by hand, and run this again",
        file.display()
    )]
    NotEditable { file: PathBuf, settings: String },
    #[error(
        "nothing was changed, because a new {} would lose your matchResources; name its objects sluice-critical, set `validationActions: [Deny]`, and run this again",
        .0.display()
    )]
    EditedPolicy(PathBuf),
    #[error("{}: {error}", file.display())]
    File { file: PathBuf, error: io::Error },
    #[error(
        "pods have no mode in a file; leave them out, and add pods.yaml to what you deploy, or remove it. `sluice enforce pods --dry-run` makes the checks"
    )]
    NothingToEdit,
    #[error("nothing was changed, because the cluster's kubeconfig (--target) is unusable: {}", printable(&.0.to_string()))]
    Target(#[from] TargetError),
    #[error(
        "nothing was changed, because {0} is not the site's cluster; choose its kubeconfig with KUBECONFIG, --target or --target-context"
    )]
    OtherCluster(String),
    #[error(
        "nothing was changed, because it is unknown whether {server} is the site's cluster: {}",
        printable(reason)
    )]
    UnverifiedCluster { server: String, reason: String },
    #[error(
        "cannot use the gateway's credential: {0}; in a copy of the site without its keys, use --edit-only"
    )]
    NoCredential(#[from] UpstreamError),
    #[error("no apiserver of the site accepts the gateway:\n{}", .0.trim_end())]
    NoApiserver(String),
    #[error("nothing was changed, because the gateway's permissions are unknown: {}", printable(&.0.to_string()))]
    UnknownRights(sluice_kube::Error),
    #[error(transparent)]
    Admin(#[from] AdminClientError),
    #[error("cannot read the report: {0}")]
    MalformedReport(#[from] serde_json::Error),
    #[error("nothing was changed, because not every replica responds; see `sluice status`")]
    MissingReplicas,
    #[error(
        "nothing was changed, because the cache has differed from the apiservers in {0} of its comparisons; the gateway's log has each difference. Once the cause is gone, leave them out with --since"
    )]
    Differences(u64),
    #[error(
        "nothing was changed, because {} is missing or has no webhooks; `sluice init --renew --replica` writes it. On k3s, RKE2 and managed clusters, label the pods instead",
        .0.display()
    )]
    NoPodManifest(PathBuf),
    #[error("nothing was changed, because pods get only the site's default cluster")]
    NotDefaultCluster,
    #[error("nothing was changed, because the move could cut pods off:\n{}", .0.trim_end())]
    PodsAtRisk(String),
    #[error(
        "nothing was changed, because these conditions are not confirmed: {0}; when they hold, run this in a terminal, or add --confirm={0}"
    )]
    Unconfirmed(String),
    #[error("cannot {action}: {}; the same command finishes the change", printable(&error.to_string()))]
    Request {
        action: String,
        error: sluice_kube::Error,
    },
    #[error(
        "the site has the change, but not every replica; correct the cause, or run `sluice push` with the option that it names. The same command then finishes the change"
    )]
    NotPushed,
    #[error("not every replica confirms the change; the same command finishes it:\n  {}", .0.join("\n  "))]
    NotConfirmed(Vec<String>),
    #[error(
        "pods.yaml is applied, but the move is incomplete; the same command finishes it, and `sluice observe pods` goes back:\n{}",
        .0.trim_end()
    )]
    NotMoved(String),
    #[error(
        "the kubernetes Service still lists gateways; see that the apiservers run, and that no other site or chart publishes it. The same command finishes the change"
    )]
    NotReturned,
    #[error(transparent)]
    Io(#[from] io::Error),
}
