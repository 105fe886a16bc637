//! Sets of equal kube-apiservers and the connections to them.
//!
//! A [`Cluster`] is the handle: it picks an endpoint for each request by two random choices,
//! keeps pooled HTTP/2 connections to each, opens HTTP/1.1 ones for tunnels, probes health on
//! connections of their own, and takes endpoints out that fail. Specs are plain values; applying
//! a new one keeps the live state of every endpoint that stays. It knows nothing of users, routes
//! or retries: those are the forwarder's.

mod budget;
mod busy;
mod call;
mod cluster;
mod connect;
mod converge;
mod credentials;
mod direct;
mod discover;
mod divert;
mod drain;
mod endpoint;
mod estimate;
mod gate;
mod group;
mod health;
mod http2;
mod io;
mod kept;
mod own;
mod pace;
mod peer;
mod pick;
mod pool;
mod send;
mod spec;
mod view;
mod watch_registry;
mod wish;

pub use call::{CallError, CallOptions};
pub use cluster::{Cluster, ClusterCounters};
pub use connect::ConnectError;
pub use direct::Direct;
pub use discover::PUBLISHED_BY;
pub use drain::EndpointUse;
pub use endpoint::{EndpointView, GateView};
pub use health::ProbeState;
pub use own::OwnResponse;
pub use peer::{APISERVERS_ONLY, Access};
pub use spec::{
    BreakerSpec, ClusterSpec, CredentialsSpec, DiscoverySpec, EjectionSpec, EndpointSpec,
    HealthSpec, IdentityMode, PingSpec, SubsetMembers, SubsetSpec, TimeoutSpec, UpstreamError,
    UpstreamTlsSpec,
};

pub(crate) use connect::Http1;
pub(crate) use divert::Access as AccessKind;
pub(crate) use endpoint::{Company, Endpoint, LoadClass, Ticket};
pub(crate) use estimate::Estimates;
pub(crate) use gate::Outcome;
pub(crate) use kept::Kept;
pub(crate) use pick::Tried;
pub(crate) use pool::Lease;
pub(crate) use send::{SendBody, SendFailure, is_connection_error};
pub(crate) use view::View;
pub(crate) use watch_registry::WatchHandle;
pub(crate) use wish::Wish;
