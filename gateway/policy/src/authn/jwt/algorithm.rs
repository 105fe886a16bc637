//! The signature algorithms that tokens may use. `none` and the HMAC family are excluded, so a public
//! key can never be used as a shared secret.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{AlgorithmFamily, DecodingKey};

/// An RSA or ECDSA algorithm of RFC 7518.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    Library(jsonwebtoken::Algorithm),
    /// kube-apiserver accepts it, and `jsonwebtoken` does not implement it.
    Es512,
}

impl Algorithm {
    /// Parses the `alg` of a token or a key.
    pub(super) fn parse(name: &str) -> Option<Self> {
        if name == "ES512" {
            return Some(Algorithm::Es512);
        }
        let algorithm: jsonwebtoken::Algorithm = name.parse().ok()?;
        matches!(
            algorithm.family(),
            AlgorithmFamily::Rsa | AlgorithmFamily::Ec
        )
        .then_some(Algorithm::Library(algorithm))
    }

    /// Whether `signature`, in base64url, is a valid signature of `message`.
    pub(super) fn verify(self, key: &DecodingKey, message: &[u8], signature: &str) -> bool {
        match self {
            Algorithm::Library(algorithm) => {
                jsonwebtoken::crypto::verify(signature, message, key, algorithm).unwrap_or(false)
            }
            Algorithm::Es512 => match (key.try_get_as_bytes(), URL_SAFE_NO_PAD.decode(signature)) {
                (Ok(point), Ok(signature)) => {
                    let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
                    key.verify(message, &signature).is_ok()
                }
                _ => false,
            },
        }
    }
}
