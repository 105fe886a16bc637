//! Request bodies for the embedded API server. Every response is JSON and no 5xx, a dry run writes
//! nothing, and submitting a returned object again yields the same object.
//!
//! An input is the line `METHOD resource media-type`, followed by the body.

use http::{Method, StatusCode};
use serde_json::Value;

use crate::harness::{FuzzTarget, Verdict};
use crate::mutate::InputFormat;

pub(crate) use self::server::Server;

mod server;

const FORMAT: InputFormat = InputFormat {
    separators: b"{}[]:,\" \n",
    words: &[
        "POST",
        "PUT",
        "PATCH",
        "configmaps",
        "secrets",
        "pods",
        "services",
        "namespaces",
        "deployments",
        "roles",
        "customresourcedefinitions",
        "subjectaccessreviews",
        "application/json",
        "application/yaml",
        "application/merge-patch+json",
        "application/json-patch+json",
        "application/strategic-merge-patch+json",
        "\"metadata\"",
        "\"name\"",
        "\"labels\"",
        "\"finalizers\"",
        "\"ownerReferences\"",
        "\"spec\"",
        "\"status\"",
        "\"data\"",
        "\"a\"",
        "null",
        "true",
        "-1",
        "1e400",
        "[]",
        "{}",
        "\"$patch\"",
        "\"delete\"",
        "\"replace\"",
        "\"op\"",
        "\"add\"",
        "\"test\"",
        "\"path\"",
        "\"/data/a\"",
        "\"/-\"",
        "\"value\"",
        "\"containers\"",
        "\"\\ud800\"",
        "&a",
        "*a",
        "- ",
    ],
    max_bytes: 4000,
};

pub(crate) fn target() -> FuzzTarget {
    let server = Server::start();
    FuzzTarget {
        name: "bodies",
        format: FORMAT,
        seeds: Vec::new(),
        check: Box::new(move |input| check(&server, input)),
    }
}

fn check(server: &Server, input: &[u8]) -> Result<Verdict, String> {
    let end = input
        .iter()
        .position(|byte| *byte == b'\n')
        .unwrap_or(input.len());
    let first_line = String::from_utf8_lossy(&input[..end]).into_owned();
    let body = input.get(end + 1..).unwrap_or_default();
    let mut words = first_line.split(' ');
    let method = words.next().unwrap_or_default();
    let resource = words.next().unwrap_or_default();
    let media = words.next().unwrap_or_default();
    let Some(uri) = uri(method, resource) else {
        return Ok(Verdict::Rejected);
    };
    let method = Method::from_bytes(method.as_bytes()).unwrap();
    let Some(response) = server.dry_run(&method, &uri, media, body)? else {
        return Ok(Verdict::Rejected);
    };
    if response.code != StatusCode::CREATED || resource.ends_with("reviews") {
        return Ok(verdict(response.code));
    }
    // The server has applied its defaults, so a second pass must change nothing. Only the UID and
    // the timestamps may differ.
    let mut first = response.json;
    let text = first.to_string();
    let again = server.dry_run(&method, &uri, "application/json", text.as_bytes())?;
    let mut second = again.ok_or("the returned object cannot be sent")?.json;
    for object in [&mut first, &mut second] {
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.retain(|field, _| field != "uid" && field != "creationTimestamp");
        }
        // The clock may have reached the next second between the two requests.
        let conditions = object
            .pointer_mut("/status/conditions")
            .and_then(Value::as_array_mut);
        for condition in conditions
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
        {
            condition.remove("lastTransitionTime");
        }
    }
    if first == second {
        Ok(Verdict::Accepted)
    } else {
        Err(format!("{first}\nsubmitted again becomes {second}"))
    }
}

pub(crate) fn verdict(code: StatusCode) -> Verdict {
    if code.is_success() {
        Verdict::Accepted
    } else {
        Verdict::Rejected
    }
}

/// The dry-run URI of a collection for POST, or of an existing object for PUT and PATCH.
fn uri(method: &str, resource: &str) -> Option<String> {
    let prefix = match resource {
        "configmaps" | "secrets" | "pods" | "services" => "/api/v1/namespaces/default",
        "namespaces" => "/api/v1",
        "deployments" => "/apis/apps/v1/namespaces/default",
        "roles" => "/apis/rbac.authorization.k8s.io/v1/namespaces/default",
        "customresourcedefinitions" => "/apis/apiextensions.k8s.io/v1",
        "subjectaccessreviews" => "/apis/authorization.k8s.io/v1",
        _ => return None,
    };
    let name = match (method, resource) {
        ("POST", _) => "",
        ("PUT" | "PATCH", "namespaces") => "/default",
        ("PUT" | "PATCH", _) => "/a",
        _ => return None,
    };
    Some(format!("{prefix}/{resource}{name}?dryRun=All"))
}

/// Checks that a success carries an object, and that a failure is a 4xx with a matching `Status`.
fn check_response(code: StatusCode, json: &Value) -> Result<(), String> {
    if code.is_server_error() {
        return Err(format!("{code}: {json}"));
    }
    let is_status = json["kind"] == "Status";
    if code.is_success() {
        let kind = json["kind"].as_str().unwrap_or_default();
        if kind.is_empty() || is_status {
            return Err(format!("{code} with {json}"));
        }
    } else if !is_status || json["code"] != code.as_u16() || json["status"] != "Failure" {
        return Err(format!("{code} with {json}"));
    }
    Ok(())
}
