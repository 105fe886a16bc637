//! Limits on time, memory and rates. They hold only for a release build on an idle machine, so
//! `make faults` checks them and the gate does not. A test in the gate must assert what its name
//! says without them.

use std::fmt::Debug;

/// Whether this is `make faults`: full length, a release build and an otherwise idle machine.
#[must_use]
pub fn is_full() -> bool {
    std::env::var_os("SLUICE_FAULTS_FULL").is_some()
}

/// Prints a measurement, and checks its upper limit in `make faults`.
///
/// # Panics
/// In `make faults`, when it is above the limit.
#[track_caller]
pub fn at_most<T: PartialOrd + Debug>(what: &str, measured: T, limit: T) {
    println!("{what}: {measured:?} (at most {limit:?})");
    assert!(!is_full() || measured <= limit, "{what}: {measured:?}");
}

/// Prints a measurement, and checks its lower limit in `make faults`.
///
/// # Panics
/// In `make faults`, when it is below the limit.
#[track_caller]
pub fn at_least<T: PartialOrd + Debug>(what: &str, measured: T, limit: T) {
    println!("{what}: {measured:?} (at least {limit:?})");
    assert!(!is_full() || measured >= limit, "{what}: {measured:?}");
}
