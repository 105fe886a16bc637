//! A client of the admin API: one request on one connection, with a client certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri, header};
use serde_json::Value;
use sluice_core::net::http_client::{HttpClient, Limits};
use sluice_core::net::tls::{self, Pem};

/// The largest response is the profiles of tens of thousands of clients.
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    body_bytes: 64 * 1024 * 1024,
};

/// Where the admin API is, and who calls. The defaults are those of the development directory.
#[derive(Clone, Debug, clap::Args)]
pub struct AdminConnection {
    /// Address of the admin API.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        env = "SLUICE_ADMIN",
        default_value = "https://127.0.0.1:9443"
    )]
    pub server: String,
    /// CA certificates for verifying the admin API, as PEM.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        default_value = ".sluice/pki/ca.crt",
        value_name = "FILE"
    )]
    pub certificate_authority: PathBuf,
    /// Client certificate, as PEM.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        default_value = ".sluice/pki/admin.crt",
        value_name = "FILE"
    )]
    pub client_certificate: PathBuf,
    /// Key of the client certificate, as PEM.
    #[arg(
        long,
        global = true,
        help_heading = "Connection options",
        default_value = ".sluice/pki/admin.key",
        value_name = "FILE"
    )]
    pub client_key: PathBuf,
}

/// Why the admin API was not reached, or what it said no to.
#[derive(Debug, thiserror::Error)]
pub enum AdminClientError {
    /// The address is none.
    #[error("--server {0}: invalid address; write https://<host>:<port>")]
    Address(String),
    /// A file of the connection cannot be used.
    #[error("{flag} {path}: {fault} (`make run` writes its certificates to .sluice/pki)")]
    File {
        /// The flag that names it.
        flag: &'static str,
        /// The file.
        path: String,
        /// What is wrong with it.
        fault: String,
    },
    /// No connection came about.
    #[error("cannot reach the admin API at {server}: {fault}")]
    Reach {
        /// Its address.
        server: String,
        /// What went wrong.
        fault: String,
    },
    /// It answered with an error.
    #[error("{reason}: {message}")]
    Refused {
        /// The HTTP code.
        code: StatusCode,
        /// Kubernetes' word for it.
        reason: String,
        /// What it said.
        message: String,
    },
}

/// A client of the admin API.
pub struct AdminClient {
    server: Uri,
    client: HttpClient,
}

impl AdminClient {
    /// Reads the files that the connection needs.
    ///
    /// # Errors
    /// When a file cannot be read, or the address is none.
    pub fn open(connection: &AdminConnection) -> Result<Self, AdminClientError> {
        let no_address = || AdminClientError::Address(connection.server.clone());
        let server: Uri = connection.server.parse().map_err(|_| no_address())?;
        if server.scheme_str() != Some("https") || !matches!(server.path(), "" | "/") {
            return Err(no_address());
        }
        let client = HttpClient::https(client_config(connection)?, LIMITS);
        Ok(AdminClient { server, client })
    }

    /// Asks for a path, and answers its JSON.
    ///
    /// # Errors
    /// When there is no connection, or the admin API refuses.
    pub async fn get(&self, path: &str) -> Result<Value, AdminClientError> {
        self.ask(Method::GET, path, Bytes::new()).await
    }

    /// Sends a change, and answers what it answered.
    ///
    /// # Errors
    /// As [`AdminClient::get`].
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, AdminClientError> {
        self.ask(Method::POST, path, body.to_string().into()).await
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Value, AdminClientError> {
        let unreachable = |fault: String| AdminClientError::Reach {
            server: self.server.to_string(),
            fault,
        };
        let authority = self.server.authority().map_or("", |it| it.as_str());
        let request = Request::builder()
            .method(method)
            .uri(format!("https://{authority}{path}"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(|error| unreachable(error.to_string()))?;
        let response = self.client.send(request).await;
        let response = response.map_err(|error| unreachable(error.to_string()))?;
        let (code, body) = (response.status(), response.into_body());
        let value: Value = serde_json::from_slice(&body)
            .unwrap_or_else(|_| Value::from(String::from_utf8_lossy(&body).trim()));
        if code.is_success() {
            return Ok(value);
        }
        let text = |field: &str| value.get(field).and_then(Value::as_str).map(str::to_owned);
        Err(AdminClientError::Refused {
            code,
            reason: text("reason").unwrap_or_else(|| code.to_string()),
            message: text("message").unwrap_or_else(|| value.to_string()),
        })
    }
}

fn client_config(connection: &AdminConnection) -> Result<rustls::ClientConfig, AdminClientError> {
    let files = [
        ("--certificate-authority", &connection.certificate_authority),
        ("--client-certificate", &connection.client_certificate),
        ("--client-key", &connection.client_key),
    ];
    let [ca, chain, key] = files.map(|(flag, file)| {
        let text = std::fs::read(file).map_err(|it| file_fault(flag, file, it.to_string()))?;
        Ok((file, text))
    });
    let read = [ca?, chain?, key?];
    let [ca, chain, key] = read.each_ref().map(|(file, text)| Pem { file, text });
    tls::client_config(ca, Some((chain, key))).map_err(|error| {
        let named = files.iter().find(|(_, file)| **file == error.file);
        file_fault(
            named.map_or("", |(flag, _)| flag),
            &error.file,
            error.reason,
        )
    })
}

fn file_fault(flag: &'static str, path: &Path, fault: String) -> AdminClientError {
    AdminClientError::File {
        flag,
        path: path.display().to_string(),
        fault,
    }
}
