//! Reads JSON Web Key Sets (RFC 7517), and keeps the public keys that can verify tokens.

use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::crypto;
use crate::wire::v1;

const RSA_MODULUS_BYTES_MIN: usize = 256;

#[derive(Debug, thiserror::Error)]
pub(crate) enum KeySetError {
    /// The error of the parser could quote a secret.
    #[error("expected a JSON Web Key Set, which is a JSON object with the list `keys`")]
    Malformed,
    #[error("the key set contains a private or symmetric key; it must have only public keys")]
    Secret,
    #[error(
        "the key set has no signing key of a supported type: RSA with at least 2,048 bits, P-256, P-384 or Ed25519"
    )]
    Empty,
}

/// The members of a key that are stored.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PublicKey {
    kty: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    kid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    alg: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    crv: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    n: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    e: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    x: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    y: String,
}

impl PublicKey {
    fn decode(&self) -> Option<DecodingKey> {
        let [n, e, x, y] = [&self.n, &self.e, &self.x, &self.y].map(|text| text.trim_end_matches('='));
        let key = match (self.kty.as_str(), self.crv.as_str()) {
            ("RSA", _) => DecodingKey::from_rsa_components(n, e).ok()?,
            ("EC", "P-256" | "P-384") => DecodingKey::from_ec_components(x, y).ok()?,
            ("OKP", "Ed25519") => DecodingKey::from_ed_components(x).ok()?,
            _ => return None,
        };
        let is_complete = match key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                crypto::without_leading_zeros(n).len() >= RSA_MODULUS_BYTES_MIN && !e.is_empty()
            }
            DecodingKeyKind::SecretOrDer(_) => !x.is_empty(),
        };
        is_complete.then_some(key)
    }

    /// Returns a stored key, if it may be used with `algorithm`.
    pub fn load(stored: &v1::SigningKey, algorithm: Algorithm) -> Option<DecodingKey> {
        let key: Self = serde_json::from_str(&stored.jwk).ok()?;
        if !key.alg.is_empty() && key.alg.parse::<Algorithm>().ok() != Some(algorithm) {
            return None;
        }
        key.decode().filter(|key| key.family() == algorithm.family())
    }
}

/// Returns the usable keys of a key set, in a fixed order. Keys of other types, and keys for encryption, are skipped.
pub(crate) fn parse_key_set(json: &[u8]) -> Result<Vec<v1::SigningKey>, KeySetError> {
    #[derive(Deserialize)]
    struct KeySet {
        keys: Vec<Value>,
    }
    let set: KeySet = serde_json::from_slice(json).map_err(|_| KeySetError::Malformed)?;
    let mut keys = Vec::new();
    for member in &set.keys {
        if member.get("d").is_some() || member.get("k").is_some() {
            return Err(KeySetError::Secret);
        }
        let is_for_signing = member.get("use").is_none_or(|usage| usage == "sig");
        if let Ok(key) = PublicKey::deserialize(member)
            && is_for_signing
            && key.decode().is_some()
        {
            let jwk = serde_json::to_string(&key).expect("strings can be serialized");
            keys.push(v1::SigningKey { id: key.kid, jwk });
        }
    }
    keys.sort_by(|one, other| one.jwk.cmp(&other.jwk));
    if keys.is_empty() {
        Err(KeySetError::Empty)
    } else {
        Ok(keys)
    }
}
