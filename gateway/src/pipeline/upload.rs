//! Keeps a request body that waits from holding up its connection, within the memory for uploads.

use std::sync::Arc;

use http::Request;
use sluice_core::body::Body;
use sluice_core::request::RequestInfo;
use sluice_core::runtime::memory::{Memory, Upload};
use sluice_core::status::Refusal;
use sluice_proxy::listener::read_ahead;

/// Comes before authentication, because a request can wait for a review.
pub(super) fn begin(
    request: &mut Request<Body>,
    info: &RequestInfo,
    memory: &Arc<Memory>,
) -> Option<Arc<Upload>> {
    let upload = Upload::of(request.body(), memory)?;
    request.extensions_mut().insert(Arc::clone(&upload));
    read_ahead(request, Arc::clone(&upload), info.is_long_running());
    Some(upload)
}

/// Cancels `step` if the upload is rejected. No apiserver has received the whole body then.
pub(super) async fn unless_rejected<T>(
    upload: Option<&Upload>,
    step: impl Future<Output = Result<T, Refusal>> + Unpin,
) -> Result<T, Refusal> {
    let Some(upload) = upload else {
        return step.await;
    };
    tokio::select! {
        biased;
        refusal = upload.rejected() => Err(refusal),
        result = step => result,
    }
}
