//! Accepts any client certificate in the handshake, if the client proves that it has the key.
//!
//! `authn` verifies the chain later, against the CA of the request's cluster. Until then the chain
//! is untrusted input that the connection stores, so its size is limited.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};
use sluice_core::net::certificate;

/// Twice as many intermediates as a private CA has.
const INTERMEDIATES_MAX: usize = 6;

/// The connection stores the chain. A leaf has one to two KiB.
const CHAIN_BYTES_MAX: usize = 12 * 1024;

/// Delegates everything except the verification of the chain to `strict`.
#[derive(Debug)]
pub(super) struct DeferredVerifier {
    pub(super) strict: Arc<dyn ClientCertVerifier>,
}

impl ClientCertVerifier for DeferredVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.strict.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let bytes: usize = intermediates.iter().map(|each| each.len()).sum();
        if intermediates.len() > INTERMEDIATES_MAX || leaf.len() + bytes > CHAIN_BYTES_MAX {
            return Err(Error::General("the client's chain is too long".to_owned()));
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.strict
            .verify_tls12_signature(message, leaf, signature)
            .or_else(|error| by_key_alone(message, leaf, signature, error))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.strict
            .verify_tls13_signature(message, leaf, signature)
            .or_else(|error| by_key_alone(message, leaf, signature, error))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.strict.supported_verify_schemes()
    }
}

/// Verifies the signature for a certificate that webpki cannot parse, such as X.509 v1. It uses the
/// schemes of TLS 1.3, which TLS 1.2 clients also prefer.
fn by_key_alone(
    message: &[u8],
    leaf: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    error: Error,
) -> Result<HandshakeSignatureValid, Error> {
    let parsed = certificate::parse_shallow(leaf).ok_or(error)?;
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
    verify_tls13_signature_with_raw_key(
        message,
        &parsed.public_key().raw.into(),
        signature,
        &algorithms,
    )
}
