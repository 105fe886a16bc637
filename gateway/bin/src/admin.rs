//! What the admin API shows: the batches, and the objects of one.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use crate::disk::Name;
use crate::disk::format::{Entry, Lines, Origin, append};
use crate::recent::Key;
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
    user_agent: String,
    source: String,
    time: String,
    objects: u64,
    kinds: BTreeMap<String, u64>,
    not_saved: u64,
    bytes: u64,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    object: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_saved: Option<&'a str>,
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
    let mut items = Vec::new();
    for (cluster, bin) in bins() {
        refresh(&bin).await?;
        for (id, batch) in bin.store.index.lock().catalog.batches() {
            let (header, summary) = (&batch.header, batch.summary());
            let item = Item {
                id: id.to_string(),
                cluster: cluster.clone(),
                user: header.origin.user.clone(),
                user_agent: header.origin.user_agent.clone(),
                source: header.origin.source.clone(),
                time: time(header.unix_micros),
                objects: summary.objects,
                kinds: summary.kinds,
                not_saved: summary.not_saved,
                bytes: batch.bytes,
            };
            items.push((header.unix_micros, item));
        }
    }
    items.sort_by_key(|it| std::cmp::Reverse(it.0));
    Ok(items.into_iter().map(|it| it.1).collect())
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
    for bin in bins().into_values() {
        refresh(&bin).await?;
        let files = bin.store.index.lock().catalog.files(id);
        if !files.is_empty() {
            return Ok(Some(stream(bin, files)));
        }
    }
    Ok(None)
}

fn stream(bin: Arc<Bin>, files: Vec<Name>) -> impl Stream<Item = io::Result<Bytes>> {
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let mut seen = HashSet::new();
        for name in files {
            let send = |chunk: Vec<u8>| {
                let sent = sender.blocking_send(Ok(chunk.into()));
                sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
            };
            if let Err(error) = export(&bin, name, &mut seen, send) {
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
    send: impl Fn(Vec<u8>) -> io::Result<()>,
) -> io::Result<()> {
    let (header, mut lines) = Lines::open(&bin.store.path(name))?;
    let (time, mut chunk) = (time(header.unix_micros), Vec::new());
    while let Some(mut entry) = lines.entry()? {
        // The first version is the one from before the deletion began.
        if !entry.uid.is_empty() && !seen.insert(Key::of(&entry.uid)) {
            continue;
        }
        unseal(bin, &mut entry);
        let line = Line {
            group: &entry.group,
            version: &entry.version,
            resource: &entry.resource,
            kind: &entry.kind,
            namespace: &entry.namespace,
            name: &entry.name,
            origin: &header.origin,
            time: &time,
            object: entry.object.as_deref(),
            not_saved: entry.not_saved.as_deref(),
        };
        append(&mut chunk, &line);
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

fn unseal(bin: &Bin, entry: &mut Entry) {
    if let Some(sealed) = entry.sealed.take() {
        let plain = bin.settings.keys.open(&entry.uid, &sealed);
        entry.object = plain.and_then(|it| serde_json::from_slice(&it).ok());
        let reason = || "no key in secretsKeyFile decrypts it; add the earlier key".to_owned();
        entry.not_saved = entry.object.is_none().then(reason);
    }
}

fn time(unix_micros: u64) -> String {
    let second = i64::try_from(unix_micros / 1_000_000).unwrap_or_default();
    let time = jiff::Timestamp::from_second(second);
    time.unwrap_or_default().to_string()
}
