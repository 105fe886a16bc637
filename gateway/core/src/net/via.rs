//! Detects proxy loops with this process's `Via` entry (RFC 9110, section 7.6.3).
//!
//! Every upstream request carries the entry, including health probes and reviews, which are the
//! first to come back in a loop.

use std::sync::LazyLock;

use http::header::VIA;
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::status::{Refusal, Stage};

static OWN: LazyLock<HeaderValue> = LazyLock::new(|| {
    let id = uuid::Uuid::new_v4().simple();
    HeaderValue::from_str(&format!("2.0 sluice-{id}")).expect("a UUID is plain text")
});

/// This process's `Via` entry.
pub fn own() -> HeaderValue {
    OWN.clone()
}

/// Rejects a request that already carries the entry.
///
/// # Errors
/// 508 when the request has already passed this gateway.
pub fn refuse_loop(headers: &HeaderMap) -> Result<(), Refusal> {
    let lines = headers.get_all(VIA).into_iter();
    let mut entries = lines.flat_map(|line| line.as_bytes().split(|&b| b == b','));
    if !entries.any(|entry| entry.trim_ascii() == OWN.as_bytes()) {
        return Ok(());
    }
    Err(Refusal::new(
        Stage::Route,
        StatusCode::LOOP_DETECTED,
        "InternalError",
        "proxy loop: the request has passed this gateway before; an endpoint of the cluster leads back to it",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_entry_is_found_among_others() {
        let mut headers = HeaderMap::new();
        headers.append(VIA, HeaderValue::from_static("2.0 sluice-other"));
        assert!(refuse_loop(&headers).is_ok());
        let chained = format!("1.1 a, {}, 1.1 b", own().to_str().unwrap());
        headers.append(VIA, chained.parse().unwrap());
        assert_eq!(refuse_loop(&headers).unwrap_err().code, 508);
    }
}
