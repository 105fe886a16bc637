//! Tests authentication by front proxy headers.

use sluice_core::identity::RequestHeaders;

use super::*;

fn with_proxies(proxies: &Ca, clients: &Ca, allowed: &[&str]) -> Authenticator {
    let name = |text: &'static str| http::HeaderName::from_static(text);
    let headers = RequestHeaders::new(
        vec![name("x-remote-user"), name("x-sso-user")],
        vec![name("x-sso-uid")],
        vec![name("x-sso-group")],
        vec!["x-sso-extra-".to_owned()],
    );
    Authenticator::new(AuthenticatorOptions {
        front_proxies: Some(FrontProxies {
            authority: proxies.loaded(),
            allowed_names: allowed.iter().map(|&name| name.to_owned()).collect(),
            headers: Arc::new(headers),
        }),
        authority: Some(clients.authority()),
        anonymous: true,
        ..AuthenticatorOptions::default()
    })
}

const IDENTITY_HEADERS: [(&str, &str); 7] = [
    ("x-remote-user", ""),
    ("x-sso-user", "jane"),
    ("x-sso-uid", "7"),
    ("x-sso-group", "dev"),
    ("x-sso-group", "ops,eu"),
    ("x-sso-group", ""),
    ("x-sso-extra-example.org%2Fteam", "red"),
];

#[tokio::test]
async fn allowed_proxy_sets_the_user_through_headers() {
    let proxies = Ca::new();
    let clients = Ca::new();
    let authn = with_proxies(&proxies, &clients, &["front"]);
    let proxy = connection(vec![proxies.leaf("front", "")]);
    let sent = headers(&IDENTITY_HEADERS);
    let user = authn.authenticate(&proxy, &sent, IN_2026).await.unwrap();
    let user = user.user;
    assert_eq!((user.name.as_str(), user.uid.as_str()), ("jane", "7"));
    assert_eq!(user.groups, ["dev", "ops,eu", "system:authenticated"]);
    let extra = [("example.org/team".to_owned(), vec!["red".to_owned()])];
    assert_eq!(user.extra, extra);
    // The next request on the same connection can name another user.
    let sent = headers(&[("x-sso-user", "bob")]);
    let user = authn.authenticate(&proxy, &sent, IN_2026).await.unwrap();
    assert_eq!(user.user.name, "bob");
    let anonymous = headers(&[
        ("x-sso-user", "system:anonymous"),
        ("x-sso-group", "system:unauthenticated"),
    ]);
    let user = authn
        .authenticate(&proxy, &anonymous, IN_2026)
        .await
        .unwrap();
    assert_eq!(user.user.groups, ["system:unauthenticated"]);
    // A name that is not UTF-8 is rejected.
    let mut not_text = headers(&[]);
    let bytes = http::HeaderValue::from_bytes(b"j\xffne").unwrap();
    not_text.insert("x-sso-user", bytes);
    let refusal = authn.authenticate(&proxy, &not_text, IN_2026).await;
    assert_eq!(refusal.unwrap_err().code, 401);
}

#[tokio::test]
async fn identity_headers_of_other_clients_are_ignored() {
    let proxies = Ca::new();
    let clients = Ca::new();
    let sent = headers(&IDENTITY_HEADERS);
    let authn = with_proxies(&proxies, &clients, &["front"]);
    let name = async |chain, authn: &Authenticator| {
        let result = authn.authenticate(&connection(chain), &sent, IN_2026).await;
        result.map_or_else(|refusal| refusal.code.to_string(), |v| v.user.name.clone())
    };
    // No certificate, a client's certificate, and a proxy certificate whose name is not allowed.
    assert_eq!(name(vec![], &authn).await, "system:anonymous");
    assert_eq!(name(vec![clients.leaf("front", "")], &authn).await, "front");
    let other = name(vec![proxies.leaf("other", "")], &authn).await;
    assert_eq!(other, "401 Unauthorized");
    // An empty list allows every certificate of that CA, as in kube-apiserver.
    let open = with_proxies(&proxies, &clients, &[]);
    assert_eq!(name(vec![proxies.leaf("other", "")], &open).await, "jane");
}

#[tokio::test]
async fn proxy_without_a_user_header_authenticates_as_itself() {
    let ca = Ca::new();
    let authn = with_proxies(&ca, &ca, &["front"]);
    let proxy = connection(vec![ca.leaf("front", "")]);
    for sent in [headers(&[]), headers(&[("x-sso-group", "system:masters")])] {
        let user = authn.authenticate(&proxy, &sent, IN_2026).await.unwrap();
        assert_eq!(user.user.name, "front");
        assert_eq!(user.user.groups, ["system:authenticated"]);
    }
}
