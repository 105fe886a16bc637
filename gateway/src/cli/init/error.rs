//! Why `sluice init` failed.

use std::io;
use std::path::PathBuf;

use super::client_cas::ClientCaError;
use super::front_proxy::FrontProxyError;
use super::identity::NoFrontProxy;
use super::pki::PkiError;
use super::renew::RenewError;
use super::replicas::ReplicaError;
use super::site::WriteError;
use super::survey::SurveyError;
use crate::cli::kubeconfig::TargetError;
use crate::control::live::CheckError;

#[derive(Debug, thiserror::Error)]
pub(super) enum InitError {
    #[error(transparent)]
    Runtime(io::Error),
    #[error(
        "give the cluster's CA with --ca-cert and --ca-key, or a credential for the gateway with --token-file or --client-cert"
    )]
    NoCredential,
    #[error(transparent)]
    Kubeconfig(#[from] TargetError),
    #[error(transparent)]
    Survey(#[from] SurveyError),
    #[error(transparent)]
    FrontProxy(#[from] NoFrontProxy),
    #[error(transparent)]
    ClientCa(#[from] ClientCaError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("nothing was written, because these options give an invalid configuration:\n{errors}")]
    InvalidConfiguration { errors: String },
    /// The gateway's user could not be looked up in the cluster.
    #[error(transparent)]
    Cluster(#[from] CheckError),
    #[error(
        "nothing was written, because the apiservers do not accept the gateway's credential: {cause}"
    )]
    CredentialRejected { cause: &'static str },
    #[error(
        "nothing was written, because the kubeconfig does not trust certificates from --ca-cert; give the CA of the apiservers' serving certificates, and a separate client CA with --client-ca-cert and --client-ca-key"
    )]
    UntrustedCa,
    #[error(transparent)]
    Manifest(#[from] serde_saphyr::ser::Error),
    #[error("nothing was written: {0}")]
    Renew(#[from] RenewError),
    #[error("nothing was written: {0}")]
    Replica(#[from] ReplicaError),
    #[error("nothing was written: {0}")]
    Balancer(#[from] super::balancers::BalancerError),
    #[error("nothing was written: {0}")]
    Prometheus(#[from] super::prometheus::PrometheusError),
    #[error("no certificate could be renewed\n{report}")]
    NothingRenewed { report: String },
    #[error("{} was not renewed: {cause}\n{report}", file.display())]
    GatewayNotRenewed {
        file: PathBuf,
        cause: FrontProxyError,
        /// What became of the other files.
        report: String,
    },
}
