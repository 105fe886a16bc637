//! JSON requests to one apiserver, with errors as text for findings and logs.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::request::Builder;
use http::{Request, StatusCode};
use serde_json::Value;
use sluice_proxy::upstream::{CallError, CallOptions, Cluster, Direct};

/// A connection to one apiserver.
pub(crate) struct Api {
    pub(crate) direct: Direct,
    pub(crate) options: CallOptions,
}

/// A response. A body that is not JSON reads as null.
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) body: Value,
}

impl Reply {
    /// The body of a successful response.
    pub(crate) fn ok(self) -> Result<Value, String> {
        if self.status.is_success() {
            return Ok(self.body);
        }
        let message = text(&self.body, "/message");
        let described = format!("{}: {message}", self.status);
        Err(described.trim_end_matches([':', ' ']).to_owned())
    }
}

/// The string at a JSON pointer; empty if there is none.
pub(crate) fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    let found = value.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default()
}

/// The array at a JSON pointer; empty if there is none.
pub(crate) fn items<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    let found = value.pointer(pointer).and_then(Value::as_array);
    found.map_or(&[], Vec::as_slice)
}

/// The strings of the array at a JSON pointer.
pub(crate) fn strings<'a>(value: &'a Value, pointer: &str) -> Vec<&'a str> {
    let all = items(value, pointer).iter();
    all.filter_map(Value::as_str).collect()
}

/// A POST of JSON.
pub(crate) fn post(path: &str) -> Builder {
    Request::post(path).header(CONTENT_TYPE, "application/json")
}

fn describe(error: CallError) -> String {
    match error {
        CallError::Unavailable(reason) => reason,
        other => other.to_string(),
    }
}

impl Api {
    pub(crate) async fn connect(cluster: &Cluster, endpoint: &str) -> Result<Self, String> {
        Ok(Api {
            direct: cluster.connect(endpoint).await.map_err(describe)?,
            options: CallOptions::default(),
        })
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Reply, String> {
        self.send(Request::get(path), None).await
    }

    pub(crate) async fn send(
        &self,
        request: Builder,
        body: Option<Value>,
    ) -> Result<Reply, String> {
        let body = body.map(|it| Bytes::from(it.to_string()));
        let request = request.header(ACCEPT, "application/json");
        let request = request.body(body.unwrap_or_default());
        let request = request.map_err(|error| error.to_string())?;
        let response = self.direct.send(request, self.options).await;
        let response = response.map_err(describe)?;
        Ok(Reply {
            status: response.status(),
            body: sluice_core::json::read(response.body()).unwrap_or_default(),
        })
    }
}
