//! Reads batches from the admin API.

use std::fmt;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use sluice_core::json;
use sluice_kube::{Path, Resource, is_metrics_group};

use super::BinError;
use super::list::List;
use crate::audit_files::warn;
use crate::fleet::Fleet;

pub(super) const BIN: &str = "/admin/v1/bin";
pub(super) const PURGE: &str = "/admin/v1/bin/purge";

/// An apiserver accepts 3 MiB, which can be several times as much in JSON.
const LINE_BYTES_MAX: usize = 32 << 20;
/// All objects are held in memory as text. This is four times a bin's default size.
const TOTAL_BYTES_MAX: u64 = 4 << 30;
const SILENCE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("the response broke off; see the gateway's log")]
    Broken,
    #[error("no data for {SILENCE_MAX:?}")]
    Silent,
    #[error("an object exceeds {} MiB", LINE_BYTES_MAX >> 20)]
    LongLine,
    #[error("the batches exceed {} GiB; name fewer", TOTAL_BYTES_MAX >> 30)]
    TooLarge,
    // The parser's message could quote a Secret.
    #[error("the response has an invalid entry")]
    Invalid,
}

/// Names an object in any API version, as an owner reference does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub(super) struct Key {
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Key {
    pub(super) fn new(group: &str, kind: &str, namespace: &str, name: &str) -> Self {
        Key {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// The key of an object with this [`Key::group_kind`].
    pub(super) fn of_kind(group_kind: (&str, &str), namespace: &str, name: &str) -> Self {
        let (group, kind) = group_kind;
        Key::new(group, kind, namespace, name)
    }

    /// Whether `name` is its kind or its `resource`, in any case, with or without `.GROUP`.
    pub(super) fn has_kind(&self, name: &str, resource: &str) -> bool {
        let (kind, group) = name.split_once('.').unwrap_or((name, &self.group));
        group == self.group
            && (kind.eq_ignore_ascii_case(&self.kind) || kind.eq_ignore_ascii_case(resource))
    }

    pub(super) fn group_kind(&self) -> (&str, &str) {
        (&self.group, &self.kind)
    }
}

/// The form that `--only` takes.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind)?;
        for part in [&self.namespace, &self.name] {
            if !part.is_empty() {
                write!(f, "/{part}")?;
            }
        }
        Ok(())
    }
}

/// One deleted object.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) key: Key,
    pub(super) record: Record,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    pub(super) version: String,
    pub(super) resource: String,
    pub(super) user: String,
    pub(super) impersonator: Option<String>,
    pub(super) user_agent: String,
    pub(super) time: String,
    #[serde(rename = "clusterID")]
    pub(super) cluster_id: Option<String>,
    pub(super) not_saved: Option<String>,
    /// Whether the entry stands for objects that the gateway could not read or store.
    #[serde(skip)]
    pub(super) is_gap: bool,
    /// Stays text, because a tree takes ten times the memory.
    object: Option<Box<RawValue>>,
}

impl Entry {
    pub(super) fn parse(line: &[u8]) -> Result<Self, ReadError> {
        let mut entry = Entry {
            key: serde_json::from_slice(line).map_err(|_| ReadError::Invalid)?,
            record: serde_json::from_slice(line).map_err(|_| ReadError::Invalid)?,
        };
        // The entry stands for a resource, a group, or the rest of a namespace, CRD or owner.
        if entry.key.kind.is_empty() {
            // A volume that could not be retained is no loss if it still exists.
            entry.record.is_gap = entry.record.resource != "persistentvolumes";
            let name = format!("{}.{}", entry.record.resource, entry.key.group);
            name.trim_matches('.').clone_into(&mut entry.key.kind);
        }
        let is_valid = entry.record.not_saved.is_some() || entry.object().is_some();
        is_valid.then_some(entry).ok_or(ReadError::Invalid)
    }

    /// The object as it was saved. Its `metadata` is a map.
    pub(super) fn object(&self) -> Option<Value> {
        let object = json::read(self.record.object.as_ref()?.get().as_bytes()).ok()?;
        object.get("metadata")?.is_object().then_some(object)
    }

    /// Whether this notes that `other`, or what went with it, was not saved completely.
    pub(super) fn is_gap_of(&self, other: &Entry) -> bool {
        self.record.is_gap
            && (&self.key.group, &self.record.resource, &self.key.namespace)
                == (
                    &other.key.group,
                    &other.record.resource,
                    &other.key.namespace,
                )
            && ["*", &other.key.name].contains(&self.key.name.as_str())
    }

    pub(super) fn time(&self) -> Option<Timestamp> {
        self.record.time.parse().ok()
    }

    pub(super) fn collection(&self) -> Path {
        Resource::new(&self.key.group, &self.record.version, &self.record.resource)
            .collection(&self.key.namespace)
    }

    pub(super) fn path(&self) -> Path {
        self.collection().join(&self.key.name)
    }
}

pub(super) fn parse_id(text: &str) -> Result<String, &'static str> {
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || it == b'-' || it == b'_';
    let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(is_allowed);
    let id = is_valid.then(|| text.to_owned());
    id.ok_or("expected an id from `sluice bin list`")
}

/// The entries of all batches. Nothing is returned unless each batch arrives whole.
pub(super) async fn read(fleet: &Fleet, ids: &[String]) -> Result<Vec<Entry>, BinError> {
    let mut lines = Lines::default();
    for id in ids {
        let body = fleet.stream(&format!("{BIN}/{id}")).await?;
        let read = lines.read(body).await;
        read.map_err(|cause| BinError::Batch {
            id: id.clone(),
            cause,
        })?;
    }
    // Earlier releases recorded a metrics API that was down, although it stores nothing.
    lines.entries.retain(|it| !is_metrics_group(&it.key.group));
    Ok(lines.entries)
}

/// How many entries the batches have now.
pub(super) async fn size(fleet: &Fleet, ids: &[String]) -> Result<u64, BinError> {
    let list = List::of_ids(fleet, ids).await?;
    list.missing.iter().for_each(|replica| warn(replica));
    let batches = list.items.iter();
    Ok(batches.map(|batch| batch.objects + batch.not_saved).sum())
}

#[derive(Default)]
pub(super) struct Lines {
    pub(super) entries: Vec<Entry>,
    pending: Vec<u8>,
    bytes: u64,
}

impl Lines {
    async fn read(&mut self, mut body: Incoming) -> Result<(), ReadError> {
        loop {
            let frame = tokio::time::timeout(SILENCE_MAX, body.frame()).await;
            match frame.map_err(|_| ReadError::Silent)? {
                Some(Ok(frame)) => self.push(&frame.into_data().unwrap_or_default())?,
                None if self.pending.is_empty() => return Ok(()),
                Some(Err(_)) | None => return Err(ReadError::Broken),
            }
        }
    }

    pub(super) fn push(&mut self, data: &[u8]) -> Result<(), ReadError> {
        self.bytes += data.len() as u64;
        if self.bytes > TOTAL_BYTES_MAX {
            return Err(ReadError::TooLarge);
        }
        for piece in data.split_inclusive(|it| *it == b'\n') {
            if self.pending.len() + piece.len() > LINE_BYTES_MAX {
                return Err(ReadError::LongLine);
            }
            self.pending.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                self.entries.push(Entry::parse(&self.pending)?);
                self.pending.clear();
            }
        }
        Ok(())
    }
}
