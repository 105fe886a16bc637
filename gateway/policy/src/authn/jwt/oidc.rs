//! Maps the claims of an OpenID Connect token to a user. It supports the simple form of
//! kube-apiserver's `AuthenticationConfiguration`: a claim and a prefix, for the name and for the
//! groups.
//!
//! Unlike kube-apiserver, it rejects names and drops groups that start with `system:`. Otherwise
//! anyone who controls the groups claim could grant `system:masters`.

use serde_json::Value;
use sluice_core::identity::{AUTHENTICATED, UserInfo};

use super::claims::{Claims, ClaimsError, text};

/// Maps claims to a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimMapping {
    /// The claim that holds the name.
    pub username_claim: String,
    /// The prefix for the name.
    pub username_prefix: String,
    /// The claim that holds the groups, as a string or a list of strings.
    pub groups_claim: Option<String>,
    /// The prefix for each group.
    pub groups_prefix: String,
    /// Required claims, with the value that each must have.
    pub required: Vec<(String, String)>,
}

/// The prefix of the users and groups that Kubernetes reserves.
const RESERVED: &str = "system:";

pub(super) fn user(claims: &Claims, mapping: &ClaimMapping) -> Result<UserInfo, ClaimsError> {
    for (claim, value) in &mapping.required {
        if claims.get(claim).and_then(Value::as_str) != Some(value) {
            return Err(ClaimsError::MissingRequiredClaim);
        }
    }
    let name = text(claims, &mapping.username_claim).ok_or(ClaimsError::NoUsername)?;
    // As in kube-apiserver, `email_verified` must be true if it is present.
    if mapping.username_claim == "email"
        && let Some(verified) = claims.get("email_verified")
        && *verified != Value::Bool(true)
    {
        return Err(ClaimsError::UnverifiedEmail);
    }
    let name = format!("{}{name}", mapping.username_prefix);
    // Check after adding the prefix, because the two parts could form a reserved name together.
    if name.starts_with(RESERVED) {
        return Err(ClaimsError::ReservedName);
    }
    let mut groups = groups(claims, mapping)?;
    groups.push(AUTHENTICATED.to_owned());
    let extra = text(claims, "jti").map(|id| {
        let key = "authentication.kubernetes.io/credential-id".to_owned();
        (key, vec![format!("JTI={id}")])
    });
    Ok(UserInfo {
        name,
        uid: String::new(),
        groups,
        extra: extra.into_iter().collect(),
    })
}

fn groups(claims: &Claims, mapping: &ClaimMapping) -> Result<Vec<String>, ClaimsError> {
    let found = mapping.groups_claim.as_ref().and_then(|c| claims.get(c));
    let listed = match found {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Array(several)) => several.iter().collect(),
        Some(one) => vec![one],
    };
    let mut groups = Vec::with_capacity(listed.len() + 1);
    for group in listed {
        let group = group.as_str().ok_or(ClaimsError::InvalidGroups)?;
        let group = format!("{}{group}", mapping.groups_prefix);
        if !group.is_empty() && !group.starts_with(RESERVED) {
            groups.push(group);
        }
    }
    Ok(groups)
}
