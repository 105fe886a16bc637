//! An issuer's public keys, read from a JSON key set or from PEM.
//!
//! Keys of unknown types or for other uses are skipped, because an issuer can add them at any time. A
//! set without a usable key is an error. `jsonwebtoken` looks at a key's size and curve only when it
//! verifies a signature, so they are checked here, to report a bad key when it is loaded.

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ECDSA_P521_SHA512_FIXED, ParsedPublicKey,
    VerificationAlgorithm,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve};
use jsonwebtoken::{AlgorithmFamily, DecodingKey};
use rustls_pki_types::pem::{PemObject as _, SectionKind};
use serde::Deserialize;
use serde_json::Value;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::algorithm::Algorithm;

/// The most keys of one issuer. The largest public issuers have about a dozen.
const KEYS_MAX: usize = 64;

/// The most keys tried on a token if key IDs do not select one. Each try takes tens of
/// microseconds.
const TRIES_MAX: usize = 16;

/// Shorter RSA keys are breakable.
const RSA_BITS_MIN: usize = 2048;

/// Why keys cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// The text is neither a JSON key set nor PEM.
    #[error("it is neither a JSON key set nor PEM: {0}")]
    Unreadable(String),
    /// The text contains no usable key.
    #[error(
        "it contains no public key for verifying tokens; give RSA keys of 2048 bits or more, or keys on P-256, P-384 or P-521"
    )]
    NoKey,
}

/// Public keys of one issuer.
#[derive(Clone, Debug)]
pub struct KeySet {
    keys: Vec<Key>,
}

#[derive(Clone)]
struct Key {
    id: Option<String>,
    public: DecodingKey,
    algorithms: Vec<Algorithm>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({:?})", self.id)
    }
}

/// The result of checking a signature against a key set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signature {
    Valid,
    Invalid,
    /// No key has the token's key ID.
    UnknownKey,
}

impl KeySet {
    /// Parses a JSON key set, or PEM public keys and certificates.
    ///
    /// # Errors
    /// The text is neither, or contains no usable key.
    pub fn read(text: &[u8]) -> Result<Self, KeySetError> {
        let keys = if text.trim_ascii_start().starts_with(b"{") {
            read_json(text)?
        } else {
            read_pem(text)?
        };
        if keys.is_empty() {
            return Err(KeySetError::NoKey);
        }
        Ok(KeySet { keys })
    }

    /// Parses several texts into one set.
    ///
    /// # Errors
    /// As for [`KeySet::read`], with the index of the invalid text.
    pub fn read_all<T: AsRef<[u8]>>(texts: &[T]) -> Result<Self, (usize, KeySetError)> {
        let mut all = KeySet { keys: Vec::new() };
        for (index, text) in texts.iter().enumerate() {
            let read = KeySet::read(text.as_ref()).map_err(|error| (index, error))?;
            all.keys.extend(read.keys);
        }
        all.keys.truncate(KEYS_MAX);
        Ok(all)
    }

    /// Verifies a signature with the key that `id` names, or with every key if there is no `id`.
    pub(super) fn verify(
        &self,
        id: Option<&str>,
        algorithm: Algorithm,
        signed: &[u8],
        signature: &str,
    ) -> Signature {
        let mut is_known = id.is_none();
        let mut tries = 0;
        for key in &self.keys {
            // A key without an ID, such as one from PEM, is tried for every token.
            if let (Some(wanted), Some(name)) = (id, &key.id) {
                if wanted != name {
                    continue;
                }
                is_known = true;
            }
            if !key.algorithms.contains(&algorithm) {
                continue;
            }
            if tries == TRIES_MAX {
                break;
            }
            tries += 1;
            if algorithm.verify(&key.public, signed, signature) {
                return Signature::Valid;
            }
        }
        if is_known {
            Signature::Invalid
        } else {
            Signature::UnknownKey
        }
    }
}

#[derive(Deserialize)]
struct JsonSet {
    keys: Vec<Value>,
}

/// A key of RFC 7517. `jsonwebtoken::jwk::Jwk` cannot represent `"alg": "ES512"`.
#[derive(Deserialize)]
struct JsonKey {
    kid: Option<String>,
    r#use: Option<String>,
    alg: Option<String>,
    #[serde(flatten)]
    parameters: AlgorithmParameters,
}

