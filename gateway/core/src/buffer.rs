//! Buffers the body of a request, for a layer that must read it before it is forwarded.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING};
use http::{Request, StatusCode};

use crate::body::{Body, BodyError};
use crate::status::{Refusal, Stage};

/// A kube-apiserver's own limits.
const BODY_BYTES_MAX: usize = 3 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads the whole body and puts it back, so that the request can still be forwarded.
///
/// # Errors
/// The body is too large, truncated or too slow. The request has then lost its body.
pub async fn buffer_body(request: &mut Request<Body>) -> Result<Bytes, Refusal> {
    let reading = std::mem::take(request.body_mut()).collect_up_to(BODY_BYTES_MAX);
    let (code, reason, problem) = match tokio::time::timeout(BODY_TIMEOUT, reading).await {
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
    async fn body_above_the_limit_gets_413() {
        let mut request = Request::new(Body::from(vec![0; BODY_BYTES_MAX + 1]));
        let refusal = buffer_body(&mut request).await.unwrap_err();
        assert_eq!(refusal.code, StatusCode::PAYLOAD_TOO_LARGE);
    }
}
