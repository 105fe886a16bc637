//! What the admin API shows: the batches, and the objects, names and volumes of one. It also purges
//! batches.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::value::RawValue;
use sluice_core::client_names::covers;
use tokio::sync::mpsc;

use crate::disk::format::{Entry, Header, Lines, Origin, append};
use crate::disk::search::{Pattern, fingerprints};
use crate::disk::{Batch, Catalog, Id, Name, Part};
use crate::error::SaveError;
use crate::recent::Key;
use crate::volumes::{BatchVolume, of_batch};
use crate::{Bin, Bins};

/// Requests make scans take at most a tenth of one core.
const SCAN_REST: u32 = 10;

/// The first scan of a full bin on a slow disk can take this long.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Lines are sent in chunks of this size, of which one waits for the client.
const CHUNK_BYTES: usize = 64 << 10;

/// A batch, as the list shows it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Item {
    id: String,
    cluster: String,
    user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    impersonator: Option<String>,
    user_agent: String,
    source: String,
    time: String,
    objects: u64,
    kinds: BTreeMap<String, u64>,
    not_saved: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    names: Vec<String>,
}

impl Item {
    /// For a caller who may not learn the names of objects.
    pub fn hide_names(&mut self) {
        self.names.clear();
    }
}

/// Selects batches. An empty text matches everything.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// It is one of these batches, unless there are none.
    pub ids: BTreeSet<String>,
    /// Of one of its objects: the kind or the resource, in any case.
    pub kind: String,
    /// Of the same object. A namespace counts as being in itself.
    pub namespace: String,
    /// Of the same object.
    pub name: String,
    /// Its user, or who impersonated that user.
    pub user: String,
    /// It has a deletion at or after this time.
    pub since: Option<Timestamp>,
    /// It has a deletion at or before this time.
    pub until: Option<Timestamp>,
}

impl Filter {
    /// Looks the batches up by their IDs or their time, so that a restore need not scan them all.
    fn select<'a>(&self, catalog: &'a Catalog) -> Vec<(Id, &'a Batch)> {
        let is_admitted = |(_, batch): &(Id, &Batch)| self.admits(batch);
        if !self.ids.is_empty() {
            let named = self.ids.iter().filter_map(|id| catalog.batch(id));
            return named.filter(is_admitted).collect();
        }
        let micros = |second: i64| u64::try_from(second).unwrap_or(0) * 1_000_000;
        let since = self.since.map_or(0, |time| micros(time.as_second()));
        let until = self
            .until
            .map_or(u64::MAX, |time| micros(time.as_second() + 1));
        catalog
            .batches_around(since, until)
            .filter(is_admitted)
            .collect()
    }

    fn admits(&self, batch: &Batch) -> bool {
        let origin = &batch.header.origin;
        let first = batch.header.unix_micros;
        // The list shows whole seconds, and a time that is copied from it must match.
        let is_named = |user: &str| covers(&self.user, user);
        (self.user.is_empty() || is_named(&origin.user) || is_named(origin.caller()))
            && self
                .since
                .is_none_or(|it| second(batch.last_micros) >= it.as_second())
            && self.until.is_none_or(|it| second(first) <= it.as_second())
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    group: &'a str,
    version: &'a str,
    resource: &'a str,
    kind: &'a str,
    namespace: &'a str,
    name: &'a str,
    #[serde(flatten)]
    origin: &'a Origin,
    time: &'a str,
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    cluster_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_saved: Option<&'a str>,
}

/// An object of a batch, without its content.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NameLine<'a> {
    group: &'a str,
    resource: &'a str,
    kind: &'a str,
    namespace: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_saved: Option<&'a str>,
}