fn read_json(text: &[u8]) -> Result<Vec<Key>, KeySetError> {
    let set: JsonSet = sluice_core::json::read(text)
        .and_then(serde_json::from_value)
        .map_err(|error| KeySetError::Unreadable(error.to_string()))?;
    let keys = set.keys.into_iter();
    let keys = keys.filter_map(|key| json_key(serde_json::from_value(key).ok()?));
    Ok(keys.take(KEYS_MAX).collect())
}

fn json_key(json: JsonKey) -> Option<Key> {
    if json.r#use.is_some_and(|usage| usage != "sig") {
        return None;
    }
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
    let mut key = match &json.parameters {
        AlgorithmParameters::RSA(rsa) => rsa_key(&decode(&rsa.n)?, &decode(&rsa.e)?)?,
        AlgorithmParameters::EllipticCurve(ec) => {
            let length: usize = match ec.curve {
                EllipticCurve::P256 => 32,
                EllipticCurve::P384 => 48,
                EllipticCurve::P521 => 66,
                _ => return None,
            };
            // Some issuers add or drop leading zeros, which `DecodingKey::from_jwk` does not correct.
            // The prefix 4 marks an uncompressed point.
            let mut point = vec![4];
            for coordinate in [decode(&ec.x)?, decode(&ec.y)?] {
                let digits = without_leading_zeros(&coordinate);
                point.resize(point.len() + length.checked_sub(digits.len())?, 0);
                point.extend(digits);
            }
            ec_key(&point)?
        }
        _ => return None,
    };
    // A key that declares an algorithm must not be used with another.
    if let Some(name) = &json.alg {
        let only = Algorithm::parse(name).filter(|only| key.algorithms.contains(only))?;
        key.algorithms = vec![only];
    }
    key.id = json.kid.filter(|kid| !kid.is_empty());
    Some(key)
}

/// `jsonwebtoken`'s PEM reader takes one section only, and accepts private keys.
fn read_pem(text: &[u8]) -> Result<Vec<Key>, KeySetError> {
    let unreadable = |reason: String| KeySetError::Unreadable(reason);
    let mut keys = Vec::new();
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text) {
        let (kind, der) = section.map_err(|error| unreadable(error.to_string()))?;
        match kind {
            SectionKind::PublicKey => keys.extend(spki_key(&der)),
            SectionKind::Certificate => {
                let (_, certificate) = X509Certificate::from_der(&der)
                    .map_err(|error| unreadable(error.to_string()))?;
                keys.extend(spki_key(certificate.public_key().raw));
            }
            _ => {}
        }
    }
    keys.truncate(KEYS_MAX);
    Ok(keys)
}

/// A key in the form that certificates use, which has no id.
fn spki_key(der: &[u8]) -> Option<Key> {
    let (_, info) = SubjectPublicKeyInfo::from_der(der).ok()?;
    match info.parsed().ok()? {
        PublicKey::RSA(rsa) => rsa_key(rsa.modulus, rsa.exponent),
        PublicKey::EC(_) => ec_key(der),
        _ => None,
    }
}

fn rsa_key(modulus: &[u8], exponent: &[u8]) -> Option<Key> {
    let modulus = without_leading_zeros(modulus);
    let exponent = without_leading_zeros(exponent);
    let algorithms = AlgorithmFamily::Rsa.algorithms().iter().copied();
    (modulus.len() * 8 >= RSA_BITS_MIN && !exponent.is_empty()).then(|| Key {
        id: None,
        public: DecodingKey::from_rsa_raw_components(modulus, exponent),
        algorithms: algorithms.map(Algorithm::Library).collect(),
    })
}

/// From a point or a `SubjectPublicKeyInfo`; the curve decides the algorithm.
fn ec_key(bytes: &[u8]) -> Option<Key> {
    let curves: [(&str, &'static dyn VerificationAlgorithm); 3] = [
        ("ES256", &ECDSA_P256_SHA256_FIXED),
        ("ES384", &ECDSA_P384_SHA384_FIXED),
        ("ES512", &ECDSA_P521_SHA512_FIXED),
    ];
    let mut curves = curves.into_iter();
    let (name, _) = curves.find(|(_, curve)| ParsedPublicKey::new(*curve, bytes).is_ok())?;
    Some(Key {
        id: None,
        public: DecodingKey::from_ec_der(bytes),
        algorithms: vec![Algorithm::parse(name)?],
    })
}

fn without_leading_zeros(mut number: &[u8]) -> &[u8] {
    while let [0, rest @ ..] = number {
        number = rest;
    }
    number
}
