//! The pods that make most of a client's requests, as their tokens name them.

use std::cmp::Reverse;
use std::net::IpAddr;

use super::report::PodCount;
use super::row::cut;
use super::sample::Sample;

/// A pod with more than this part of the requests is always kept (the Space-Saving algorithm).
const PODS_MAX: usize = 16;

#[derive(Default)]
struct Pod {
    name: String,
    node: String,
    address: Option<IpAddr>,
    requests: u64,
    /// Includes the requests of the pods that had this slot before.
    rank: u64,
}

#[derive(Default)]
pub(super) struct Pods(Vec<Pod>);

impl Pods {
    pub(super) fn count(&mut self, sample: &Sample<'_>) {
        let name = cut(sample.pod);
        let node = cut(sample.node);
        if name.is_empty() && node.is_empty() {
            return;
        }
        let known = self
            .0
            .iter()
            .position(|pod| pod.name == name && pod.node == node);
        if known.is_none() && self.0.len() < PODS_MAX {
            self.0.push(Pod::default());
        }
        let slot = match known {
            Some(index) => self.0.get_mut(index),
            None => self.0.iter_mut().min_by_key(|pod| pod.rank),
        };
        let Some(pod) = slot else { return };
        if known.is_none() {
            name.clone_into(&mut pod.name);
            node.clone_into(&mut pod.node);
            pod.requests = 0;
        }
        pod.address = sample.source;
        pod.requests += 1;
        pod.rank += 1;
    }

    /// Lets a pod that is busy now displace those that were.
    pub(super) fn fade(&mut self) {
        self.0.iter_mut().for_each(|pod| pod.rank /= 2);
    }

    pub(super) fn heaviest(&self) -> Vec<PodCount> {
        let mut pods = Vec::from_iter(self.0.iter().map(|pod| {
            PodCount {
                pod: pod.name.clone(),
                node: pod.node.clone(),
                address: pod
                    .address
                    .map(|address| address.to_canonical().to_string()),
                requests: pod.requests,
            }
        }));
        pods.sort_by_key(|pod| Reverse(pod.requests));
        pods
    }
}
