//! Stateless session tokens for the console.
//!
//! A token has the form `KEY_ID.EXPIRES_US.SIGNATURE`. The signature covers the hash of the API key with which the user
//! logged in, so a token is valid only while that key is registered.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// The time for which a console session is valid.
pub const SESSION_LIFETIME: Duration = Duration::from_hours(12);

/// A parsed token whose signature has not been verified.
pub(super) struct SessionToken<'a> {
    pub key_id: &'a str,
    pub expires_us: u64,
    signature: Vec<u8>,
}

fn mac(secret: &[u8; 32], key_sha256: &[u8; 32], expires_us: u64) -> Hmac<Sha256> {
    let mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC accepts keys of any length");
    mac.chain_update(b"mainstem console session")
        .chain_update(key_sha256)
        .chain_update(expires_us.to_be_bytes())
}

impl<'a> SessionToken<'a> {
    pub fn issue(secret: &[u8; 32], key_id: &str, key_sha256: &[u8; 32], expires_us: u64) -> String {
        let signature = mac(secret, key_sha256, expires_us).finalize().into_bytes();
        format!("{key_id}.{expires_us}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    pub fn parse(text: &'a str) -> Option<Self> {
        let (key_id, rest) = text.split_once('.')?;
        let (expires_us, signature) = rest.split_once('.')?;
        Some(Self {
            key_id,
            expires_us: expires_us.parse().ok()?,
            signature: URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    pub fn is_signed(&self, secret: &[u8; 32], key_sha256: &[u8; 32]) -> bool {
        let mac = mac(secret, key_sha256, self.expires_us);
        mac.verify_slice(&self.signature).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_binds_secret_key_and_expiry() {
        let (secret, key) = ([1; 32], [2; 32]);
        let is_valid = |text: &str, secret, key| SessionToken::parse(text).is_some_and(|t| t.is_signed(secret, key));
        let token = SessionToken::issue(&secret, "k7f3q9", &key, 1_000);
        assert!(is_valid(&token, &secret, &key));
        assert!(!is_valid(&token, &[3; 32], &key));
        assert!(!is_valid(&token, &secret, &[3; 32]));
        assert!(!is_valid(&token.replace(".1000.", ".9000."), &secret, &key));
        assert!(!is_valid("k7f3q9.1000.", &secret, &key));
    }
}
