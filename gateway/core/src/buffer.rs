//! Buffers the body of a request, for a layer that must read it before it is forwarded.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING};
use http::{Request, StatusCode};

use crate::body::{Body, BodyError};
use crate::runtime::memory::Upload;
use crate::status::{Refusal, Stage};

/// A kube-apiserver's own limits.
const BODY_BYTES_MAX: usize = 3 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the whole body and puts it back, so that the request can still be forwarded.
///
/// # Errors
/// The body is too large, truncated or too slow, or too many wait. The request has then lost its body.
pub async fn buffer_body(request: &mut Request<Body>) -> Result<Bytes, Refusal> {
    let mut body = std::mem::take(request.body_mut());
    // Removed, so that the next layer which buffers the body does not count it again.
    let upload = request.extensions_mut().remove::<Arc<Upload>>();
    if let Some(upload) = &upload {
        body = body.watched(Arc::clone(upload));
    }
    let read = tokio::time::timeout(BODY_TIMEOUT, body.collect_up_to(BODY_BYTES_MAX)).await;
    if let Some(upload) = upload.filter(|it| it.is_rejected()) {
        return Err(upload.rejected().await);
    }
    let (code, reason, problem) = match read {
        Ok(Ok(body)) => {
            // The body has arrived and its length is known, so these no longer apply.
            let headers = request.headers_mut();
            headers.remove(EXPECT);
            headers.remove(TRANSFER_ENCODING);
            if !body.is_empty() {
                headers.insert(CONTENT_LENGTH, body.len().into());
                *request.body_mut() = Body::from(body.clone());
            }
            return Ok(body);
        }
        Ok(Err(BodyError::Cut(_))) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            "RequestEntityTooLarge",
            "is larger than 3 MiB",
        ),
        Ok(Err(_)) => (StatusCode::BAD_REQUEST, "BadRequest", "is truncated"),
        Err(_) => (
            StatusCode::REQUEST_TIMEOUT,
            "Timeout",
            "did not arrive in time",
        ),
    };
    let message = format!("the request body {problem}; the request was not executed");
    Err(Refusal::new(Stage::Request, code, reason, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn buffered_request_keeps_its_body_and_declares_its_length() {
        let request = Request::put("/").header(EXPECT, "100-continue");
        let request = request.header(TRANSFER_ENCODING, "chunked");
        let mut request = request.body(Body::from(b"{}".to_vec())).unwrap();
        assert_eq!(buffer_body(&mut request).await.unwrap(), "{}");
        assert_eq!(request.headers().len(), 1);
        assert_eq!(request.headers().get(CONTENT_LENGTH).unwrap(), "2");
        assert_eq!(request.into_body().collect_up_to(2).await.unwrap(), "{}");
    }

    #[tokio::test]
    async fn a_buffered_body_counts_once_and_until_its_request_ends() {
        // A client may hold 4 MiB.
        let memory = crate::runtime::memory::Memory::of(64 << 20);
        let buffer = async || {
            let mut request = Request::new(Body::from(vec![0; BODY_BYTES_MAX]));
            let upload = Upload::of(request.body(), &memory).unwrap();
            request.extensions_mut().insert(Arc::clone(&upload));
            buffer_body(&mut request).await?;
            buffer_body(&mut request).await.map(|_| upload)
        };
        let first = buffer().await.unwrap();
        let refusal = buffer().await.unwrap_err();
        assert_eq!(refusal.code, StatusCode::TOO_MANY_REQUESTS);
        drop(first);
        buffer().await.unwrap();
    }

    #[tokio::test]
    async fn body_above_the_limit_gets_413() {
        let mut request = Request::new(Body::from(vec![0; BODY_BYTES_MAX + 1]));
        let refusal = buffer_body(&mut request).await.unwrap_err();
        assert_eq!(refusal.code, StatusCode::PAYLOAD_TOO_LARGE);
    }
}
