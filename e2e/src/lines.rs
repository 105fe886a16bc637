//! Reads a streamed response, such as a watch or a log, line by line.

use std::time::Duration;

use bytes::BytesMut;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::Value;

use crate::client::{Client, ClientError, Http2};

/// How long to wait for a line. Only a failing test waits this long.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// The lines of a body.
pub struct Lines {
    body: Incoming,
    buffer: BytesMut,
    // Keeps the stream's connection open.
    _connection: Option<Http2>,
}

impl Lines {
    /// Reads the body of this response.
    #[must_use]
    pub fn of(response: Response<Incoming>) -> Self {
        Lines {
            body: response.into_body(),
            buffer: BytesMut::new(),
            _connection: None,
        }
    }

    /// Sends a GET for `path` on a new connection.
    ///
    /// # Errors
    /// When the request fails, or the status is not 200.
    pub async fn open(client: &Client, path: &str) -> Result<Self, ClientError> {
        let connection = client.http2().await?;
        let request = client.request("GET", path).body(Full::default())?;
        let response = connection.open(request).await?;
        if response.status() != 200 {
            let status = response.status();
            let body = response.into_body().collect().await?.to_bytes();
            return Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into());
        }
        Ok(Lines {
            _connection: Some(connection),
            ..Lines::of(response)
        })
    }

    /// The next line without its line ending, or `None` at the end of the body.
    ///
    /// # Errors
    /// When the body fails, or ends in the middle of a line.
    ///
    /// # Panics
    /// When neither a line nor the end arrives in time.
    pub async fn next(&mut self) -> Result<Option<String>, ClientError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end + 1);
                return Ok(Some(String::from_utf8_lossy(&line).trim_end().to_owned()));
            }
            let frame = tokio::time::timeout(LINE_TIMEOUT, self.body.frame()).await;
            match frame.expect("waited for a line or the end of the body") {
                Some(frame) => {
                    if let Ok(data) = frame?.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err("the body ended within a line".into()),
            }
        }
    }

    /// The type, object name and resource version of the next watch event. Skips bookmarks.
    ///
    /// # Panics
    /// When the watch ends, or the line is not an event.
    pub async fn event(&mut self) -> (String, String, u64) {
        loop {
            let line = self.next().await.expect("a whole line");
            let line = line.expect("the watch stays open");
            let event: Value = serde_json::from_str(&line).expect("an event");
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let metadata = event.pointer("/object/metadata").unwrap_or(&Value::Null);
            let field = |name: &str| metadata.get(name).map(text).unwrap_or_default();
            let kind = event.get("type").map(text).unwrap_or_default();
            assert_ne!(kind, "ERROR", "{line}");
            if kind != "BOOKMARK" {
                let version = field("resourceVersion").parse().expect("a version");
                return (kind, field("name"), version);
            }
        }
    }
}
