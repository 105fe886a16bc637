//! Errors that tests inject on purpose, to prove that the comparisons of observe mode find them.
//!
//! This module exists only with the `injected-faults` feature, which release builds reject.

use std::sync::OnceLock;

#[cfg(not(debug_assertions))]
compile_error!(
    "injected-faults breaks the cache on purpose: build without it, or without --release"
);

static TEXT: OnceLock<String> = OnceLock::new();
static USER: OnceLock<String> = OnceLock::new();

/// From now on, `text` is cached in upper case in any object that contains it.
pub fn corrupt_text(text: String) {
    TEXT.get_or_init(|| text);
}

/// From now on, local authorization takes this user for an administrator.
pub fn promote_user(name: String) {
    USER.get_or_init(|| name);
}

pub(crate) fn corrupted(object: &[u8]) -> Vec<u8> {
    let mut object = object.to_vec();
    if let Some(text) = TEXT.get()
        && let Some(start) = memchr::memmem::find(&object, text.as_bytes())
        && let Some(found) = object.get_mut(start..start + text.len())
    {
        found.make_ascii_uppercase();
    }
    object
}

pub(crate) fn is_promoted(user: &str) -> bool {
    USER.get().is_some_and(|it| it == user)
}
