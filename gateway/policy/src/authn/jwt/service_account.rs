//! Maps the claims of a service account token to the same user as kube-apiserver does.
//!
//! It does not check that the objects that the token is bound to still exist; see [`super`].

use serde_json::Value;
use sluice_core::identity::{AUTHENTICATED, UserInfo};

use super::claims::{Claims, ClaimsError, text};

/// The claim that holds the objects a token is bound to.
const KUBERNETES_CLAIM: &str = "kubernetes.io";

pub(super) fn user(claims: &Claims) -> Result<UserInfo, ClaimsError> {
    let kubernetes = claims.get(KUBERNETES_CLAIM).and_then(Value::as_object);
    let kubernetes = kubernetes.ok_or(ClaimsError::NoServiceAccount)?;
    let field_of = |object: &str, field: &str| {
        let object = kubernetes.get(object).and_then(Value::as_object);
        object.and_then(|object| text(object, field))
    };
    let namespace = text(kubernetes, "namespace").ok_or(ClaimsError::NoServiceAccount)?;
    let name = field_of("serviceaccount", "name").ok_or(ClaimsError::NoServiceAccount)?;
    let mut extra = Vec::new();
    let mut add = |key: &str, value: String| {
        extra.push((format!("authentication.kubernetes.io/{key}"), vec![value]));
    };
    if let Some(id) = text(claims, "jti") {
        add("credential-id", format!("JTI={id}"));
    }
    if let Some(node) = field_of("node", "name") {
        add("node-name", node.to_owned());
        if let Some(uid) = field_of("node", "uid") {
            add("node-uid", uid.to_owned());
        }
    }
    if let (Some(pod), Some(uid)) = (field_of("pod", "name"), field_of("pod", "uid")) {
        add("pod-name", pod.to_owned());
        add("pod-uid", uid.to_owned());
    }
    Ok(UserInfo {
        name: format!("system:serviceaccount:{namespace}:{name}"),
        uid: field_of("serviceaccount", "uid")
            .unwrap_or_default()
            .to_owned(),
        groups: vec![
            "system:serviceaccounts".to_owned(),
            format!("system:serviceaccounts:{namespace}"),
            AUTHENTICATED.to_owned(),
        ],
        extra,
    })
}
