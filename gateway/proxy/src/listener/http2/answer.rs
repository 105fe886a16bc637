//! One answer into frames: its head, then its content as the client has room for it.
//!
//! Bound: the rest of one frame. It knows no socket, and nothing of whose turn it is.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Response, StatusCode};
use http_body::Body as _;
use sluice_core::body::{Body, Endless};

use super::core::Core;
use super::lag::Lag;
use super::{date, head};
use crate::http2::frames::Reason;

/// A content under way.
pub(super) struct Content {
    body: Body,
    /// Of the last frame, what had no room yet.
    rest: Bytes,
    /// Nothing comes after `rest`.
    is_last: bool,
    /// None where the client may take its time.
    pub(super) lag: Option<Lag>,
}

/// What became of one step of a content.
pub(super) enum Step {
    Again,
    NoRoom,
    Waits,
    Over,
}

/// Begins an answer, and says it wholly where it has no content; else returns that.
pub(super) fn say_head(
    core: &mut Core,
    place: usize,
    is_head: bool,
    response: Response<Body>,
) -> Option<Content> {
    let (mut parts, body) = response.into_parts();
    let status = parts.status;
    if status.is_informational() {
        // Nothing may come first but what is asked for here, and there is no changing of protocols.
        core.abort(place, Reason::INTERNAL_ERROR);
        return None;
    }
    head::strip(&mut parts.headers);
    if status == StatusCode::NO_CONTENT {
        parts.headers.remove(CONTENT_LENGTH);
    }
    let is_bare = matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    let is_whole = body.is_end_stream();
    let length = body.size_hint().exact();
    let length = length.filter(|_| !is_whole && !is_bare);
    let is_last = is_whole || is_bare || is_head;
    let lines = &parts.headers;
    core.head(place, status, lines, length, date::now, is_last);
    let is_endless = parts.extensions.get::<Endless>().is_some();
    (!is_last).then(|| Content {
        body,
        rest: Bytes::new(),
        is_last: false,
        lag: (!is_endless).then(Lag::default),
    })
}

/// One frame of content: that which had no room, or a new one.
pub(super) fn step(
    core: &mut Core,
    place: usize,
    content: &mut Content,
    cx: &mut Context<'_>,
) -> Step {
    let Content {
        body,
        rest,
        is_last,
        lag,
    } = content;
    if rest.is_empty() {
        body.offer(core.room(place) as u64);
        let frame = match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Pending => return Step::Waits,
            Poll::Ready(None) => {
                core.data(place, rest, true);
                return Step::Over;
            }
            // What an upstream's reset said is not said on: "refused" would promise that nothing was
            // done, behind half an answer.
            Poll::Ready(Some(Err(_))) => {
                core.abort(place, Reason::INTERNAL_ERROR);
                return Step::Over;
            }
            Poll::Ready(Some(Ok(frame))) => frame,
        };
        match frame.into_data() {
            Ok(data) => *rest = data,
            Err(frame) => {
                if let Ok(mut lines) = frame.into_trailers() {
                    head::strip(&mut lines);
                    core.trailers(place, &lines);
                }
                return Step::Over;
            }
        }
        *is_last = body.is_end_stream();
    }
    let before = rest.len();
    core.data(place, rest, *is_last);
    if let Some(lag) = lag {
        lag.took(before - rest.len());
    }
    match (rest.is_empty(), *is_last) {
        (true, true) => Step::Over,
        (false, _) if core.room(place) == 0 => Step::NoRoom,
        _ => Step::Again,
    }
}
