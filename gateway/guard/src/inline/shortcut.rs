//! Writes that need no review and no read, because the apiserver carries them out only if a running
//! feed is right about their object. `DESIGN.md` has the argument for each.
//!
//! A feed only ever lets a write pass. If it shows anything else, the write is checked as usual.

use http::{Response, StatusCode};
use sluice_cache::FeedEntry;
use sluice_core::body::Body;
use sluice_core::request::Verb;
use sluice_core::status::Refusal;

use super::call::{Call, Variant};
use super::options::{Options, Pin};
use super::{body, delete, unknown_user};
use crate::live::Cached;
use crate::rules::Operation;

enum Shortcut {
    /// The client's request names what the feed shows, so a conflict is the client's own.
    Unchanged,
    /// The request with what the feed shows as preconditions.
    Pinned(Variant),
}

/// `None` if the write has to be checked.
pub(super) async fn send(
    call: &mut Call<'_>,
    op: &Operation<'_>,
) -> Result<Option<Response<Body>>, Refusal> {
    match find(call, op) {
        None => Ok(None),
        Some(Shortcut::Unchanged) => call.send(&call.original()).await.map(Some),
        Some(Shortcut::Pinned(request)) => {
            let response = call.send(&request).await?;
            Ok((response.status() != StatusCode::CONFLICT).then_some(response))
        }
    }
}

fn find(call: &Call<'_>, op: &Operation<'_>) -> Option<Shortcut> {
    if !op.resource.group.is_empty() || !op.subresource.is_empty() {
        return None;
    }
    match (call.info.verb(), op.resource.plural) {
        (Verb::Delete, "pods") => for_pod(call, op, &call.guards.peek(op)?),
        (Verb::Update, "secrets") => {
            let secret = call.guards.peek(op)?;
            let version = secret.object().resource_version().to_string();
            let passes = is_unprotected(call, op, &secret)
                && body::names_version(&call.media_type(), &call.body, &version);
            passes.then_some(Shortcut::Unchanged)
        }
        _ => None,
    }
}

fn for_pod(call: &Call<'_>, op: &Operation<'_>, pod: &FeedEntry) -> Option<Shortcut> {
    let options = Options::read(op, &call.query, &call.media_type(), &call.body);
    // Only the fence looks at a terminating pod, and it exempts the pod's own kubelet.
    let is_own = pod.node_name().is_some_and(|node| op.is_by_kubelet(node));
    let is_final = |uid: &str| is_own && pod.is_terminating(uid) == Some(true);
    if is_final(&options.uid) {
        return Some(Shortcut::Unchanged);
    }
    // Preconditions make an unsafe deletion invalid.
    if options.is_unsafe || call.is_saved() || !is_unprotected(call, op, pod) {
        return None;
    }
    let uid = pod.uid()?;
    // The UID is enough then, and the feed often lacks the status that the node has just written.
    let version = if is_final(&uid) {
        String::new()
    } else {
        pod.object().resource_version().to_string()
    };
    let (request, is_pinned) = delete::pinned(call, op, &options, &Pin { uid, version });
    is_pinned.then_some(Shortcut::Pinned(request))
}

/// From every caller, because no review has confirmed this one's groups.
fn is_unprotected(call: &Call<'_>, op: &Operation<'_>, entry: &FeedEntry) -> bool {
    let user = unknown_user();
    let op = Operation { user, ..*op };
    !call.guards.table.concerns(&op, &Cached(entry.object()))
}
