//! Repeats a read after a 429, which an apiserver returns for about a second while it starts the
//! cache of a custom resource.

use std::time::Duration;

use http::{Response, StatusCode};
use sluice_core::body::Body;

use crate::Error;

const PAUSES_MS: [u64; 5] = [50, 150, 400, 1000, 2000];

/// For a [`Transport`](crate::Transport): sends again after a 429, for a few seconds. The last
/// response is returned whatever its status.
///
/// # Errors
/// The first error of `send`.
pub async fn send_with_retries<F>(send: impl Fn() -> F) -> Result<Response<Body>, Error>
where
    F: Future<Output = Result<Response<Body>, Error>>,
{
    retry(PAUSES_MS.len(), send, |result| {
        result.as_ref().ok().map(Response::status)
    })
    .await
}

/// For a search, which skips the last pause: one resource that stays busy delays all its callers.
pub(crate) async fn read_with_retries<T, F>(read: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    retry(PAUSES_MS.len() - 1, read, |result| {
        result.as_ref().err().and_then(Error::status)
    })
    .await
}

async fn retry<T, F: Future<Output = T>>(
    retries: usize,
    attempt: impl Fn() -> F,
    status: fn(&T) -> Option<StatusCode>,
) -> T {
    for pause in PAUSES_MS.into_iter().take(retries) {
        let result = attempt().await;
        if status(&result) != Some(StatusCode::TOO_MANY_REQUESTS) {
            return result;
        }
        // An unread response holds its stream.
        drop(result);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    attempt().await
}
