//! Clusters of equivalent kube-apiservers, and the connections to them.
//!
//! A [`Cluster`] picks an endpoint for each request (`balance`), probes endpoints and ejects
//! failing ones (`health`), keeps HTTP/2 connections and opens HTTP/1.1 ones for tunnels (`pool`),
//! and finds endpoints (`discover`). Specs are plain values, and applying one keeps the live state
//! of every remaining endpoint. Users, routes and retry rules belong to the forwarder.

mod balance;
mod call;
mod cluster;
mod direct;
mod discover;
mod endpoint;
mod errors;
mod failing_writes;
mod health;
mod own;
mod own_requests;
mod pool;
mod published_headers;
mod quota;
mod reconnect;
mod retry_budget;
mod spec;
mod starting;
mod streaming_lists;
mod transport;
mod unserved;
mod view;

#[cfg(test)]
mod tests;

pub use balance::criteria::PreferredEndpoint;
pub use balance::drain::EndpointUse;
pub use call::{CallError, CallOptions};
pub use cluster::{Cluster, ClusterCounters};
pub use direct::Direct;
pub use discover::{PUBLISHED_BY, read_apiservers};
pub use endpoint::EndpointView;
pub use errors::{ErrorCount, RecentErrors};
pub use failing_writes::FailingWrite;
pub use health::failure::ProbeFailure;
pub use health::outlier::EjectionState;
pub use health::peer::{APISERVERS_ONLY, Access};
pub use health::probe::ProbeState;
pub use own_requests::own_requests;
pub use pool::connect::ConnectError;
pub use quota::{limit_sockets, limit_windows};
pub use spec::{
    BreakerSpec, ClusterSpec, CredentialsSpec, DiscoverySpec, EjectionSpec, EndpointSpec,
    HealthSpec, IdentityMode, PingSpec, SubsetMembers, SubsetSpec, TimeoutSpec, UpstreamError,
    UpstreamTlsSpec,
};
pub use transport::AtEndpoint;

pub(crate) use balance::affinity::Affinity;
pub(crate) use balance::criteria::PickCriteria;
pub(crate) use balance::pace::Timed;
pub(crate) use balance::pick::Tried;
pub(crate) use balance::watch_registry::WatchHandle;
pub(crate) use endpoint::{Endpoint, LoadClass, PoolKind, Ticket};
pub(crate) use health::divert::Access as AccessKind;
pub(crate) use health::outlier::AttemptOutcome;
pub(crate) use pool::Lease;
pub(crate) use pool::connect::Http1;
pub(crate) use pool::replay::ReplayBuffer;
pub(crate) use pool::send::{SendBody, SendFailure, is_connection_error};
pub(crate) use pool::window::Window;
pub(crate) use quota::{Permit, TUNNELS, WIDE_STREAMS};
pub(crate) use streaming_lists::Finding;
pub(crate) use view::View;
