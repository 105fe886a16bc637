//! Tests the mapping of claims to users.

use super::*;

async fn user(tokens: Tokens, claims: &Value) -> Result<UserInfo, LocalResult> {
    let signer = Signer::new("ES256", "k");
    let keys = KeyRing::fixed(KeySet::read(signer.json_set().as_bytes()).unwrap());
    let tokens = LocalTokens::new(vec![Issuer {
        names: vec![ISSUER.to_owned()],
        audiences: vec![ISSUER.to_owned()],
        keys,
        tokens,
    }]);
    match verify(&tokens, &signer.sign(claims), UNIX_NOW).await {
        LocalResult::Accepted { user, .. } => Ok((*user).clone()),
        other => Err(other),
    }
}

#[tokio::test]
async fn service_account_claims_map_to_the_same_user_as_in_kube_apiserver() {
    let kind = || Tokens::ServiceAccounts { confirm: true };
    let mut bound = service_account_claims();
    bound["kubernetes.io"]["pod"] = json!({"name": "p", "uid": "pu"});
    bound["kubernetes.io"]["node"] = json!({"name": "n", "uid": "nu"});
    let mapped = user(kind(), &bound).await.unwrap();
    assert_eq!((mapped.name.as_str(), mapped.uid.as_str()), (SA, "u"));
    let groups = [
        "system:serviceaccounts",
        "system:serviceaccounts:ns",
        "system:authenticated",
    ];
    assert_eq!(mapped.groups, groups);
    let extra: Vec<String> = mapped
        .extra
        .iter()
        .map(|(key, values)| format!("{key}={}", values.join(",")))
        .collect();
    let expected = [
        "authentication.kubernetes.io/credential-id=JTI=j",
        "authentication.kubernetes.io/node-name=n",
        "authentication.kubernetes.io/node-uid=nu",
        "authentication.kubernetes.io/pod-name=p",
        "authentication.kubernetes.io/pod-uid=pu",
    ];
    assert_eq!(extra, expected);
    // A pod without a UID and a node without a name add no extras.
    bound["kubernetes.io"]["pod"] = json!({"name": "p"});
    bound["kubernetes.io"]["node"] = json!({"uid": "nu"});
    assert_eq!(user(kind(), &bound).await.unwrap().extra.len(), 1);
    for private in [
        Value::Null,
        json!({"namespace": "ns"}),
        json!({"serviceaccount": {"name": "sa"}}),
        json!({"namespace": "", "serviceaccount": {"name": "sa"}}),
        json!({"namespace": "ns", "serviceaccount": {"name": ""}}),
        json!({"namespace": ["ns"], "serviceaccount": {"name": "sa"}}),
    ] {
        let claims = with(service_account_claims(), "kubernetes.io", private.clone());
        assert!(user(kind(), &claims).await.is_err(), "{private}");
    }
}

fn oidc(username: &str, prefix: &str, groups: Option<&str>, groups_prefix: &str) -> Tokens {
    Tokens::Oidc(ClaimMapping {
        username_claim: username.to_owned(),
        username_prefix: prefix.to_owned(),
        groups_claim: groups.map(str::to_owned),
        groups_prefix: groups_prefix.to_owned(),
        required: vec![("hd".to_owned(), "example.com".to_owned())],
    })
}

fn oidc_claims() -> Value {
    json!({
        "iss": ISSUER, "aud": ISSUER, "exp": 1_790_003_600, "hd": "example.com",
        "sub": "7", "email": "jane@example.com", "groups": ["dev", "ops,eu"],
    })
}

#[tokio::test]
async fn oidc_user_is_built_from_claims_and_prefixes() {
    let mapped = user(
        oidc("email", "oidc:", Some("groups"), "oidc:"),
        &oidc_claims(),
    )
    .await;
    let mapped = mapped.unwrap();
    assert_eq!(mapped.name, "oidc:jane@example.com");
    assert_eq!(
        mapped.groups,
        ["oidc:dev", "oidc:ops,eu", "system:authenticated"]
    );
    assert_eq!((mapped.uid.as_str(), mapped.extra.len()), ("", 0));
    let claims = with(
        with(oidc_claims(), "groups", json!("dev")),
        "jti",
        json!("j"),
    );
    let mapped = user(oidc("sub", "", Some("groups"), ""), &claims)
        .await
        .unwrap();
    assert_eq!(mapped.name, "7");
    assert_eq!(mapped.groups, ["dev", "system:authenticated"]);
    assert_eq!(mapped.extra[0].1, ["JTI=j"]);
    let mapped = user(oidc("sub", "", None, ""), &oidc_claims())
        .await
        .unwrap();
    assert_eq!(mapped.groups, ["system:authenticated"]);
}

#[tokio::test]
async fn invalid_oidc_claims_are_rejected() {
    let mapping = || oidc("email", "", Some("groups"), "");
    let rows = [
        ("email", Value::Null),
        ("email", json!("")),
        ("email", json!(["jane@example.com"])),
        ("email", json!("system:admin")),
        ("email_verified", json!(false)),
        ("email_verified", json!("true")),
        ("hd", json!("elsewhere.com")),
        ("hd", Value::Null),
        ("groups", json!(7)),
        ("groups", json!(["dev", 7])),
        // OIDC tokens get no leeway.
        ("exp", json!(1_790_000_000)),
    ];
    for (claim, value) in rows {
        let claims = with(oidc_claims(), claim, value.clone());
        assert!(user(mapping(), &claims).await.is_err(), "{claim} {value}");
    }
    for (claim, value) in [("email_verified", json!(true)), ("groups", Value::Null)] {
        let claims = with(oidc_claims(), claim, value.clone());
        assert!(user(mapping(), &claims).await.is_ok(), "{claim} {value}");
    }
}

#[tokio::test]
async fn oidc_issuer_cannot_grant_system_names_or_groups() {
    let privileged = with(
        oidc_claims(),
        "groups",
        json!(["system:masters", "dev", ""]),
    );
    let mapped = user(oidc("sub", "", Some("groups"), ""), &privileged)
        .await
        .unwrap();
    assert_eq!(mapped.groups, ["dev", "system:authenticated"]);
    // A reserved name is also rejected if the prefix is part of it.
    let suffix = with(oidc_claims(), "sub", json!("admin"));
    assert!(
        user(oidc("sub", "system:", None, ""), &suffix)
            .await
            .is_err()
    );
}
