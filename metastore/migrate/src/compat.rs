//! Items that remain only for programs written against earlier releases.

use std::sync::Arc;

use rustls::ClientConfig;
use sluice_metastore_client::{Address, connect};
use tonic::transport::Channel;

/// Connects to `address`.
///
/// # Errors
/// When the connection cannot be established.
#[deprecated(note = "use `sluice_metastore_client::connect`")]
pub async fn open(address: &Address, tls: Option<Arc<ClientConfig>>) -> Result<Channel, String> {
    let connected = connect(address, tls).await;
    connected.map_err(|error| error.to_string())
}
