//! Fuzz tests of the code that reads untrusted data. Each target checks its results with an oracle.
//!
//! `make fuzz SECONDS= SEED=` divides the time between the targets. In `make test`, each target
//! runs its corpus and a fixed set of random inputs. An input is a byte string that determines the
//! whole run, so a failure is printed as one line to add to `e2e/fuzz/corpus/<target>/`. Input n of
//! a seed stays the same until the corpus or the generator changes.
//!
//! The targets use only the crates' public APIs. Each module's documentation states what it checks.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests fail loudly"
)]

mod bodies;
mod cache_codecs;
mod choices;
mod config;
mod corpus;
mod etcd;
mod fields;
mod guard_bodies;
mod harness;
mod keys;
mod labels;
mod limits;
mod mutate;
mod object;
mod protobuf;
mod recovery;
mod replay;
mod replica_format;
mod request;
mod rules;
mod snapshot;

/// How many targets share the time.
const TARGETS: u32 = 17;

#[test]
fn request() {
    harness::run(request::target, 15_000);
}

#[test]
fn labels() {
    harness::run(labels::target, 20_000);
}

#[test]
fn fields() {
    harness::run(fields::target, 20_000);
}

#[test]
fn config() {
    harness::run(config::target, 600);
}

#[test]
fn object() {
    harness::run(object::target, 15_000);
}

#[test]
fn bodies() {
    harness::run(bodies::target, 3_000);
}

#[test]
fn protobuf() {
    harness::run(protobuf::target, 4_000);
}

#[test]
fn recovery() {
    harness::run(recovery::target, 300);
}

#[test]
fn replay() {
    harness::run(replay::target, 800);
}

#[test]
fn keys() {
    harness::run(keys::target, 4_000);
}

#[test]
fn limits() {
    harness::run(limits::target, 15_000);
}

#[test]
fn rules() {
    harness::run(rules::target, 3_000);
}

#[test]
fn etcd() {
    harness::run(etcd::target, 70);
}

#[test]
fn snapshot() {
    harness::run(snapshot::target, 200);
}

#[test]
fn cache_codecs() {
    harness::run(cache_codecs::target, 10_000);
}

#[test]
fn replica_format() {
    harness::run(replica_format::target, 70);
}

#[test]
fn guard_bodies() {
    harness::run(guard_bodies::target, 1_000);
}
