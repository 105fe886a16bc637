//! Why a line or a file is skipped, and what the user can do about it.

use crate::profile::cut;

#[derive(Debug, thiserror::Error)]
pub(super) enum Skip {
    #[error("not an audit event; expected audit.k8s.io JSON, as with --audit-log-format=json")]
    NoEvent,
    #[error("the JSON is cut off")]
    CutOff,
    #[error("invalid JSON: {0}")]
    Json(String),
    #[error("one event or row is larger than 64 MiB")]
    TooLarge,
    #[error("the event has no timestamp")]
    NoTimestamp,
    #[error("{0:?} is not an RFC 3339 timestamp, such as 2026-03-02T10:00:00Z")]
    Timestamp(String),
    #[error("the row has no {0}; export that column too, with times in UTC")]
    NoColumn(&'static str),
    #[error("column {0}: {1}")]
    Cell(&'static str, Box<Skip>),
    #[error("requestURI: {0}")]
    Uri(String),
    #[error("not a Kubernetes entry; export only `resource.type=\"k8s_cluster\"`")]
    OtherService,
    #[error("{name} is not supported; convert it with `{command}`")]
    Unsupported {
        name: &'static str,
        command: &'static str,
    },
    #[error("archives are nested too deeply; unpack it first")]
    TooDeep,
}

impl Skip {
    pub(super) fn json(error: &serde_json::Error) -> Self {
        if error.is_eof() {
            return Skip::CutOff;
        }
        // The position is relative to the document, and would read as a line of the file.
        let error = error.to_string();
        let what = error.rsplit_once(" at line ").map_or(&*error, |it| it.0);
        Skip::Json(cut(what).to_owned())
    }
}
