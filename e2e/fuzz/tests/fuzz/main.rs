//! Fuzz tests of the code that reads untrusted data. Each target checks its results with an oracle.
//!
//! `make fuzz SECONDS= SEED=` divides the time between the targets. In `make test`, each target
//! runs its corpus and a fixed set of random inputs. An input is a byte string that determines the
//! whole run, so a failure is printed as one line to add to `e2e/fuzz/corpus/<target>/`. Input n of
//! a seed stays the same until the corpus or the generator changes.
//!
//! Each module's documentation states what it checks. `e2e/fuzz/libfuzzer.rs` includes this file, to
//! run the same targets with coverage feedback.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

pub(crate) mod bodies;
pub(crate) mod cache_codecs;
pub(crate) mod choices;
pub(crate) mod config;
pub(crate) mod corpus;
pub(crate) mod etcd;
pub(crate) mod fields;
pub(crate) mod guard_bodies;
pub(crate) mod guided;
pub(crate) mod harness;
pub(crate) mod http1;
pub(crate) mod keys;
pub(crate) mod labels;
pub(crate) mod limits;
pub(crate) mod mutate;
pub(crate) mod object;
pub(crate) mod pieces;
pub(crate) mod protobuf;
pub(crate) mod proxy_protocol;
pub(crate) mod recovery;
pub(crate) mod replay;
pub(crate) mod replica_format;
pub(crate) mod request;
pub(crate) mod rules;
pub(crate) mod snapshot;
pub(crate) mod tunnel_frames;

type MakeTarget = fn() -> harness::FuzzTarget;

/// Lists the targets for both fuzzers, and gives each a test with this number of random inputs.
macro_rules! targets {
    ($($name:ident: $count:literal,)*) => {
        pub(crate) const TARGETS: &[(&str, MakeTarget)] = &[$((stringify!($name), $name::target)),*];
        $(
            #[test]
            fn $name() {
                // The harness blames the current input for any panic in the process.
                if sluice_testkit::process::in_own_process() {
                    harness::run($name::target, $count);
                }
            }
        )*
    };
}

targets! {
    bodies: 3_000,
    cache_codecs: 10_000,
    config: 600,
    etcd: 70,
    fields: 20_000,
    guard_bodies: 1_000,
    http1: 2_000,
    keys: 4_000,
    labels: 20_000,
    limits: 15_000,
    object: 15_000,
    protobuf: 4_000,
    proxy_protocol: 10_000,
    recovery: 300,
    replay: 800,
    replica_format: 70,
    request: 15_000,
    rules: 3_000,
    snapshot: 200,
    tunnel_frames: 4_000,
}
