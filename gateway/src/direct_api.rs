//! A Kubernetes client on a connection of its own, for the live checks, Service publishing and
//! `init`, and accessors for the JSON that they read.

use sluice_kube::{Client, Collection, Encoding, Error, Limits, Pages, Path, Transport};
use sluice_proxy::upstream::{CallError, Cluster};

pub(crate) use sluice_kube::fields::{items, strings, text};

/// A connection to one apiserver, with the gateway's own credential.
pub(crate) struct Api {
    transport: Box<dyn Transport + Send>,
    pub(crate) limits: Limits,
}

impl Api {
    pub(crate) fn over(transport: impl Transport + Send + 'static) -> Self {
        Api {
            transport: Box::new(transport),
            limits: Limits::SMALL,
        }
    }

    pub(crate) async fn connect(cluster: &Cluster, endpoint: &str) -> Result<Self, Error> {
        match cluster.connect_lasting(endpoint).await {
            Ok(transport) => Ok(Api {
                transport,
                limits: Limits::SMALL,
            }),
            // Only one endpoint was tried, so its reason is the whole message.
            Err(CallError::Unavailable(reason)) => Err(Error::Unreachable(reason)),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.transport
    }

    pub(crate) fn client(&self) -> Client<'_> {
        self.client_with(self.limits)
    }

    pub(crate) fn client_with(&self, limits: Limits) -> Client<'_> {
        Client::new(&*self.transport, limits)
    }
}

/// Reads only one node. `None` if they cannot be listed.
pub(crate) async fn count_nodes(client: Client<'_>) -> Option<u64> {
    let nodes = Collection::new(Path::fixed("/api/v1/nodes"), Encoding::Protobuf);
    let list = Pages::new(nodes).next(client, 1).await.ok()??.list;
    Some(list.remaining.saturating_add(list.items.len() as u64))
}
