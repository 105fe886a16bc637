//! Setting a gateway up: `init`, `check --live`, and the `kubernetes` Service.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod access;
mod balancers;
mod cache_support;
mod checklist;
mod enforce;
mod findings;
mod hardened;
mod kubeadm;
mod nodes;
mod peers;
mod plane;
mod renewal;
mod sites;
mod slow;
mod static_pods;
mod swap;
