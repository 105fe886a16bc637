//! The body of a list, written a frame at a time from a snapshot.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use sluice_core::body::BodyError;
use sluice_core::runtime::clock;
use sluice_proxy::gzip::{Block, Member};

use super::FRAME_BYTES;
use crate::codec::{Codec, ListMeta};
use crate::contents::{Contents, Items, Responses, Snapshot, Unsent};
use crate::read::Token;
use crate::selector::Selector;

/// As in the apiserver, smaller responses are not compressed.
const GZIP_BYTES_MIN: usize = 128 * 1024;

/// How much of a snapshot a list sends, and how.
pub(super) struct ListOptions {
    /// The most items of the page.
    pub(super) limit: Option<u64>,
    pub(super) accepts_gzip: bool,
    /// The end of the client's timeout. Unsent items are dropped soon after it.
    pub(super) deadline: Option<Instant>,
}

pub(super) struct ListBody {
    contents: Arc<Contents>,
    codec: Arc<Codec>,
    /// Each is taken when it is written.
    head: Option<Vec<u8>>,
    items: Option<Arc<Unsent>>,
    tail: Option<Vec<u8>>,
    /// Before compression.
    total_bytes: usize,
    sent_bytes: usize,
    gzip: Option<Member>,
}

impl ListBody {
    pub(super) async fn new(
        responses: &Responses,
        contents: &Arc<Contents>,
        snapshot: Snapshot,
        selector: &Arc<Selector>,
        options: ListOptions,
    ) -> Self {
        let ListOptions {
            limit,
            accepts_gzip,
            deadline,
        } = options;
        let revision = snapshot.revision;
        let position = snapshot.position;
        let codec = contents.codec_for(selector);
        let page = snapshot.page(codec, selector, limit).await;
        let last_key = page
            .continues_after
            .as_ref()
            .and_then(|it| it.key.strip_prefix(selector.token_prefix()));
        let meta = ListMeta {
            revision,
            continue_token: last_key
                .map(|it| Token::encode(revision, it))
                .unwrap_or_default(),
            remaining: page.remaining,
        };
        let (head, tail) = codec.list_frame(&meta, page.bytes);
        let total_bytes = head.len() + page.bytes + tail.len();
        let is_one_frame = total_bytes <= FRAME_BYTES / 2;
        ListBody {
            contents: Arc::clone(contents),
            codec: Arc::clone(codec),
            head: Some(head),
            items: Some(responses.add(contents, position, page.items, deadline, is_one_frame)),
            tail: Some(tail),
            total_bytes,
            sent_bytes: 0,
            gzip: (accepts_gzip && total_bytes > GZIP_BYTES_MIN).then(Member::default),
        }
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.gzip.is_some()
    }

    fn next_plain(&mut self, items: &mut Items) -> Vec<u8> {
        let left = self.total_bytes - self.sent_bytes;
        let mut out = Vec::with_capacity(left.min(FRAME_BYTES));
        let mut is_first = self.head.is_some();
        out.extend(self.head.take().unwrap_or_default());
        items.take_while(|object| {
            out.reserve_exact(self.codec.item_len(object, is_first));
            self.codec
                .write_item(&mut out, object, std::mem::take(&mut is_first));
            // Stops before the buffer would grow, if the next object is of a similar size.
            out.len() + object.stored.len() + 512 <= FRAME_BYTES
        });
        if items.is_empty() {
            out.extend(self.tail.take().unwrap_or_default());
        }
        self.sent_bytes += out.len();
        out
    }

    fn next_frame(&mut self, items: &mut Items) -> Vec<u8> {
        let Some(member) = &mut self.gzip else {
            return self.next_plain(items);
        };
        let mut out = Vec::with_capacity(FRAME_BYTES);
        let mut is_first = self.head.is_some();
        if let Some(head) = self.head.take() {
            member.append(&mut out, &Block::compress(&head, false));
        }
        let contents = &self.contents;
        let now = clock::now();
        while !items.is_empty() && out.len() < FRAME_BYTES / 2 {
            let is_first = std::mem::take(&mut is_first);
            let block = contents.blocks.next(&self.codec, items, is_first, now);
            member.append(&mut out, &block);
        }
        if items.is_empty() {
            member.finish(&mut out, &self.tail.take().unwrap_or_default());
        }
        out
    }
}

impl HttpBody for ListBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        if this.is_end_stream() {
            return Poll::Ready(None);
        }
        let unsent = this.items.take();
        let write = |items: &mut Items| this.next_frame(items);
        let Some(out) = unsent.as_ref().and_then(|it| it.with(write)) else {
            return Poll::Ready(Some(Err(BodyError::Cut("the list was read too slowly"))));
        };
        this.items = unsent.filter(|_| !this.is_end_stream());
        Poll::Ready(Some(Ok(Frame::data(out.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.tail.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        match self.gzip {
            Some(_) => SizeHint::default(),
            None => SizeHint::with_exact((self.total_bytes - self.sent_bytes) as u64),
        }
    }
}
