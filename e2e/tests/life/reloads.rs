//! A hundred reloads under load change rules, endpoints and serving certificates, and a last one
//! the client CA. No request fails, watches stay open, and new connections see the changes.
//!
//! Set `SLUICE_RELOADS=2000` for a longer run.

use std::fs;

use sluice_e2e::client::Client;
use sluice_e2e::fake::{self, Fake};
use sluice_e2e::lines::Lines;
use sluice_e2e::load::Load;
use sluice_e2e::pki::Authority;

use crate::upstream::{Fixture, QUICK, WATCH};

/// The default number of reloads.
const RELOADS: usize = 100;

const WATCHES: usize = 4;

/// The certificate that the gateway presents for this server name.
async fn presented_certificate(client: &Client, name: &str) -> Vec<u8> {
    let client = client.clone().with_server_name(name);
    let stream = client.connect_tls("h2").await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

fn rules(round: usize) -> String {
    format!(
        "apiVersion: sluice.io/v1alpha1\nkind: RateRules\nmetadata: {{ name: limits }}\nspec:\n\
         \x20 cluster: main\n  rules:\n  - name: everybody\n\
         \x20   rate: {{ perSecond: 1000000, burst: {}, key: [user] }}\n",
        1_000_000 + round
    )
}

fn cluster(fixture: &Fixture, more: Option<u16>) {
    let url = |port| format!("  - url: \"https://127.0.0.1:{port}\"\n");
    let main = "rules/main.yaml";
    let text = fs::read_to_string(fixture.site.path(main)).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    let at = lines.iter().position(|l| l.contains("endpoints:")).unwrap();
    while lines[at + 1].contains("- url") {
        lines.remove(at + 1);
    }
    lines[at] = "  endpoints:";
    let mut urls = url(fixture.upstream.port);
    urls.extend(more.map(url));
    lines.insert(at + 1, urls.trim_end());
    fixture.site.write(main, &format!("{}\n", lines.join("\n")));
}

#[tokio::test(flavor = "multi_thread")]
async fn reloads_fail_no_request_and_close_no_watch() {
    let wanted = std::env::var("SLUICE_RELOADS").ok();
    let reloads = wanted.map_or(RELOADS, |text| text.parse().unwrap());
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let leaf = site.own.issue("named", &[], &["a.test"]);
    let serving = site.own.issue("upstream-2", &[], &[]);
    let second = Fake::start(0, &serving, |_| async { fake::answer(200, "{}") }).await;
    let main = fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let named = "  hosts: [a.test]\n  serving: { certFile: ../named.crt, keyFile: ../named.key }\n";
    site.write("rules/main.yaml", &format!("{main}{named}"));
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;

    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        let mut lines = Lines::open(&site.superuser_client(), WATCH).await.unwrap();
        assert_eq!(lines.event().await.1, "a");
        watches.push(lines);
    }
    let first = (
        presented_certificate(&site.superuser_client(), "a.test").await,
        presented_certificate(&site.superuser_client(), "b.test").await,
    );
    assert_ne!(first.0, first.1, "each name has its own certificate");
    let load = Load::start(&site.superuser_client(), QUICK);
    let admin = gateway.admin.http2().await.unwrap();
    for round in 0..reloads {
        site.write("rules/limits.yaml", &rules(round));
        match round % 4 {
            0 => cluster(&fixture, Some(second.port)),
            1 => drop(
                site.own
                    .issue("sluice", &[], &["a.test", "b.test", "c.test"]),
            ),
            2 => cluster(&fixture, None),
            _ => drop(site.own.issue("named", &[], &["a.test"])),
        }
        let response = admin.send("POST", "/admin/v1/reload", "").await.unwrap();
        assert!(response.status.is_success(), "{round}: {}", response.json());
        if round % 10 == 0 {
            load.more(5).await;
        }
    }
    let responses = load.end("reloads of everything").await;
    assert!(responses > reloads / 2, "{responses} responses");
    let named = presented_certificate(&site.superuser_client(), "a.test").await;
    let own = presented_certificate(&site.superuser_client(), "b.test").await;
    assert!(
        named != first.0 && own != first.1,
        "the new certificates are presented"
    );
    assert_eq!(named, certificate(&leaf.cert));
    fixture.event();
    for lines in &mut watches {
        assert_eq!(lines.event().await.1, "a", "the watch is still open");
    }

    replace_client_ca(&fixture, &admin).await;
}

/// A client that connects to an IP address sends no SNI.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_an_ip_host_presents_its_own_certificate() {
    let fixture = Fixture::of("").await;
    let site = &fixture.site;
    let leaf = site.own.issue("named", &[], &[]);
    let main = fs::read_to_string(site.path("rules/main.yaml")).unwrap();
    let named =
        "  hosts: [127.0.0.1]\n  serving: { certFile: ../named.crt, keyFile: ../named.key }\n";
    site.write("rules/main.yaml", &format!("{main}{named}"));
    let mut gateway = site.gateway();
    gateway.start();
    gateway.ready().await;
    let user = site.superuser_client();
    assert_eq!(
        presented_certificate(&user, "127.0.0.1").await,
        certificate(&leaf.cert)
    );
    assert_eq!(
        presented_certificate(&user, "a.test").await,
        certificate(&site.path("sluice.crt"))
    );
}

fn certificate(path: &std::path::Path) -> Vec<u8> {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    CertificateDer::from_pem_file(path).unwrap().to_vec()
}

/// Certificates of the old CA get 401, even on existing connections. Their open watches continue
/// until they are re-authenticated.
async fn replace_client_ca(fixture: &Fixture, admin: &sluice_e2e::client::Http2) {
    let site = &fixture.site;
    let established = site.superuser_client().http2().await.unwrap();
    assert_eq!(
        established.send("GET", QUICK, "").await.unwrap().status,
        200
    );
    let next = tempfile::tempdir().unwrap();
    let users = Authority::new(next.path(), "users");
    let known = users.issue("admin", &["system:masters"], &[]);
    // Use a new watch: re-authentication would close it 15 s after it opens.
    let mut watch = Lines::open(&site.superuser_client(), WATCH).await.unwrap();
    assert_eq!(watch.event().await.1, "a");
    fs::copy(&users.ca, &site.users.ca).unwrap();
    let response = admin.send("POST", "/admin/v1/reload", "").await.unwrap();
    assert!(response.status.is_success(), "{}", response.json());
    assert_eq!(
        established.send("GET", QUICK, "").await.unwrap().status,
        401
    );
    let refused = site.superuser_client().once("GET", QUICK, "").await;
    assert_eq!(
        refused.unwrap().status,
        401,
        "a new connection is rejected too"
    );
    let response = site.client(Some(&known)).once("GET", QUICK, "").await;
    assert_eq!(response.unwrap().status, 200);
    fixture.event();
    assert_eq!(watch.event().await.1, "a", "the watch is still open");
}