/// Why the volumes of a batch are unknown.
#[derive(Debug, thiserror::Error)]
pub enum VolumesError {
    /// A directory cannot be read in time.
    #[error(transparent)]
    Disk(#[from] io::Error),
    /// The volumes cannot be listed.
    #[error("the retained volumes are unknown: {0}")]
    Cluster(String),
}

/// Another process may have added to the directory.
async fn refresh(bin: &Bin) -> io::Result<()> {
    tokio::time::timeout(SCAN_TIMEOUT, bin.store.refresh(SCAN_REST)).await?
}

/// The batches of all clusters, newest first.
///
/// # Errors
/// A directory cannot be read in time.
pub async fn list(bins: &Bins) -> io::Result<Vec<Item>> {
    search(bins, &Filter::default()).await
}

/// As [`list`], with only the batches that match.
///
/// # Errors
/// A directory cannot be read in time.
pub async fn search(bins: &Bins, filter: &Filter) -> io::Result<Vec<Item>> {
    let pattern = Pattern::new(&filter.kind, &filter.namespace, &filter.name);
    let mut items = Vec::new();
    for (cluster, bin) in bins() {
        refresh(&bin).await?;
        let mut found = Vec::new();
        for (id, batch) in filter.select(&bin.store.index.lock().catalog) {
            let parts = pattern.map(|_| batch.parts(id)).unwrap_or_default();
            let item = item(id.to_string(), &cluster, batch);
            found.push(((batch.header.unix_micros, item), parts));
        }
        if let Some(pattern) = pattern {
            let matching = move || {
                found.retain(|(_, parts)| parts.iter().any(|part| has_match(&bin, part, pattern)));
                found
            };
            found = tokio::task::spawn_blocking(matching).await?;
        }
        items.extend(found.into_iter().map(|(dated, _)| dated));
    }
    items.sort_by_key(|(unix_micros, _)| std::cmp::Reverse(*unix_micros));
    Ok(items.into_iter().map(|(_, item)| item).collect())
}

/// The batches with a deletion at or after this Unix second, and their objects. It reads no file.
#[must_use]
pub fn count_since(bin: &Bin, second: u64) -> (u64, u64) {
    let index = bin.store.index.lock();
    let batches = index.catalog.batches().map(|(_, batch)| batch);
    let recent = batches.filter(|it| it.last_micros / 1_000_000 >= second);
    recent.fold((0, 0), |(batches, objects), batch| {
        (batches + 1, objects + batch.objects())
    })
}

fn item(id: String, cluster: &str, batch: &Batch) -> Item {
    let origin = batch.header.origin.clone();
    let summary = batch.summary();
    Item {
        id,
        cluster: cluster.to_owned(),
        user: origin.user,
        impersonator: origin.impersonator,
        user_agent: origin.user_agent,
        source: origin.source,
        time: time(batch.header.unix_micros),
        objects: summary.objects,
        kinds: summary.kinds,
        not_saved: summary.not_saved,
        bytes: batch.bytes,
        names: summary.names,
    }
}

/// Blocking.
fn has_match(bin: &Bin, (name, part): &(Name, Arc<Part>), pattern: Pattern) -> bool {
    if part.fingerprints.get().is_none()
        && let Some(read) = fingerprints(&bin.store.path(*name))
    {
        part.fingerprints.get_or_init(|| read);
    }
    let mut objects = part.fingerprints.get().into_iter().flatten();
    objects.any(|it| pattern.matches(*it))
}

/// Removes a batch from the disk. Returns false if no bin has it.
///
/// # Errors
/// A directory cannot be read in time, or a file cannot be removed.
pub async fn purge(bins: &Bins, id: &str) -> io::Result<bool> {
    for bin in bins().into_values() {
        // No file may be missed, so this scan is never skipped.
        tokio::time::timeout(SCAN_TIMEOUT, bin.store.refresh(0)).await??;
        if bin.store.purge(id).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The objects of a batch as lines of JSON, each UID once; `None` if no bin has the batch. The
/// stream ends with an error if a file is damaged or has just been evicted.
///
/// # Errors
/// A directory cannot be read in time.
pub async fn objects(
    bins: &Bins,
    id: &str,
) -> io::Result<Option<impl Stream<Item = io::Result<Bytes>> + use<>>> {
    let found = find(bins, id).await?;
    Ok(found.map(|(bin, files)| stream(bin, files, append_object)))
}

/// As [`objects`], with only the name of each object, and why it was not saved. Nothing is decrypted.
///
/// # Errors
/// A directory cannot be read in time.
pub async fn names(
    bins: &Bins,
    id: &str,
) -> io::Result<Option<impl Stream<Item = io::Result<Bytes>> + use<>>> {
    let found = find(bins, id).await?;
    Ok(found.map(|(bin, files)| stream(bin, files, append_name)))
}

/// The volumes that the cluster retains for a batch now; `None` if no bin has the batch.
///
/// # Errors
/// A directory or the cluster cannot be read in time.
pub async fn volumes(bins: &Bins, id: &str) -> Result<Option<Vec<BatchVolume>>, VolumesError> {
    let Some((bin, _)) = find(bins, id).await? else {
        return Ok(None);
    };
    match of_batch(&*bin.cluster, id, bin.settings.bounds.keep_for()).await {
        Ok(volumes) => Ok(Some(volumes)),
        // A bin that keeps no volumes needs no right to list them.
        Err(error) if error.is_refusal() && !bin.settings.retains_volumes => Ok(Some(Vec::new())),
        // That error's advice is for a deletion.
        Err(SaveError::Timeout(limit)) => Err(VolumesError::Cluster(format!(
            "no apiserver listed them within {limit:?}"
        ))),
        Err(error) => Err(VolumesError::Cluster(error.to_string())),
    }
}

/// The bin that has a batch, and the batch's files.
async fn find(bins: &Bins, id: &str) -> io::Result<Option<(Arc<Bin>, Vec<Name>)>> {
    for bin in bins().into_values() {
        refresh(&bin).await?;
        let files = bin.store.index.lock().catalog.files(id);
        if !files.is_empty() {
            return Ok(Some((bin, files)));
        }
    }
    Ok(None)
}

/// Appends the line of an entry to a chunk.
type AppendLine = fn(&mut Vec<u8>, &Bin, &Header, Entry);

fn stream(
    bin: Arc<Bin>,
    files: Vec<Name>,
    append_line: AppendLine,
) -> impl Stream<Item = io::Result<Bytes>> {
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let mut seen = HashSet::new();
        for name in files {
            let send = |chunk: Vec<u8>| {
                let sent = sender.blocking_send(Ok(chunk.into()));
                sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
            };
            if let Err(error) = export(&bin, name, &mut seen, append_line, send) {
                if !sender.is_closed() {
                    let file = bin.store.path(name);
                    tracing::warn!(file = %file.display(), "cannot read from the recycle bin: {error}");
                }
                let _ = sender.blocking_send(Err(error));
                break;
            }
        }
    });
    futures_util::stream::poll_fn(move |context| receiver.poll_recv(context))
}

fn export(
    bin: &Bin,
    name: Name,
    seen: &mut HashSet<Key>,
    append_line: AppendLine,
    send: impl Fn(Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let (header, mut lines) = Lines::open(&bin.store.path(name))?;
    let mut chunk = Vec::new();
    while let Some(entry) = lines.entry()? {
        // The first version is the one from before the deletion began.
        if !entry.uid.is_empty() && !seen.insert(Key::of(&entry.uid)) {
            continue;
        }
        append_line(&mut chunk, bin, &header, entry);
        if chunk.len() >= CHUNK_BYTES {
            send(std::mem::take(&mut chunk))?;
        }
    }
    if chunk.is_empty() {
        Ok(())
    } else {
        send(chunk)
    }
}

fn append_object(chunk: &mut Vec<u8>, bin: &Bin, header: &Header, mut entry: Entry) {
    unseal(bin, &mut entry);
    let line = Line {
        group: &entry.group,
        version: &entry.version,
        resource: &entry.resource,
        kind: &entry.kind,
        namespace: &entry.namespace,
        name: &entry.name,
        origin: &header.origin,
        time: &time(header.unix_micros),
        cluster_id: header.cluster_id.as_deref(),
        object: entry.object.as_deref(),
        not_saved: entry.not_saved.as_deref(),
    };
    append(chunk, &line);
}

fn append_name(chunk: &mut Vec<u8>, _: &Bin, _: &Header, entry: Entry) {
    let line = NameLine {
        group: &entry.group,
        resource: &entry.resource,
        kind: &entry.kind,
        namespace: &entry.namespace,
        name: &entry.name,
        not_saved: entry.not_saved.as_deref(),
    };
    append(chunk, &line);
}

fn unseal(bin: &Bin, entry: &mut Entry) {
    if let Some(sealed) = entry.sealed.take() {
        let plain = bin.settings.keys.open(&entry.uid, &sealed);
        entry.object = plain.and_then(|it| serde_json::from_slice(&it).ok());
        let reason = || "no key in secretsKeyFile decrypts it; add the earlier key".to_owned();
        entry.not_saved = entry.object.is_none().then(reason);
    }
}

fn second(unix_micros: u64) -> i64 {
    i64::try_from(unix_micros / 1_000_000).unwrap_or_default()
}

fn time(unix_micros: u64) -> String {
    let time = Timestamp::from_second(second(unix_micros));
    time.unwrap_or_default().to_string()
}
