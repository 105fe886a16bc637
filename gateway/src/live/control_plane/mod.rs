//! Finds each apiserver's memory limit and etcd's quota in the control plane's mirror pods, and
//! keeps an overload policy informed of them.
//!
//! `reader` lists the control-plane nodes and their pods. `host` reduces each node to a few numbers,
//! and `limits` combines those with the policy's keys and the gateway's endpoints. Those two do no
//! I/O. A limit that is too low would hold back a healthy writer, so a doubtful one stays unknown.

mod flags;
mod host;
mod limits;
mod objects;
mod reader;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use sluice_core::runtime::clock;
use sluice_policy::overload::Overload;
use sluice_proxy::upstream::Cluster;
use tokio::sync::watch;
use tokio::time::sleep_until;

pub(super) use flags::apiserver_flags;
pub(crate) use limits::{Source, Sources};
use reader::Reader;

/// Runs until it is dropped, or the sender of `sources` is. Each send makes it read everything again.
pub(crate) async fn follow(
    cluster: Arc<Cluster>,
    overload: Arc<Overload>,
    mut sources: watch::Receiver<Sources>,
) {
    let mut reader = Reader::default();
    let mut due = clock::now();
    let mut urls = Vec::new();
    loop {
        let endpoints_changed = cluster.endpoints_changed();
        let current = sources.borrow().clone();
        let endpoints = cluster.endpoints().into_iter();
        let new_urls: Vec<_> = endpoints.map(|endpoint| endpoint.id).collect();
        if new_urls != urls {
            urls = new_urls;
            due = clock::now();
        }
        // A key takes effect at once, however long the next read takes.
        overload.set_control_plane(limits::derive(&current, &reader.known, &urls));
        let apiservers = cluster.checkable_endpoints();
        let can_read = current.needs_mirror_pods() && !apiservers.is_empty();
        if can_read && clock::now() >= due {
            let pause = Box::pin(reader.round(&cluster, &apiservers, &urls)).await;
            due = clock::now() + pause;
            continue;
        }
        tokio::select! {
            () = endpoints_changed => {}
            () = sleep_until(due.into()), if can_read => {}
            sent = sources.changed() => {
                if sent.is_err() {
                    return;
                }
                reader.expire_nodes();
                due = clock::now();
            }
        }
    }
}
