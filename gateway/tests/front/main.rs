//! The front data path end to end: real sockets, TLS and HTTP on both sides, and an apiserver that
//! can be told to misbehave.
#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod ambiguous;
mod fake;
#[path = "../../../e2e/src/namespace.rs"]
#[expect(unreachable_pub, reason = "shared with the end-to-end library")]
mod namespace;
#[path = "../../../e2e/src/pki.rs"]
#[expect(
    dead_code,
    unreachable_pub,
    reason = "shared with the end-to-end library"
)]
mod pki;
mod rig;
#[path = "../../../e2e/src/threshold.rs"]
#[expect(unreachable_pub, reason = "shared with the end-to-end library")]
mod threshold;

mod balance;
mod blame;
mod chained;
mod discovery;
mod doubts;
mod faults;
mod floods;
mod frames;
mod headers;
mod http1;
mod http2;
mod identity;
mod kubegateway;
mod listening;
mod mixed_versions;
mod pipeline;
mod pools;
mod readiness;
mod secure;
mod sharing;
mod smuggling;
mod stalls;
mod threats;
mod transparency;
mod tunnels;
mod watches;
mod windows;
