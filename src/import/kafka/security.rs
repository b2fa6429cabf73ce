//! TLS and SASL for the connections to a Kafka cluster.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use ring::rand::SystemRandom;
use ring::{digest, hmac, pbkdf2};
use tokio_rustls::TlsConnector;

use super::Error;

/// Kafka's bounds for SCRAM.
const ITERATIONS: std::ops::RangeInclusive<u32> = 4_096..=16_384;

/// How to connect to the brokers.
#[derive(Default)]
#[non_exhaustive]
pub struct SourceOptions {
    /// Whether to use TLS even without `ca` and `identity`.
    pub tls: bool,
    /// The CA of the brokers, instead of the system's.
    pub ca: Option<PathBuf>,
    /// A client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    pub login: Option<Login>,
}

/// A SASL mechanism.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Mechanism {
    Plain,
    ScramSha256,
    ScramSha512,
}

impl Mechanism {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
        }
    }
}

/// The credentials of a Kafka user.
#[non_exhaustive]
pub struct Login {
    pub mechanism: Mechanism,
    pub user: String,
    password: String,
}

impl Login {
    pub fn new(mechanism: Mechanism, user: String, password: String) -> Self {
        Self {
            mechanism,
            user,
            password,
        }
    }

    /// Authenticates the user. `exchange` sends a message, and returns the broker's reply.
    pub(super) async fn run(
        &self,
        mut exchange: impl AsyncFnMut(String) -> Result<String, Error>,
    ) -> Result<(), Error> {
        let (derivation, signature) = match self.mechanism {
            Mechanism::Plain => return exchange(format!("\0{}\0{}", self.user, self.password)).await.map(drop),
            Mechanism::ScramSha256 => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
            Mechanism::ScramSha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
        };
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(signature, key), text.as_bytes());
        let invalid = |what: &str| Error::Source(format!("the broker's SCRAM message has an invalid {what}"));

        // The steps and names are those of RFC 5802, section 3.
        let random = ring::rand::generate::<[u8; 24]>(&SystemRandom::new());
        let own_nonce = BASE64.encode(
            random
                .map_err(|_| Error::Source("no random numbers".to_owned()))?
                .expose(),
        );
        let client_first = format!("n={},r={own_nonce}", self.user.replace('=', "=3D").replace(',', "=2C"));
        let server_first = exchange(format!("n,,{client_first}")).await?;
        let nonce = attribute(&server_first, "r=").filter(|nonce| nonce.starts_with(&own_nonce));
        let salt = attribute(&server_first, "s=").and_then(|salt| BASE64.decode(salt).ok());
        let iterations = attribute(&server_first, "i=").and_then(|count| count.parse::<NonZeroU32>().ok());
        let iterations = iterations.filter(|count| ITERATIONS.contains(&count.get()));

        let mut salted = vec![0; signature.digest_algorithm().output_len()];
        let (iterations, salt) = (
            iterations.ok_or_else(|| invalid("count"))?,
            salt.ok_or_else(|| invalid("salt"))?,
        );
        pbkdf2::derive(derivation, iterations, &salt, self.password.as_bytes(), &mut salted);
        let client_final = format!("c=biws,r={}", nonce.ok_or_else(|| invalid("nonce"))?);
        let auth_message = format!("{client_first},{server_first},{client_final}");
        let client_key = sign(&salted, "Client Key");
        let stored_key = digest::digest(signature.digest_algorithm(), client_key.as_ref());
        let client_signature = sign(stored_key.as_ref(), &auth_message);
        let proof = client_key.as_ref().iter().zip(client_signature.as_ref());
        let proof = BASE64.encode(Vec::from_iter(proof.map(|(key, signature)| key ^ signature)));
        let server_final = exchange(format!("{client_final},p={proof}")).await?;

        let expected = BASE64.encode(sign(sign(&salted, "Server Key").as_ref(), &auth_message));
        if attribute(&server_final, "v=") != Some(&expected) {
            return Err(invalid("signature"));
        }
        Ok(())
    }
}

fn attribute<'a>(message: &'a str, prefix: &str) -> Option<&'a str> {
    message.split(',').find_map(|part| part.strip_prefix(prefix))
}

impl SourceOptions {
    pub(super) fn connector(&self) -> Result<Option<TlsConnector>, Error> {
        if !self.tls && self.ca.is_none() && self.identity.is_none() {
            return Ok(None);
        }
        let config = crate::tls::config(self.ca.as_deref(), self.identity.as_ref())
            .map_err(|(path, error)| Error::InvalidOption(format!("{}: {error}", path.display())))?;
        Ok(Some(TlsConnector::from(Arc::new(config))))
    }
}
