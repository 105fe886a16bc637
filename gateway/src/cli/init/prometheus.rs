//! `init --prometheus`: gives a service account the read-only role of the admin API.
//!
//! It edits `sluice.yaml` last, so a new and a renewed site share one path.

use std::path::PathBuf;

use serde_json::{Value, json};
use sluice_core::text_file;
use sluice_objects::names::is_path_segment;

use super::InitArgs;
use super::site::File;

const CONFIG: &str = "sluice.yaml";

#[derive(Debug, thiserror::Error)]
pub(super) enum PrometheusError {
    #[error("expected the namespace and name of a service account, such as monitoring:prometheus")]
    InvalidAccount,
    #[error(
        "--prometheus cannot edit {}; add {} to admin.readOnlyUsers and set admin.tokenReview there, and leave the option out",
        .0.display(),
        .1
    )]
    NotEditable(PathBuf, String),
}

/// Returns the account's user name.
pub(super) fn parse(text: &str) -> Result<String, PrometheusError> {
    let is_name = |part: &str| {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
        is_path_segment(part) && part.bytes().all(is_allowed)
    };
    match text.split_once(':') {
        Some((namespace, name)) if is_name(namespace) && is_name(name) => {
            Ok(format!("system:serviceaccount:{text}"))
        }
        _ => Err(PrometheusError::InvalidAccount),
    }
}

/// Edits `files`, or else the site's existing file. `cluster` is `None` unless there is just one.
pub(super) fn add(
    args: &InitArgs,
    cluster: Option<&str>,
    files: &mut Vec<File>,
) -> Result<(), PrometheusError> {
    let Some(user) = &args.prometheus else {
        return Ok(());
    };
    let path = args.out.join(CONFIG);
    let old = match files.iter().find(|file| file.name == CONFIG) {
        Some(file) => String::from_utf8(file.bytes.clone()).ok(),
        None => text_file::read(&path).ok(),
    };
    let new = old.as_ref().and_then(|old| with_reader(old, user, cluster));
    let new = new.ok_or_else(|| PrometheusError::NotEditable(path, user.clone()))?;
    if old.as_ref() != Some(&new) {
        files.retain(|file| file.name != CONFIG);
        files.push(File::public(CONFIG, new));
    }
    Ok(())
}

/// It edits lines, so that comments stay, and parses the result to see that nothing else changed.
fn with_reader(text: &str, user: &str, cluster: Option<&str>) -> Option<String> {
    let mut expected: Value = serde_saphyr::from_str(text).ok()?;
    let admin = expected.get_mut("admin")?.as_object_mut()?;
    let mut edited = text.to_owned();
    let mut added = String::new();
    if let Some(users) = admin.get_mut("readOnlyUsers") {
        let users = users.as_array_mut()?;
        if !users.contains(&json!(user)) {
            users.insert(0, json!(user));
            let list = format!("readOnlyUsers: [{}, ", json!(user));
            edited = edited.replacen("readOnlyUsers: [", &list, 1);
        }
    } else {
        admin.insert("readOnlyUsers".to_owned(), json!([user]));
        added += &format!("  readOnlyUsers: [{}]\n", json!(user));
    }
    if !admin.contains_key("tokenReview") {
        admin.insert("tokenReview".to_owned(), json!({"cluster": cluster?}));
        added += &format!("  tokenReview: {{cluster: {}}}\n", json!(cluster?));
    }
    let edited = edited.replacen("\nadmin:\n", &format!("\nadmin:\n{added}"), 1);
    (serde_saphyr::from_str::<Value>(&edited).ok()? == expected).then_some(edited)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_added_once_and_comments_stay() {
        let old = "# mine\nadmin:\n  address: ':9443'    # too\n";
        let first = with_reader(old, "a", Some("prod")).unwrap();
        let added = "admin:\n  readOnlyUsers: [\"a\"]\n  tokenReview: {cluster: \"prod\"}\n";
        assert_eq!(first, old.replace("admin:\n", added));
        assert_eq!(with_reader(&first, "a", None).unwrap(), first);
        let second = with_reader(&first, "b", None).unwrap();
        assert_eq!(second, first.replace("[\"a\"]", "[\"b\", \"a\"]"));
        assert_eq!(with_reader(old, "a", None), None);
        assert_eq!(with_reader("admin: {address: ':1'}", "a", Some("b")), None);
    }

    #[test]
    fn only_a_namespace_and_a_name_are_an_account() {
        assert_eq!(parse("a:b-c").unwrap(), "system:serviceaccount:a:b-c");
        for text in ["a", "a:", ":b", "a/b", "a:*", "system:serviceaccount:a:b"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
