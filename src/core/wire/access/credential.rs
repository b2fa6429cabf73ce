//! The IDs and names of credentials.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};

use crate::wire::v1::{self, credential::Kind};

fn derived_id(prefix: &str, name: &str) -> String {
    let mut id = prefix.to_owned();
    for byte in &Sha256::digest(name.as_bytes())[..6] {
        let _ = write!(id, "{byte:02x}");
    }
    id
}

/// Returns the ID of the credential with this match. IDs are short, so compare the match after a lookup by ID.
pub fn token_match_id(token: &v1::TokenMatch) -> String {
    derived_id("tok-", &[&*token.issuer, &*token.claim, &*token.value].join("\0"))
}

/// Returns the ID of a credential. That of a certificate or a token match is derived, and cannot be the ID of a key.
pub fn credential_id(credential: &v1::Credential) -> String {
    match &credential.kind {
        Some(Kind::Nkey(nkey)) => nkey.clone(),
        Some(Kind::CertificateName(name)) => derived_id("cert-", name),
        Some(Kind::Token(token)) => token_match_id(token),
        Some(Kind::KeySha256(_)) | None => credential.id.clone(),
    }
}

/// Returns the name of a certificate, or the text of a token match. Such a credential contains no secret, so it can be
/// registered again after its removal.
pub fn credential_name(credential: &v1::Credential) -> Option<String> {
    match &credential.kind {
        Some(Kind::CertificateName(name)) => Some(name.clone()),
        Some(Kind::Token(token)) => Some(token.to_string()),
        Some(Kind::KeySha256(_) | Kind::Nkey(_)) | None => None,
    }
}

pub fn token_match(credential: &v1::Credential) -> Option<&v1::TokenMatch> {
    match &credential.kind {
        Some(Kind::Token(token)) => Some(token),
        Some(Kind::KeySha256(_) | Kind::CertificateName(_) | Kind::Nkey(_)) | None => None,
    }
}
