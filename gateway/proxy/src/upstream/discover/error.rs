//! Why discovery has no new endpoints. None of these changes the endpoints in use.

use std::io;

use http::StatusCode;
use sluice_core::request::Verb;

use crate::upstream::pool::resolve::LOOKUP_TIMEOUT;
use crate::upstream::spec::UpstreamError;

#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error("{host}: {error}")]
    Lookup { host: String, error: io::Error },
    #[error("{host}: no response within {:?}", LOOKUP_TIMEOUT)]
    LookupTimeout { host: String },
    #[error(
        "the gateway's credential lacks the verb {:?} on endpointslices.discovery.k8s.io \
         \"kubernetes\" in the namespace \"default\"; grant get, list and watch",
        .0.as_str()
    )]
    Forbidden(Verb),
    #[error("the resource version is too old to watch from")]
    Expired,
    #[error("the {} request failed: {error}", verb.as_str())]
    Request {
        verb: Verb,
        error: sluice_kube::Error,
    },
    #[error("invalid EndpointSlice: {0}")]
    Malformed(#[from] sluice_kube::Malformed),
    #[error("the list of EndpointSlices has no version")]
    NoVersion,
    #[error("there is no such EndpointSlice")]
    NoSlice,
    #[error("the EndpointSlice was deleted")]
    Deleted,
    #[error("the EndpointSlice lists gateways, not apiservers")]
    ListsGateways,
    #[error("the EndpointSlice lists gateways, and the Endpoints cannot be read: {0}")]
    Endpoints(sluice_kube::Error),
    #[error("the EndpointSlice has no port")]
    NoPort,
    #[error("address={0} of the EndpointSlice is invalid")]
    Address(String),
    #[error("no endpoints were found")]
    NoEndpoints,
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl DiscoveryError {
    pub(super) fn of_request(verb: Verb, error: sluice_kube::Error) -> Self {
        match error.status() {
            Some(StatusCode::FORBIDDEN) => DiscoveryError::Forbidden(verb),
            Some(StatusCode::GONE) => DiscoveryError::Expired,
            _ => DiscoveryError::Request { verb, error },
        }
    }
}
