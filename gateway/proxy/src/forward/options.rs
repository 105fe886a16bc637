//! What the caller of the forwarder has decided about a request.

use crate::upstream::PreferredEndpoint;

/// Who vouches for the caller's identity at the apiserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identity {
    /// The gateway has authenticated the caller, and names it as the cluster's identity mode says.
    CheckedByGateway,
    /// The caller was identified by its bearer token or is anonymous, and the apiserver is to
    /// authenticate it again. The request carries no credential of the gateway.
    CheckedByApiserver,
}

/// How one request is forwarded.
#[derive(Clone, Debug)]
pub struct Options<'a> {
    /// Whose credential the apiserver sees.
    pub identity: Identity,
    /// The endpoints to choose from. An unknown subset means all of them.
    pub subset: Option<&'a str>,
    /// The endpoint to use, unless the request is bound to another.
    pub preferred: Option<PreferredEndpoint>,
    /// Whether a watch that starts with all objects may be made to ask for their final bookmark. It
    /// must be set only if the API is known not to be aggregated.
    pub may_ask_for_bookmark: bool,
}

impl Options<'_> {
    /// Sends the request to any endpoint, with its query unchanged.
    #[must_use]
    pub fn new(identity: Identity) -> Self {
        Options {
            identity,
            subset: None,
            preferred: None,
            may_ask_for_bookmark: false,
        }
    }
}
