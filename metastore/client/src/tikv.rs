//! Connects to TiKV, for the KubeBrain reader and for replicas. The client needs the `tikv` feature,
//! because it brings older versions of hyper, tonic and rustls.

use crate::{Access, AccessError};

/// Checks the addresses of TiKV's placement driver (PD) and the certificates, without connecting.
///
/// # Errors
/// When they cannot be used, or this build has no TiKV client.
pub fn validate(access: &Access) -> Result<(), AccessError> {
    let usage = |text: &str| Err(AccessError::Usage(text.to_owned()));
    if !cfg!(feature = "tikv") {
        return usage("this build of sluice has no TiKV client: build it with `--features tikv`");
    }
    let addresses = access.addresses()?;
    let tls = &access.tls;
    let is_tls = |address: &crate::Address| address.url.starts_with("https");
    if addresses.iter().any(is_tls) {
        if !addresses.iter().all(is_tls) {
            return usage("the TiKV endpoints must be all https:// or all http://");
        }
        if [&tls.cacert, &tls.cert, &tls.key].contains(&&None) {
            return usage("TLS to TiKV needs a CA file, a client certificate and its key");
        }
    }
    tls.client(&addresses).map(drop)
}

#[cfg(feature = "tikv")]
pub use client::{connect, describe, each_error};

#[cfg(feature = "tikv")]
mod client {
    use std::time::Duration;

    use tikv_client::{Config, Error, TransactionClient};

    use crate::{Access, Address};

    const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
    /// Callers bound a response by its number of rows.
    const RESPONSE_BYTES: usize = 1 << 30;

    /// Connects through one PD member, which names the others. Given several, the client would wait
    /// for each in turn, without a timeout.
    ///
    /// # Errors
    /// When that member or PD's leader cannot be reached.
    #[expect(
        clippy::result_large_err,
        reason = "callers handle it with the client's other errors"
    )]
    pub async fn connect(access: &Access, member: &Address) -> Result<TransactionClient, Error> {
        let mut config = Config::default()
            .with_timeout(REQUEST_TIMEOUT)
            .with_grpc_max_decoding_message_size(RESPONSE_BYTES);
        let tls = &access.tls;
        if let (Some(ca), Some(cert), Some(key)) = (&tls.cacert, &tls.cert, &tls.key) {
            config = config.with_security(ca, cert, key);
        }
        TransactionClient::new_with_config(vec![member.url.clone()], config).await
    }

    /// The errors that the client has collected into one.
    #[must_use]
    pub fn each_error(error: &Error) -> Vec<&Error> {
        match error {
            Error::ExtractedErrors(all) | Error::MultipleKeyErrors(all) => {
                all.iter().flat_map(each_error).collect()
            }
            one => vec![one],
        }
    }

    /// A short message. The client's own contain source paths and dumps of whole responses.
    #[must_use]
    pub fn describe(error: &Error) -> String {
        match each_error(error).first().copied().unwrap_or(error) {
            Error::ResolveLockError(_) | Error::TxnNotFound(_) => {
                "waiting for the lock of an unfinished transaction to expire".to_owned()
            }
            Error::GrpcAPI(status) => status.message().to_owned(),
            Error::RegionError(region) if !region.message.is_empty() => region.message.clone(),
            Error::InternalError { message } => {
                let text = message.split_once("]: ");
                text.map_or(message.as_str(), |(_, rest)| rest).to_owned()
            }
            other => other.to_string(),
        }
    }
}

#[cfg(all(test, feature = "tikv"))]
mod tests {
    use super::*;

    #[test]
    fn endpoints_and_certificates_must_fit_together() {
        let access = |endpoints: &str| Access {
            endpoints: endpoints.to_owned(),
            ..Access::default()
        };
        validate(&access("http://a:2379, http://b:2379")).unwrap();
        let mut plain = access("http://a:2379");
        plain.tls.cacert = Some("ca.crt".into());
        for (wrong, expected) in [
            (access("a:2379"), "http://HOST:PORT"),
            (access("https://a:2379"), "a client certificate"),
            (access("https://a:2379,http://b:2379"), "all https://"),
            (plain, "no endpoint is https://"),
        ] {
            let error = validate(&wrong).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
