//! Compresses a streaming list on its way out, after every stage that reads its events.
//!
//! Each frame becomes one block at once, so no event waits for the next.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, VARY};
use http::{HeaderValue, Response};
use http_body::{Body as HttpBody, Frame};
use sluice_core::body::{Body, BodyError};

use super::paced::Paced;
use crate::gzip::{Block, CompressWatch, Member};

/// Compresses a response that has the extension [`CompressWatch`].
#[must_use]
pub fn compress_watch(mut response: Response<Body>) -> Response<Body> {
    if response
        .extensions_mut()
        .remove::<CompressWatch>()
        .is_none()
    {
        return response;
    }
    let headers = response.headers_mut();
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    let vary = HeaderValue::from_static("Accept-Encoding");
    headers.entry(VARY).or_insert(vary);
    response.map(|plain| {
        Body::boxed(Compressed {
            plain: Paced::new(plain),
            member: Some(Member::default()),
        })
    })
}

struct Compressed {
    /// Paced here too, because the work depends on the size before compression.
    plain: Paced,
    /// `None` after the end.
    member: Option<Member>,
}

impl HttpBody for Compressed {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Some(member) = &mut this.member else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(&mut this.plain).poll_frame(cx)).transpose()?;
        let mut out = Vec::new();
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            member.append(&mut out, &Block::of_frame(data));
        } else {
            member.finish(&mut out, &[]);
            this.member = None;
        }
        Poll::Ready(Some(Ok(Frame::data(out.into()))))
    }
}
