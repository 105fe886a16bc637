//! Keeps an upstream's redirects from leading clients past the gateway.

use http::header::LOCATION;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Uri};
use sluice_core::status::Refusal;

use super::failure;

/// Makes a `Location` that names the apiserver itself relative. A server behind `proxy` sees that
/// address as its `Host`.
pub(super) fn hide_endpoint(headers: &mut HeaderMap, endpoint: &Authority) {
    let relative = headers.get(LOCATION).and_then(|location| {
        let location = location.to_str().ok()?;
        let named = location.parse::<Uri>().ok()?.into_parts().authority?;
        // The rest is taken from the text, because `Uri` drops the fragment.
        let (_scheme, rest) = location.split_once("://")?;
        let rest = rest.strip_prefix(named.as_str())?;
        // A client would read a second leading slash or backslash as the start of a host name.
        let rest = rest.trim_start_matches(['/', '\\']);
        let relative = HeaderValue::try_from(format!("/{rest}")).ok();
        relative.filter(|_| named == *endpoint)
    });
    if let Some(relative) = relative {
        headers.insert(LOCATION, relative);
    }
}

/// A client that follows a redirect takes its credentials along (CVE-2022-3172).
pub(super) fn refuse_foreign(headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(location) = headers.get(LOCATION) else {
        return Ok(());
    };
    // Browsers read a backslash as a slash.
    let is_local = match location.as_bytes() {
        [b'/', after @ ..] => !matches!(after.first(), Some(b'/' | b'\\')),
        _ => false,
    };
    if is_local {
        Ok(())
    } else {
        Err(failure::foreign_redirect())
    }
}
