//! Helm's release records.
//!
//! `helm uninstall` marks the newest revision `uninstalling` before it deletes anything. Restored
//! like that, the release would have no deployed revision and could not be upgraded.

use std::collections::{BTreeMap, HashSet};
use std::io::{Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::prepare::{remove, set};
use super::report::Note;
use crate::direct_api::text;

/// A record has at most 1 MiB, and manifests compress about twentyfold.
const RELEASE_BYTES_MAX: u64 = 128 << 20;

/// A namespace and a name.
pub(super) type Release = (String, String);

/// The release of a record that has this status.
fn release(object: &Value, status: &str) -> Option<Release> {
    let is_record = matches!(text(object, "/kind"), "Secret" | "ConfigMap")
        && text(object, "/metadata/labels/owner") == "helm"
        && text(object, "/metadata/labels/status") == status;
    let owned = |pointer| text(object, pointer).to_owned();
    is_record.then(|| (owned("/metadata/namespace"), owned("/metadata/labels/name")))
}

pub(super) fn deployed(object: &Value) -> Option<Release> {
    release(object, "deployed")
}

/// Gives an `uninstalling` record its earlier status back.
pub(super) fn reinstate(object: &mut Value, deployed: &HashSet<Release>) -> Option<Note> {
    let release = release(object, "uninstalling")?;
    // An older revision stays deployed only if the upgrades after it failed.
    let status = match deployed.contains(&release) {
        true => "failed",
        false => "deployed",
    };
    let data = text(object, "/data/release");
    let rewritten = match text(object, "/kind") {
        "Secret" => (STANDARD.decode(data).ok())
            .and_then(|it| with_status(&it, status))
            .map(|it| STANDARD.encode(it)),
        _ => with_status(data.as_bytes(), status),
    };
    let Some(rewritten) = rewritten else {
        return Some(Note::UnknownRelease);
    };
    set(object, "/data", "release", rewritten);
    set(object, "/metadata/labels", "status", status);
    Some(Note::Release(status))
}

/// A record is JSON, compressed with gzip and encoded in base64. Only `info` is parsed.
fn with_status(record: &[u8], status: &str) -> Option<String> {
    let compressed = STANDARD.decode(record).ok()?;
    let mut text = Vec::new();
    let mut reader = GzDecoder::new(compressed.as_slice()).take(RELEASE_BYTES_MAX);
    reader.read_to_end(&mut text).ok()?;
    let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(&text).ok()?;
    let mut info = sluice_core::json::read(fields.get("info")?.get().as_bytes()).ok()?;
    set(&mut info, "", "status", status);
    set(
        &mut info,
        "",
        "description",
        "Restored from the recycle bin",
    );
    remove(&mut info, "", &["deleted"]);
    fields.insert("info".to_owned(), to_raw_value(&info).ok()?);
    let mut writer = GzEncoder::new(Vec::new(), Compression::best());
    writer.write_all(&serde_json::to_vec(&fields).ok()?).ok()?;
    Some(STANDARD.encode(writer.finish().ok()?))
}
