//! Proves possession of the cluster token with an HMAC over the sender's role and the messages exchanged so far.

use hmac::{Hmac, KeyInit as _, Mac};
use sha2::Sha256;

use crate::wire::internal as pb;

/// Length of each side's nonce.
pub const NONCE_BYTES: usize = 32;

/// The step of the join protocol for which the cluster token is proved. It is part of the HMAC, so that a proof cannot
/// be replayed in another step.
#[derive(Debug, Clone, Copy)]
pub enum Role {
    Challenge,
    Request,
    Answer,
}

impl Role {
    fn label(self) -> &'static [u8] {
        match self {
            Role::Challenge => b"mainstem join 1 challenge",
            Role::Request => b"mainstem join 1 request",
            Role::Answer => b"mainstem join 1 answer",
        }
    }
}

/// The join protocol messages exchanged so far, which the HMAC covers.
#[derive(Debug, Clone, Copy)]
pub struct Transcript<'a> {
    pub hello: &'a pb::JoinHello,
    pub challenge: &'a pb::JoinChallenge,
    /// The encoded node record from the request. Empty before the request.
    pub node: &'a [u8],
    /// The encoded body of the response. Empty before the response.
    pub accepted: &'a [u8],
}

pub fn nonce() -> bytes::Bytes {
    rand::random::<[u8; NONCE_BYTES]>().to_vec().into()
}

fn mac(token: &[u8], role: Role, transcript: Transcript<'_>) -> Option<Hmac<Sha256>> {
    // An HMAC key can have any length.
    let mut mac = Hmac::<Sha256>::new_from_slice(token).ok()?;
    let mut part = |bytes: &[u8]| {
        mac.update(&(bytes.len() as u64).to_be_bytes());
        mac.update(bytes);
    };
    part(role.label());
    part(transcript.hello.cluster_name.as_bytes());
    part(&transcript.hello.nonce);
    part(&transcript.hello.store_id);
    part(&transcript.hello.protocol.to_be_bytes());
    part(transcript.challenge.cluster_id.as_bytes());
    part(&transcript.challenge.nonce);
    part(transcript.node);
    part(transcript.accepted);
    // Version 1 of the join protocol omits an empty status, including its length.
    if !transcript.challenge.standing.is_empty() {
        part(&transcript.challenge.standing);
    }
    Some(mac)
}

pub fn prove(token: &[u8], role: Role, transcript: Transcript<'_>) -> bytes::Bytes {
    let proof = mac(token, role, transcript).map_or_else(Vec::new, |mac| mac.finalize().into_bytes().to_vec());
    proof.into()
}

pub fn verify(token: &[u8], role: Role, transcript: Transcript<'_>, proof: &[u8]) -> bool {
    mac(token, role, transcript).is_some_and(|mac| mac.verify_slice(proof).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_binds_token_role_and_transcript() {
        let hello = pb::JoinHello {
            cluster_name: "one".into(),
            nonce: nonce(),
            ..pb::JoinHello::default()
        };
        let challenge = pb::JoinChallenge {
            cluster_id: "id".into(),
            nonce: nonce(),
            ..pb::JoinChallenge::default()
        };
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: b"node",
            accepted: b"",
        };
        let proof = prove(b"secret", Role::Request, transcript);
        assert!(verify(b"secret", Role::Request, transcript, &proof));
        assert!(!verify(b"Secret", Role::Request, transcript, &proof));
        assert!(!verify(b"secret", Role::Answer, transcript, &proof));
        assert!(!verify(
            b"secret",
            Role::Request,
            Transcript {
                node: b"nod",
                ..transcript
            },
            &proof
        ));
        let other = pb::JoinChallenge {
            nonce: nonce(),
            ..challenge.clone()
        };
        let other = Transcript {
            challenge: &other,
            ..transcript
        };
        assert!(!verify(b"secret", Role::Request, other, &proof));
        let founds = pb::JoinChallenge {
            standing: bytes::Bytes::from_static(b"founds"),
            ..challenge.clone()
        };
        let founds = Transcript {
            challenge: &founds,
            ..transcript
        };
        assert!(!verify(b"secret", Role::Request, founds, &proof));
    }
}
