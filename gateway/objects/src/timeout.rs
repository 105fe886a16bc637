//! The `timeout` parameter of a request, which is a duration in Go's notation.

use std::time::Duration;

use jiff::SignedDuration;
use sluice_core::request::RequestInfo;

/// How long the client waits for a response.
#[must_use]
pub fn client_timeout(info: &RequestInfo) -> Option<Duration> {
    let text = info.has_timeout().then(|| info.query_value("timeout"))??;
    let timeout = Duration::try_from(text.parse::<SignedDuration>().ok()?).ok()?;
    // Zero means none, and a day is as good as none.
    (!timeout.is_zero() && timeout.as_secs() < 86_400).then_some(timeout)
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;

    #[test]
    fn the_clients_timeout_is_read_as_client_go_writes_it() {
        for (text, millis) in [
            ("1m2.5s", Some(62_500)),
            ("500ms", Some(500)),
            ("0s", None),
            ("-1s", None),
            ("x", None),
        ] {
            let uri = format!("/api/v1/pods?timeout={text}").parse().unwrap();
            let info = RequestInfo::parse(&Method::GET, &uri, &HeaderMap::new()).unwrap();
            assert_eq!(
                client_timeout(&info),
                millis.map(Duration::from_millis),
                "{text}"
            );
        }
    }
}
