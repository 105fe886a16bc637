//! OIDC tokens, with keys found through discovery.

use std::time::{Duration, Instant};

use serde_json::json;
use sluice_e2e::client::Client;
use sluice_e2e::process::eventually;
use sluice_e2e::site::Site;

use crate::fixture::{Fixture, impersonated};
use crate::issuer::{Issuer, Key, now};

/// An unknown key ID refreshes the key set at most once every ten seconds.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn fixture() -> (Fixture, Issuer, Key) {
    let site = Site::create();
    let issuer = Issuer::start(&site.own.issue("issuer", &[], &[])).await;
    let key = Key::new("first");
    issuer.publish(&[&key]);
    let clients = format!(
        "clients:\n    oidc:\n    - issuer: \"{}\"\n      audiences: [sluice]\n      caFile: ../own.crt\n\
         \x20     username: {{ claim: sub, prefix: \"oidc:\" }}\n\
         \x20     groups: {{ claim: groups, prefix: \"oidc:\" }}",
        issuer.url
    );
    (Fixture::open(site, &clients).await, issuer, key)
}

fn client_with_token(fixture: &Fixture, token: &str) -> Client {
    fixture.site.client(None).with_token(token)
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_token_authenticates_and_invalid_ones_get_401() {
    let (fixture, issuer, key) = fixture().await;
    let good = issuer.claims();
    let (response, forwarded) = fixture
        .send(&client_with_token(&fixture, &key.sign(&good)), &[])
        .await;
    assert_eq!(response.status, 200);
    let forwarded = forwarded.unwrap();
    assert_eq!(
        impersonated(Some(&forwarded)),
        (
            "oidc:jane",
            vec!["oidc:dev", "oidc:ops", "system:authenticated"]
        )
    );
    assert!(
        !forwarded.contains_key("authorization"),
        "the token is not forwarded"
    );
    let (response, forwarded) = fixture
        .send(
            &client_with_token(&fixture, &key.sign(&good)),
            &[("x-remote-user", "admin")],
        )
        .await;
    assert_eq!(response.status, 200);
    assert!(!forwarded.unwrap().contains_key("x-remote-user"));

    // The same key ID as the published key, but different key material.
    let unpublished = Key::new("first");
    let changed = |name: &str, value: serde_json::Value| {
        let mut claims = good.clone();
        claims[name] = value;
        claims
    };
    let mut truncated = key.sign(&good);
    truncated.truncate(truncated.len() - 8);
    let bad = [
        ("expired", key.sign(&changed("exp", json!(now() - 5)))),
        (
            "not yet valid",
            key.sign(&changed("nbf", json!(now() + 600))),
        ),
        ("no expiry", key.sign(&changed("exp", json!(null)))),
        (
            "wrong audience",
            key.sign(&changed("aud", json!("another"))),
        ),
        (
            "wrong issuer",
            key.sign(&changed("iss", json!("https://127.0.0.1:1"))),
        ),
        (
            "subject is not a string",
            key.sign(&changed("sub", json!(7))),
        ),
        ("wrong signing key", unpublished.sign(&good)),
        ("truncated", truncated),
        ("not a JWT", "abc".to_owned()),
    ];
    let before = issuer.key_fetches();
    for (what, token) in bad {
        let (response, forwarded) = fixture
            .send(&client_with_token(&fixture, &token), &[])
            .await;
        assert_eq!(response.status, 401, "{what}");
        assert_eq!(response.headers["x-sluice-origin"], "authn", "{what}");
        assert!(forwarded.is_none(), "{what}");
    }
    let (response, forwarded) = fixture.send(&fixture.site.client(None), &[]).await;
    assert!(
        response.status == 401 && forwarded.is_none(),
        "no credentials"
    );
    assert_eq!(
        issuer.key_fetches(),
        before,
        "invalid tokens cause no key fetch"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotation_applies_and_an_issuer_outage_fails_no_request() {
    let (fixture, mut issuer, first) = fixture().await;
    let (_, forwarded) = fixture
        .send(
            &client_with_token(&fixture, &first.sign(&issuer.claims())),
            &[],
        )
        .await;
    assert_eq!(impersonated(forwarded.as_ref()).0, "oidc:jane");

    let second = Key::new("second");
    issuer.publish(&[&second]);
    let token = second.sign(&issuer.claims());
    let started = Instant::now();
    eventually("the new key to be known", TIMEOUT, || async {
        let (response, forwarded) = fixture
            .send(&client_with_token(&fixture, &token), &[])
            .await;
        match response.status.as_u16() {
            200 => {
                assert_eq!(impersonated(forwarded.as_ref()).0, "oidc:jane");
                Ok(())
            }
            // The keys were refreshed too recently. An unknown key gives 503, not 401.
            503 => Err(response.headers["retry-after"].to_str().unwrap().to_owned()),
            other => panic!("{other}"),
        }
    })
    .await;
    println!("the new key was known after {:?}", started.elapsed());
    let token = first.sign(&issuer.claims());
    eventually("the old key to be forgotten", TIMEOUT, || async {
        let (response, forwarded) = fixture
            .send(&client_with_token(&fixture, &token), &[])
            .await;
        assert!(
            forwarded.is_none(),
            "a token of a withdrawn key was forwarded"
        );
        match response.status.as_u16() {
            401 => Ok(()),
            503 => Err("not yet".to_owned()),
            other => panic!("{other}"),
        }
    })
    .await;

    issuer.stop().await;
    let mut claims = issuer.claims();
    claims["sub"] = json!("carol");
    let (response, forwarded) = fixture
        .send(&client_with_token(&fixture, &second.sign(&claims)), &[])
        .await;
    assert_eq!(response.status, 200);
    assert_eq!(impersonated(forwarded.as_ref()).0, "oidc:carol");
}
