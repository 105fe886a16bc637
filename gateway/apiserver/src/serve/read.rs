//! Handlers for get and list. A large list of whole objects is streamed from the stored bytes;
//! tables and metadata-only lists are rendered in memory.

use std::collections::VecDeque;
use std::iter;

use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use serde_json::json;
use sluice_core::body::{Body, BodyError};
use sluice_core::status::Refusal;
use sluice_metastore::Record;

use super::format::{self, ResponseFormat};
use super::{Call, options};
use crate::errors;
use crate::object::{self, JsonPrefix};
use crate::storage::Listed;
use crate::table::{self, Shape};

/// The target size of a list's chunks: one HTTP/2 frame. A list that waits for its client holds up to
/// two chunks beyond the send buffer. A list of one chunk is sent with a `Content-Length`.
const CHUNK_BYTES: usize = 16 << 10;

const LIST_END: &[u8] = b"]}\n";

/// Handles a get.
pub(crate) async fn get(call: Call<'_>) -> Result<Response<Body>, Refusal> {
    if let Some(version) = options::get_version(call.info)? {
        call.server.storage().wait_for_revision(version).await?;
    }
    let stored = call.server.storage().get(call.target())?;
    format::object(&call, StatusCode::OK, &stored)
}

/// Handles a list.
pub(crate) async fn list(call: Call<'_>) -> Result<Response<Body>, Refusal> {
    let format = ResponseFormat::of(&call, Shape::List)?;
    let selectors = options::selectors(&call)?;
    let options = options::list(call.info)?;
    let storage = call.server.storage();
    let listed = storage
        .list(call.kind, call.namespace(), &selectors, &options)
        .await?;
    let body = body(&call, &format, listed)?;
    Ok(format::json(StatusCode::OK, body))
}

/// Renders a list in the requested format.
pub(super) fn body(
    call: &Call<'_>,
    format: &ResponseFormat,
    listed: Listed,
) -> Result<Body, Refusal> {
    // Check every record first, because errors cannot be reported once streaming starts.
    for record in &listed.records {
        if object::metadata_at(record.value()).is_none() {
            let key = String::from_utf8_lossy(record.key());
            let message = format!("stored value is not an object of this API: key={key}");
            return Err(errors::internal(message));
        }
    }
    let mut metadata = json!({"resourceVersion": listed.revision.to_string()});
    if let Some(map) = metadata.as_object_mut() {
        if !listed.token.is_empty() {
            map.insert("continue".into(), listed.token.into());
        }
        if let Some(remaining) = listed.remaining {
            map.insert("remainingItemCount".into(), remaining.into());
        }
    }
    let metadata = metadata.to_string();
    if let ResponseFormat::Plain = format {
        return Ok(plain(call, &metadata, listed.records));
    }
    let view = call.server.views().of(call.kind);
    let objects: Vec<Bytes> = listed
        .records
        .iter()
        .filter_map(|r| view.object(r.value(), r.mod_revision()))
        .collect();
    let items = objects.iter().map(AsRef::as_ref);
    let rendered = match format {
        ResponseFormat::Table(style) => table::render_list(style, &metadata, items),
        ResponseFormat::Partial(version) => table::render_partial_list(*version, &metadata, items),
        ResponseFormat::Plain => return Err(errors::internal("plain lists are not rendered")),
    };
    rendered
        .map(Body::from)
        .map_err(|error| errors::internal(format!("list could not be rendered: {error}")))
}

fn plain(call: &Call<'_>, metadata: &str, records: Vec<Record>) -> Body {
    let head = format!(
        "{{\"kind\":\"{}\",\"apiVersion\":\"{}\",\"metadata\":{metadata},\"items\":[",
        call.kind.list_kind,
        call.kind.api_version()
    );
    let mut list = ListEncoder {
        prefix: JsonPrefix::item(call.kind),
        head: Some(head),
        records: records.into(),
    };
    let first = list.chunk().unwrap_or_default();
    if list.records.is_empty() && list.head.is_none() && first.ends_with(b"\n") {
        return Body::from(first);
    }
    let chunks = iter::once(first).chain(iter::from_fn(move || list.chunk()));
    let frames = chunks.map(|chunk| Ok::<_, BodyError>(Frame::data(chunk)));
    Body::boxed(StreamBody::new(stream::iter(frames)))
}

/// Encodes a list in chunks, directly from the stored values.
struct ListEncoder {
    prefix: JsonPrefix,
    head: Option<String>,
    records: VecDeque<Record>,
}

impl ListEncoder {
    /// The next chunk. Only the last one ends with a newline.
    fn chunk(&mut self) -> Option<Bytes> {
        let head = self.head.take();
        if head.is_none() && self.records.is_empty() {
            return None;
        }
        // Allocate the final size at once. Growing would double it, for each of thousands of clients.
        let (count, size) = self.measure_chunk(head.as_ref().map_or(0, String::len));
        let mut out = Vec::with_capacity(size);
        let mut is_first = head.is_some();
        out.extend_from_slice(head.unwrap_or_default().as_bytes());
        for record in self.records.drain(..count) {
            if !std::mem::take(&mut is_first) {
                out.push(b',');
            }
            self.prefix
                .splice(&mut out, record.value(), record.mod_revision());
        }
        if self.records.is_empty() {
            out.extend_from_slice(LIST_END);
        }
        Some(Bytes::from(out))
    }

    /// The number of records in the next chunk, and an upper bound for its size. A record that is
    /// larger than a chunk gets one of its own.
    fn measure_chunk(&self, head_bytes: usize) -> (usize, usize) {
        let mut count = 0;
        let mut size = head_bytes + LIST_END.len();
        for record in &self.records {
            let with_record = size + ",".len() + self.prefix.spliced_len_max(record.value());
            if count > 0 && with_record > CHUNK_BYTES {
                break;
            }
            count += 1;
            size = with_record;
        }
        (count, size)
    }
}
