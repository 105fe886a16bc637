//! Tests that run this binary again as a child process.
//!
//! They are kept apart because a child inherits open lock files until it calls `exec`, which would
//! make other tests fail to reopen their data directories.

mod cold;
mod kill;
