//! The client address behind a load balancer or proxy, as sent upstream and as audited. Only
//! configured sources are trusted to supply it.

use http_body_util::Full;
use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;
use std::time::Duration;

use crate::upstream::{Fixture, QUICK};

const TIMEOUT: Duration = Duration::from_secs(60);

const PROXY: &[u8] = b"PROXY TCP4 192.0.2.7 10.0.0.1 8080 6443\r\n";

/// Sends a request with forwarding headers, as a proxy or a spoofing client would.
async fn send_with_forwarding_headers(client: &Client) -> Result<u16, String> {
    let connection = client.http2().await.map_err(|e| e.to_string())?;
    let request = client
        .request("GET", QUICK)
        .header("x-forwarded-for", "6.6.6.6, 198.51.100.9")
        .header("x-real-ip", "6.6.6.6")
        .header("forwarded", "for=6.6.6.6")
        .body(Full::default())
        .unwrap();
    let response = connection.exchange(request).await;
    response
        .map(|response| response.status.as_u16())
        .map_err(|e| e.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn client_address_is_accepted_only_from_trusted_sources() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let bare = site.superuser_client();
    let balanced = site.superuser_client().with_preface(PROXY);
    for (line, good, bad, expected) in [
        ("", &bare, &balanced, "127.0.0.1"),
        (
            "proxyProtocolFrom: [192.0.2.0/24]",
            &bare,
            &balanced,
            "127.0.0.1",
        ),
        (
            "proxyProtocolFrom: [127.0.0.1]",
            &balanced,
            &bare,
            "192.0.2.7",
        ),
        (
            "forwardedForFrom: [127.0.0.1]",
            &bare,
            &balanced,
            "198.51.100.9",
        ),
    ] {
        let text = site.proxy_config();
        let text = text.replacen("  tls:", &format!("  {line}\n  tls:"), 1);
        let audit = format!("{}.log", expected.replace('.', "-"));
        site.write(
            "sluice.yaml",
            &format!("{text}audit: {{ path: {audit} }}\n"),
        );
        let mut gateway = site.gateway();
        gateway.start();
        gateway.ready().await;
        assert_eq!(send_with_forwarding_headers(good).await, Ok(200), "{line}");
        let seen = fixture.upstream.seen().pop().unwrap();
        let forwarded: Vec<_> = seen.headers.get_all("x-forwarded-for").iter().collect();
        assert_eq!(forwarded, [expected], "{line}");
        assert!(!seen.headers.contains_key("x-real-ip"), "{seen:?}");
        assert!(!seen.headers.contains_key("forwarded"), "{seen:?}");
        let rejected = send_with_forwarding_headers(bad).await;
        assert!(rejected.is_err(), "{line}: {rejected:?}");
        let path = site.path(&audit);
        eventually("the event", TIMEOUT, || async {
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let proxy = if line.starts_with("forwardedForFrom") {
                ",\"127.0.0.1\""
            } else {
                ""
            };
            let is_logged = text.contains(&format!("\"sourceIPs\":[\"{expected}\"{proxy}]"));
            is_logged.then_some(()).ok_or(text)
        })
        .await;
        gateway.kill();
    }
}
