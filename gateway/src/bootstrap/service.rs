//! Connects the webhook and the publisher of the `kubernetes` Service to the rest of the process.

use std::net::Ipv6Addr;
use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::components::Components;
use crate::live::service::unpublished;
use crate::publish::{Listing, PublishError, Publisher, Replica, Setup, Webhook};

/// Starts the publisher, and returns it with the webhook that the client port must serve.
pub(super) fn start(
    components: &Components,
    setup: watch::Receiver<Setup>,
    stop: CancellationToken,
) -> (Arc<Webhook>, Publisher) {
    let snapshot = Arc::clone(&components.snapshot);
    let address = components.config.listen.address;
    let webhook = Webhook::new(Replica {
        cluster: Box::new(move || snapshot.load().route(None, None).ok()?.cluster().cloned()),
        serving: components.serving.clone(),
        setup,
        listens_on: if address.is_port_only() {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            address.get().ip()
        },
    });
    let statuses = Arc::clone(&components.checks);
    let report = move |cluster: &str, listing: Listing, problem: Option<&PublishError>| {
        let all = statuses.lock().clone();
        if let Some((_, status)) = all.iter().find(|(name, _)| name == cluster) {
            *status.service.lock() = listing;
            *status.unpublished.lock() = problem.map(unpublished);
        }
    };
    let publisher = Publisher::spawn(Arc::clone(&webhook), Box::new(report), stop);
    (webhook, publisher)
}
