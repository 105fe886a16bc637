//! Finds out by a handshake whether an apiserver requires TLS 1.3, since `/flagz` may be off.

use std::sync::Arc;

use rustls::{AlertDescription, ClientConfig, Error, RootCertStore, crypto, version};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// `None` if it cannot be asked. No CA is needed, because the version is settled first.
pub(super) async fn refuses_tls12(url: &str) -> Option<bool> {
    let url: sluice_config::EndpointUrl = url.parse().ok()?;
    let config = ClientConfig::builder_with_provider(crypto::aws_lc_rs::default_provider().into())
        .with_protocol_versions(&[&version::TLS12])
        .ok()?
        .with_root_certificates(RootCertStore::empty());
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let name = url.host().to_owned().try_into().ok()?;
    let tcp = TcpStream::connect((url.host(), url.port())).await.ok()?;
    let error = connector.connect(name, tcp).await.err()?;
    let error: Error = error.downcast().ok()?;
    Some(error == Error::AlertReceived(AlertDescription::ProtocolVersion))
}
