//! Sends batches of spans to a collector. The exporter calls from its own thread, so each request is
//! spawned on the runtime.

use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Uri};
use opentelemetry_http::HttpError;
use sluice_core::net::http_client::{HttpClient, Limits};
use sluice_core::net::tls::{self, Pem};
use tokio::runtime::Handle;

use super::{environment, span_queue};

/// The next batch waits for this long at each attempt.
const TIMEOUT_MS: u32 = 5_000;

/// Why a collector's settings are invalid.
#[derive(Debug, thiserror::Error)]
pub enum CollectorFault {
    /// Its endpoint is no URL.
    #[error("the collector's endpoint {0:?} is neither an http nor an https URL")]
    Url(String),
    /// The authorities of its certificate.
    #[error("the collector's caFile contains no usable certificates: {0}")]
    Authorities(String),
}

/// The exporter's HTTP client for a collector.
#[derive(Clone, Debug)]
pub(super) struct Collector {
    client: HttpClient,
    runtime: Handle,
}

impl Collector {
    /// `authorities` is PEM, and is needed for an `https` endpoint.
    pub(super) fn new(
        endpoint: &str,
        authorities: &[u8],
        runtime: Handle,
    ) -> Result<Self, CollectorFault> {
        let url = || CollectorFault::Url(endpoint.to_owned());
        let uri: Uri = endpoint.parse().map_err(|_| url())?;
        let timeout = environment::number("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT")
            .or_else(|| environment::number("OTEL_EXPORTER_OTLP_TIMEOUT"));
        let limits = Limits {
            timeout: Duration::from_millis(timeout.unwrap_or(TIMEOUT_MS).into()),
            body_bytes: 64 * 1024,
        };
        let client = match (uri.scheme_str(), uri.host()) {
            (Some("http"), Some(_)) => HttpClient::plain(limits),
            (Some("https"), Some(_)) => {
                let ca = Pem {
                    file: Path::new("tracing.caFile"),
                    text: authorities,
                };
                let tls = tls::client_config(ca, None)
                    .map_err(|error| CollectorFault::Authorities(error.reason))?;
                HttpClient::https(tls, limits)
            }
            _ => return Err(url()),
        };
        Ok(Collector { client, runtime })
    }
}

impl opentelemetry_http::HttpClient for Collector {
    // The expansion of `#[async_trait]`, which saves the dependency.
    fn send_bytes<'a, 'f>(
        &'a self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<Bytes>, HttpError>> + Send + 'f>>
    where
        'a: 'f,
        Self: 'f,
    {
        let client = self.client.clone();
        let sending = self
            .runtime
            .spawn(async move { client.send(request).await });
        // The exporter's own error leaves the cause out.
        Box::pin(async move {
            Ok(sending
                .await?
                .inspect_err(|error| span_queue::warn(error))?)
        })
    }
}
