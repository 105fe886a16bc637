//! Helm's release records.
//!
//! `helm uninstall` marks the newest revision `uninstalling` before it deletes anything. Restored
//! like that, the release would have no deployed revision and could not be upgraded. With
//! `--keep-history` the record is never deleted, so it is not in the bin and stays `uninstalled`.
//! Nor is it if a deletion is denied, and then it stays `uninstalling`.

use std::collections::{BTreeMap, HashSet};
use std::io::{Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use sluice_core::net::dns_names::is_subdomain;
use sluice_kube::fields::{is_terminating, items, text};
use sluice_kube::{METADATA_LIST, Request, Resource};

use super::plan::Plan;
use super::prepare::{remove, set};
use super::report::{Note, Report};
use super::session::Session;

/// A record has at most 1 MiB, and manifests compress about twentyfold.
const RELEASE_BYTES_MAX: u64 = 128 << 20;

/// Names a Helm release.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Release {
    namespace: String,
    name: String,
}

/// The release of a record that has this status.
fn release(object: &Value, status: &str) -> Option<Release> {
    let is_record = matches!(text(object, "/kind"), "Secret" | "ConfigMap")
        && text(object, "/metadata/labels/owner") == "helm"
        && text(object, "/metadata/labels/status") == status;
    let owned = |pointer| text(object, pointer).to_owned();
    is_record.then(|| Release {
        namespace: owned("/metadata/namespace"),
        name: owned("/metadata/labels/name"),
    })
}

pub(super) fn deployed(object: &Value) -> Option<Release> {
    release(object, "deployed")
}

/// The release that installed an object. Its name and namespace are safe to put into a command.
pub(super) fn installer(object: &Value) -> Option<Release> {
    let annotation = |name| {
        let value = text(
            object,
            &format!("/metadata/annotations/meta.helm.sh~1release-{name}"),
        );
        is_subdomain(value).then(|| value.to_owned())
    };
    Some(Release {
        namespace: annotation("namespace")?,
        name: annotation("name")?,
    })
}

/// Adds a note to one object of each release that Helm takes as uninstalled, or as uninstalling.
pub(super) async fn note_uninstalled(session: &Session<'_>, plan: &Plan, report: &mut Report) {
    for (release, key) in &plan.installed {
        let Some(item) = report.items.get_mut(key) else {
            continue;
        };
        if let Some((revision, status)) = Box::pin(uninstalled_revision(session, release)).await {
            let Release { namespace, name } = release.clone();
            let note = Note::Uninstalled {
                namespace,
                name,
                revision,
                status,
            };
            if !item.notes.contains(&note) {
                item.notes.push(note);
            }
        }
    }
}

/// The newest revision of a release in the cluster and its status, if an uninstallation set that.
async fn uninstalled_revision(
    session: &Session<'_>,
    Release { namespace, name }: &Release,
) -> Option<(u64, String)> {
    let mut records = Vec::new();
    for storage in ["secrets", "configmaps"] {
        let list = Request::get(Resource::new("", "v1", storage).collection(namespace));
        let list = list.param("labelSelector", format!("owner=helm,name={name}"));
        let list = session.try_once(list.accept(METADATA_LIST)).await;
        let list = list.unwrap_or_default();
        for record in items(&list, "/items")
            .iter()
            .filter(|it| !is_terminating(it))
        {
            let revision = text(record, "/metadata/labels/version").parse::<u64>().ok();
            let status = text(record, "/metadata/labels/status").to_owned();
            records.extend(revision.map(|revision| (revision, status)));
        }
    }
    let newest = records.into_iter().max();
    newest.filter(|(_, status)| matches!(status.as_str(), "uninstalled" | "uninstalling"))
}

/// Gives an `uninstalling` record its earlier status back.
pub(super) fn reinstate(object: &mut Value, deployed: &HashSet<Release>) -> Option<Note> {
    let release = release(object, "uninstalling")?;
    // An older revision stays deployed only if the upgrades after it failed.
    let status = if deployed.contains(&release) {
        "failed"
    } else {
        "deployed"
    };
    let data = text(object, "/data/release");
    let rewritten = match text(object, "/kind") {
        "Secret" => STANDARD
            .decode(data)
            .ok()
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
