//! The store under faults, verified by the history checker.
//!
//! Each test is one scenario. `make test-e2e` runs each once. `make robustness SEED= SECONDS=` repeats
//! each with consecutive seeds, and keeps the history of a run that violates a guarantee.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod disk;
mod injected;
mod process;
mod rounds;
mod steps;
