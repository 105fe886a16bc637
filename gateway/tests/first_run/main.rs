//! What a new user does first, with the real binary and curl.
#![expect(clippy::unwrap_used, reason = "tests fail loudly")]

mod apiservers;
mod pages;

fn binary() -> &'static std::path::Path {
    env!("CARGO_BIN_EXE_sluice").as_ref()
}
