//! The peer handshake.
//!
//! Each side proves that it holds the cluster token with an HMAC over both hello messages, and verifies the other's
//! identity. The token is never sent, and no session traffic is accepted before the handshake completes.

use hmac::{Hmac, KeyInit as _, Mac};
use sha2::Sha256;

use super::config::PeerConfig;
use super::known_peers::{KnownPeer, KnownPeers};
use crate::model::NodeId;
use crate::wire::internal as pb;

/// The oldest supported protocol version. Only a migration needs version 1: it replicates with the nodes that still run an
/// older binary, and reports them.
const PROTOCOL_MIN: u32 = 1;
/// The newest supported protocol version.
const PROTOCOL_MAX: u32 = 2;
const NONCE_BYTES: usize = 32;

const CALLER: &[u8] = b"mainstem peer 1 caller";
const CALLED: &[u8] = b"mainstem peer 1 called";

/// The reason why a handshake was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    #[error(
        "node {node} belongs to cluster {given:?}, but this node belongs to cluster {own:?}; check the peer address \
         and the node's data directory"
    )]
    OtherCluster { node: NodeId, given: String, own: String },
    #[error(
        "expected node {wanted} at this address, but reached node {given}: the address is out of date; correct it, \
         or wait for the cluster metadata to update"
    )]
    OtherNode { wanted: NodeId, given: NodeId },
    #[error("node {node} has a different cluster token; configure the same token on every node")]
    Token { node: NodeId },
    #[error(
        "node {node} has store id {given:032x}, but is known with store id {known:032x}: its disk was emptied or \
         replaced, and the data that it acknowledged is lost; join it as a new node and remove the old one"
    )]
    OtherStore { node: NodeId, known: u128, given: u128 },
    #[error(
        "node {node} has incarnation {given}, but incarnation {known} was seen before: it is an older copy of the \
         disk, or an outdated process; stop it and start the newest one"
    )]
    OlderIncarnation { node: NodeId, known: u64, given: u64 },
    #[error(
        "node {node} has no record of its earlier start as incarnation {known}: it runs on an older copy of its \
         disk; stop it and start the newest copy, or join it as a new node with an empty disk and remove the old one"
    )]
    DivergedHistory { node: NodeId, known: u64 },
    #[error(
        "node {node} was permanently removed from the cluster; stop it, and start it with an empty data directory to \
         reuse the machine"
    )]
    Removed { node: NodeId },
    #[error(
        "node {node} supports peer protocol versions {their_min} to {their_max}, but this node supports \
         {PROTOCOL_MIN} to {PROTOCOL_MAX}; upgrade the older node"
    )]
    Protocol {
        node: NodeId,
        their_min: u32,
        their_max: u32,
    },
    #[error("malformed handshake: {0}")]
    Malformed(&'static str),
    #[error("too many peer sessions are open")]
    Busy,
    /// The peer rejected the handshake with this message.
    #[error("rejected by the peer: {text}")]
    ByPeer { reason: pb::PeerRefusal, text: String },
}

impl HandshakeError {
    /// Encodes the error for the wire.
    pub(super) fn to_pb(&self) -> pb::PeerRefused {
        let reason = match self {
            HandshakeError::OtherCluster { .. } => pb::PeerRefusal::OtherCluster,
            HandshakeError::OtherNode { .. } => pb::PeerRefusal::OtherNode,
            HandshakeError::Token { .. } => pb::PeerRefusal::Token,
            HandshakeError::OtherStore { .. } => pb::PeerRefusal::OtherStore,
            HandshakeError::OlderIncarnation { .. } | HandshakeError::DivergedHistory { .. } => {
                pb::PeerRefusal::OlderIncarnation
            }
            HandshakeError::Removed { .. } => pb::PeerRefusal::Removed,
            HandshakeError::Protocol { .. } => pb::PeerRefusal::Protocol,
            HandshakeError::Malformed(_) => pb::PeerRefusal::Malformed,
            HandshakeError::Busy => pb::PeerRefusal::Busy,
            HandshakeError::ByPeer { reason, .. } => *reason,
        };
        pb::PeerRefused {
            reason: reason.into(),
            text: self.to_string(),
        }
    }

    /// Returns whether the peer reports that this node has been removed from the cluster.
    pub(super) fn is_removal(&self) -> bool {
        matches!(self, HandshakeError::ByPeer { reason, .. } if *reason == pb::PeerRefusal::Removed)
    }

    /// Returns whether the rejection can end without an operator. For example, a node that is being rebuilt briefly
    /// responds under its former ID.
    pub(super) fn is_transient(&self) -> bool {
        matches!(
            self.to_pb().reason(),
            pb::PeerRefusal::OtherNode | pb::PeerRefusal::Busy
        )
    }

    pub(super) fn from_pb(refused: &pb::PeerRefused) -> Self {
        HandshakeError::ByPeer {
            reason: refused.reason(),
            text: refused.text.chars().take(500).collect(),
        }
    }
}

fn hello(config: &PeerConfig, to: NodeId) -> pb::PeerHello {
    let identity = &config.identity;
    pb::PeerHello {
        cluster_id: identity.cluster_id.clone(),
        node_id: identity.node.get(),
        store_id: identity.store_id.to_be_bytes().to_vec().into(),
        incarnation: identity.incarnation,
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        nonce: rand::random::<[u8; NONCE_BYTES]>().to_vec().into(),
        to_node_id: to.get(),
        starts: identity.starts.clone(),
        has_token: !config.token.is_empty(),
        decodes_token: true,
    }
}

/// Returns the input of the HMAC that proves knowledge of the cluster token: the sender's role and both hello messages.
/// Fields added by later versions are not included.
fn transcript(role: &[u8], caller: &pb::PeerHello, called: &pb::PeerHello) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    let mut part = |bytes: &[u8]| {
        out.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        out.extend_from_slice(bytes);
    };
    part(role);
    for hello in [caller, called] {
        part(hello.cluster_id.as_bytes());
        part(&hello.node_id.to_be_bytes());
        part(&hello.store_id);
        part(&hello.incarnation.to_be_bytes());
        part(&hello.protocol_min.to_be_bytes());
        part(&hello.protocol_max.to_be_bytes());
        part(&hello.nonce);
        part(&hello.to_node_id.to_be_bytes());
        for start in &hello.starts {
            part(&start.to_be_bytes());
        }
    }
    out
}

fn mac(token: &[u8], role: &[u8], caller: &pb::PeerHello, called: &pb::PeerHello) -> Option<Hmac<Sha256>> {
    let mut mac = Hmac::<Sha256>::new_from_slice(token).ok()?;
    mac.update(&transcript(role, caller, called));
    Some(mac)
}

fn prove(token: &[u8], role: &[u8], caller: &pb::PeerHello, called: &pb::PeerHello) -> Vec<u8> {
    // An HMAC key can have any length.
    mac(token, role, caller, called).map_or_else(Vec::new, |m| m.finalize().into_bytes().to_vec())
}

fn verify(token: &[u8], role: &[u8], caller: &pb::PeerHello, called: &pb::PeerHello, proof: &[u8]) -> bool {
    mac(token, role, caller, called).is_some_and(|m| m.verify_slice(proof).is_ok())
}

/// Validates the parts of a peer's hello message that can be checked before the peer is authenticated.
fn check_hello(config: &PeerConfig, theirs: &pb::PeerHello) -> Result<(KnownPeer, u32), HandshakeError> {
    let node = NodeId::new(theirs.node_id);
    if theirs.nonce.len() != NONCE_BYTES {
        return Err(HandshakeError::Malformed("the nonce has the wrong length"));
    }
    let store_id = <[u8; 16]>::try_from(theirs.store_id.as_ref())
        .map(u128::from_be_bytes)
        .map_err(|_| HandshakeError::Malformed("the store id has the wrong length"))?;
    if theirs.cluster_id != config.identity.cluster_id {
        return Err(HandshakeError::OtherCluster {
            node,
            given: theirs.cluster_id.chars().take(100).collect(),
            own: config.identity.cluster_id.clone(),
        });
    }
    if theirs.starts.len() > crate::storage::STARTS_MAX {
        return Err(HandshakeError::Malformed("too many start records"));
    }
    let protocol = theirs.protocol_max.min(PROTOCOL_MAX);
    if protocol < theirs.protocol_min.max(PROTOCOL_MIN) {
        return Err(HandshakeError::Protocol {
            node,
            their_min: theirs.protocol_min,
            their_max: theirs.protocol_max,
        });
    }
    let peer = KnownPeer {
        node,
        store_id,
        incarnation: theirs.incarnation,
        start: theirs.starts.last().copied().unwrap_or(0),
    };
    Ok((peer, protocol))
}

fn step(step: pb::handshake::Step) -> pb::Handshake {
    pb::Handshake { step: Some(step) }
}

/// Builds the handshake message that reports a rejection.
pub(super) fn rejection(error: &HandshakeError) -> pb::Handshake {
    step(pb::handshake::Step::Refused(error.to_pb()))
}

/// The client side of a handshake.
pub(super) struct ClientHandshake {
    to: NodeId,
    own: pb::PeerHello,
}

impl ClientHandshake {
    /// Starts a handshake and returns the first message to send.
    pub fn begin(config: &PeerConfig, to: NodeId) -> (Self, pb::Handshake) {
        let own = hello(config, to);
        let first = step(pb::handshake::Step::Hello(own.clone()));
        (Self { to, own }, first)
    }

    /// Verifies the server's response to the hello. Returns the server's identity, and the message that proves that
    /// this node has the cluster token.
    pub fn welcome(
        &self,
        config: &PeerConfig,
        known: &KnownPeers,
        response: Option<pb::Handshake>,
    ) -> Result<(KnownPeer, pb::Handshake), HandshakeError> {
        let welcome = match response.and_then(|h| h.step) {
            Some(pb::handshake::Step::Welcome(welcome)) => welcome,
            Some(pb::handshake::Step::Refused(refused)) => return Err(HandshakeError::from_pb(&refused)),
            Some(_) | None => return Err(HandshakeError::Malformed("expected a welcome")),
        };
        let theirs = welcome.hello.unwrap_or_default();
        let (peer, _) = check_hello(config, &theirs)?;
        if peer.node != self.to {
            return Err(HandshakeError::OtherNode {
                wanted: self.to,
                given: peer.node,
            });
        }
        let token = &config.key_for(&theirs);
        if !verify(token, CALLED, &self.own, &theirs, &welcome.proof) {
            return Err(HandshakeError::Token { node: peer.node });
        }
        known.admit(peer, &theirs.starts)?;
        let proof = prove(token, CALLER, &self.own, &theirs);
        let proof = pb::PeerProof { proof: proof.into() };
        Ok((peer, step(pb::handshake::Step::Proof(proof))))
    }

    /// Checks the server's final message, and returns the protocol version.
    pub fn accepted(response: Option<pb::Handshake>) -> Result<u32, HandshakeError> {
        match response.and_then(|h| h.step) {
            Some(pb::handshake::Step::Accepted(accepted)) => Ok(accepted.protocol),
            Some(pb::handshake::Step::Refused(refused)) => Err(HandshakeError::from_pb(&refused)),
            Some(_) | None => Err(HandshakeError::Malformed("expected an acceptance")),
        }
    }
}

/// The server side of a handshake.
pub(super) struct ServerHandshake {
    own: pb::PeerHello,
    theirs: pb::PeerHello,
    peer: KnownPeer,
    protocol: u32,
}

impl ServerHandshake {
    /// Returns the node ID that the client claims in its hello.
    pub fn node(&self) -> NodeId {
        self.peer.node
    }

    /// Validates the client's hello message and returns the welcome message to send in response.
    pub fn hello(config: &PeerConfig, first: Option<pb::Handshake>) -> Result<(Self, pb::Handshake), HandshakeError> {
        let Some(pb::handshake::Step::Hello(theirs)) = first.and_then(|h| h.step) else {
            return Err(HandshakeError::Malformed("expected a hello"));
        };
        let (peer, protocol) = check_hello(config, &theirs)?;
        let wanted = NodeId::new(theirs.to_node_id);
        if wanted != config.identity.node {
            return Err(HandshakeError::OtherNode {
                wanted,
                given: config.identity.node,
            });
        }
        let own = hello(config, peer.node);
        let proof = prove(&config.key_for(&theirs), CALLED, &theirs, &own);
        let welcome = pb::PeerWelcome {
            hello: Some(own.clone()),
            proof: proof.into(),
        };
        let called = Self {
            own,
            theirs,
            peer,
            protocol,
        };
        Ok((called, step(pb::handshake::Step::Welcome(welcome))))
    }

    /// Verifies that the client has the cluster token. Returns the client's identity and the final message to send.
    pub fn proof(
        &self,
        config: &PeerConfig,
        known: &KnownPeers,
        response: Option<pb::Handshake>,
    ) -> Result<(KnownPeer, pb::Handshake), HandshakeError> {
        let proof = match response.and_then(|h| h.step) {
            Some(pb::handshake::Step::Proof(proof)) => proof.proof,
            Some(pb::handshake::Step::Refused(refused)) => return Err(HandshakeError::from_pb(&refused)),
            Some(_) | None => return Err(HandshakeError::Malformed("expected a proof")),
        };
        let token = &config.key_for(&self.theirs);
        if !verify(token, CALLER, &self.theirs, &self.own, &proof) {
            return Err(HandshakeError::Token { node: self.peer.node });
        }
        known.admit(self.peer, &self.theirs.starts)?;
        let accepted = pb::PeerAccepted {
            protocol: self.protocol,
        };
        Ok((self.peer, step(pb::handshake::Step::Accepted(accepted))))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::super::config::PeerIdentity;
    use super::super::known_peers::{NoMemory, PeerMemory};
    use super::*;

    fn config(node: u64) -> PeerConfig {
        let identity = PeerIdentity {
            cluster_id: "one".into(),
            node: NodeId::new(node),
            store_id: u128::from(node) << 64,
            incarnation: 10,
            starts: Vec::new(),
        };
        PeerConfig::new(identity, "secret")
    }

    fn known() -> KnownPeers {
        KnownPeers::new(Arc::new(NoMemory))
    }

    /// Runs a handshake and returns the results of the client and the server.
    fn run_handshake(
        caller: (&PeerConfig, &KnownPeers),
        called: (&PeerConfig, &KnownPeers),
        to: u64,
    ) -> (Result<KnownPeer, HandshakeError>, Result<KnownPeer, HandshakeError>) {
        let (first, hello) = ClientHandshake::begin(caller.0, NodeId::new(to));
        let (second, welcome) = match ServerHandshake::hello(called.0, Some(hello)) {
            Ok(both) => both,
            Err(error) => {
                let result = first.welcome(caller.0, caller.1, Some(rejection(&error)));
                return (result.map(|(peer, _)| peer), Err(error));
            }
        };
        let (peer, proof) = match first.welcome(caller.0, caller.1, Some(welcome)) {
            Ok(both) => both,
            Err(error) => {
                let result = second.proof(called.0, called.1, Some(rejection(&error)));
                return (Err(error), result.map(|(peer, _)| peer));
            }
        };
        match second.proof(called.0, called.1, Some(proof)) {
            Ok((other, accepted)) => (ClientHandshake::accepted(Some(accepted)).map(|_| peer), Ok(other)),
            Err(error) => (
                ClientHandshake::accepted(Some(rejection(&error))).map(|_| peer),
                Err(error),
            ),
        }
    }

    #[test]
    fn handshake_succeeds_within_a_cluster() {
        let (one, two) = (config(1), config(2));
        let (caller, called) = run_handshake((&one, &known()), (&two, &known()), 2);
        assert_eq!(caller.unwrap().node, NodeId::new(2));
        assert_eq!(called.unwrap().store_id, 1 << 64);
    }

    #[test]
    fn both_sides_report_the_rejection_reason() {
        let one = config(1);
        let mut cluster = config(2);
        cluster.identity.cluster_id = "two".into();
        let mut token = config(2);
        token.token = b"guess".to_vec();
        let other_node = config(3);
        for (two, reason) in [
            (cluster, pb::PeerRefusal::OtherCluster),
            (token, pb::PeerRefusal::Token),
            (other_node, pb::PeerRefusal::OtherNode),
        ] {
            let known = (known(), known());
            let (caller, called) = run_handshake((&one, &known.0), (&two, &known.1), 2);
            let (caller, called) = (caller.unwrap_err(), called.unwrap_err());
            assert_eq!(caller.to_pb().reason(), reason, "{caller}");
            assert_eq!(called.to_pb().reason(), reason, "{called}");
            assert!(
                known.0.all().is_empty() && known.1.all().is_empty(),
                "an unauthenticated peer was recorded"
            );
        }
    }

    #[test]
    fn older_incarnation_and_other_store_are_rejected() {
        let (one, mut two) = (config(1), config(2));
        let seen = known();
        run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap();
        two.identity.incarnation = 12;
        run_handshake((&two, &known()), (&one, &seen), 1).1.unwrap();
        two.identity.incarnation = 11;
        let error = run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap_err();
        assert!(
            matches!(
                error,
                HandshakeError::OlderIncarnation {
                    known: 12,
                    given: 11,
                    ..
                }
            ),
            "{error}"
        );
        let error = run_handshake((&two, &known()), (&one, &seen), 1).1.unwrap_err();
        assert!(matches!(error, HandshakeError::OlderIncarnation { .. }), "{error}");
        two.identity.incarnation = 13;
        two.identity.store_id = 7;
        let error = run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap_err();
        assert!(matches!(error, HandshakeError::OtherStore { .. }), "{error}");
        two.identity.store_id = 2 << 64;
        run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap();
        assert_eq!(seen.all().iter().map(|p| p.incarnation).collect::<Vec<_>>(), [13]);
    }

    /// An old copy of a disk can reach any start count (incarnation) by being restarted, but it cannot know the random
    /// ID of a start that happened after the copy was made.
    #[test]
    fn older_disk_copy_is_rejected_after_any_restarts() {
        let (one, mut two) = (config(1), config(2));
        let seen = known();
        two.identity.starts = vec![71, 72];
        run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap();
        let mut copy = two.clone();
        (two.identity.incarnation, two.identity.starts) = (11, vec![71, 72, 73]);
        run_handshake((&two, &known()), (&one, &seen), 1).1.unwrap();
        run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap();
        for start in 0..5 {
            copy.identity.incarnation += 1;
            copy.identity.starts.push(80 + start);
            let error = run_handshake((&one, &seen), (&copy, &known()), 2).0.unwrap_err();
            assert!(
                matches!(error, HandshakeError::DivergedHistory { known: 11, .. }),
                "{error}"
            );
            let error = run_handshake((&copy, &known()), (&one, &seen), 1).1.unwrap_err();
            assert_eq!(error.to_pb().reason(), pb::PeerRefusal::OlderIncarnation, "{error}");
        }
        // The original disk is still accepted, even after starts that this node has not seen.
        (two.identity.incarnation, two.identity.starts) = (14, vec![72, 73, 74, 75, 76]);
        run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap();
        // A start that is too old to be in the peer's list of recent starts is not required.
        (two.identity.incarnation, two.identity.starts) = (20, vec![78, 79]);
        run_handshake((&one, &seen), (&two, &known()), 2).0.unwrap();
    }

    #[test]
    fn peer_without_common_protocol_is_rejected() {
        let (one, two) = (config(1), config(2));
        let (_, hello) = ClientHandshake::begin(&one, NodeId::new(2));
        let Some(pb::handshake::Step::Hello(mut hello)) = hello.step else {
            panic!("not a hello");
        };
        (hello.protocol_min, hello.protocol_max) = (PROTOCOL_MAX + 1, PROTOCOL_MAX + 4);
        let error = ServerHandshake::hello(&two, Some(step(pb::handshake::Step::Hello(hello))))
            .err()
            .unwrap();
        assert!(matches!(error, HandshakeError::Protocol { .. }), "{error}");
    }

    /// Reflecting the server's proof, or replaying one from another handshake, does not authenticate a client.
    #[test]
    fn proofs_cannot_be_reflected_or_replayed() {
        let (one, two) = (config(1), config(2));
        let (first, hello) = ClientHandshake::begin(&one, NodeId::new(2));
        let (second, welcome) = ServerHandshake::hello(&two, Some(hello)).unwrap();
        let (_, proof) = first.welcome(&one, &known(), Some(welcome.clone())).unwrap();
        let Some(pb::handshake::Step::Welcome(inner)) = welcome.step else {
            panic!("not a welcome");
        };
        let reflected = step(pb::handshake::Step::Proof(pb::PeerProof { proof: inner.proof }));
        assert!(second.proof(&two, &known(), Some(reflected)).is_err());
        let (_, hello) = ClientHandshake::begin(&one, NodeId::new(2));
        let (third, _) = ServerHandshake::hello(&two, Some(hello)).unwrap();
        assert!(third.proof(&two, &known(), Some(proof.clone())).is_err());
        assert!(second.proof(&two, &known(), Some(proof)).is_ok());
        assert!(second.proof(&two, &known(), None).is_err());
    }

    #[test]
    fn empty_token_is_accepted_only_if_allowed() {
        let mut config = config(1);
        config.token.clear();
        assert!(config.check().is_err());
        config.allow_empty_token = true;
        assert!(config.check().is_ok());
    }

    #[test]
    fn optional_token_works_with_peers_that_have_it_or_none() {
        let with = |node, token: &str, allow_empty_token| PeerConfig {
            token: token.into(),
            allow_empty_token,
            ..config(node)
        };
        for (one, two, connects) in [
            (with(1, "secret", true), with(2, "", true), true),
            (with(1, "secret", true), with(2, "secret", true), true),
            (with(1, "secret", true), with(2, "secret", false), true),
            (with(1, "secret", true), with(2, "guess", true), false),
            (with(1, "secret", false), with(2, "", true), false),
        ] {
            for (caller, called, to) in [(&one, &two, 2), (&two, &one, 1)] {
                let (first, second) = run_handshake((caller, &known()), (called, &known()), to);
                assert_eq!(
                    (first.is_ok(), second.is_ok()),
                    (connects, connects),
                    "{caller:?} {called:?}"
                );
            }
        }
    }

    const MARKED: &str = "\u{feff}secret\r\n";

    #[test]
    fn byte_order_mark_is_not_part_of_the_token() {
        let (one, mut two) = (config(1), config(2));
        two.token = MARKED.into();
        for (caller, called, to) in [(&one, &two, 2), (&two, &one, 1)] {
            let (first, second) = run_handshake((caller, &known()), (called, &known()), to);
            assert!(first.is_ok() && second.is_ok(), "{first:?} {second:?}");
        }
    }

    #[test]
    fn peer_that_does_not_decode_its_token_file_connects() {
        let (mut one, key) = (config(1), MARKED.trim_ascii().as_bytes());
        one.token = MARKED.into();
        let mut theirs = hello(&config(2), NodeId::new(1));
        theirs.decodes_token = false;

        let first = step(pb::handshake::Step::Hello(theirs.clone()));
        let (server, welcome) = ServerHandshake::hello(&one, Some(first)).unwrap();
        let Some(pb::handshake::Step::Welcome(welcome)) = welcome.step else {
            panic!("expected a welcome");
        };
        assert!(verify(key, CALLED, &theirs, &server.own, &welcome.proof));
        let proof = prove(key, CALLER, &theirs, &server.own).into();
        let proof = step(pb::handshake::Step::Proof(pb::PeerProof { proof }));
        server.proof(&one, &known(), Some(proof)).unwrap();

        let (client, _) = ClientHandshake::begin(&one, NodeId::new(2));
        let welcome = step(pb::handshake::Step::Welcome(pb::PeerWelcome {
            proof: prove(key, CALLED, &client.own, &theirs).into(),
            hello: Some(theirs),
        }));
        client.welcome(&one, &known(), Some(welcome)).unwrap();
    }

    #[derive(Default)]
    struct TestMemory(Mutex<Vec<KnownPeer>>);

    impl PeerMemory for TestMemory {
        fn load(&self) -> Vec<KnownPeer> {
            self.0.lock().clone()
        }

        fn remember(&self, peer: KnownPeer) {
            self.0.lock().push(peer);
        }
    }

    #[test]
    fn known_peers_survive_a_restart() {
        let (one, mut two) = (config(1), config(2));
        let kept = Arc::new(TestMemory::default());
        let first = KnownPeers::new(kept.clone());
        run_handshake((&one, &first), (&two, &known()), 2).0.unwrap();
        run_handshake((&one, &first), (&two, &known()), 2).0.unwrap();
        assert_eq!(kept.0.lock().len(), 1, "an unchanged peer is not stored again");
        two.identity.incarnation = 9;
        let second = KnownPeers::new(kept);
        assert!(run_handshake((&one, &second), (&two, &known()), 2).0.is_err());
    }

    #[test]
    fn repeated_error_is_logged_once() {
        let known = known();
        assert!(known.should_log(NodeId::new(1), "calls", "text"));
        assert!(!known.should_log(NodeId::new(1), "calls", "text"));
        assert!(known.should_log(NodeId::new(1), "calls", "another"));
        assert!(known.should_log(NodeId::new(1), "called", "another"));
        known.clear_error(NodeId::new(1), "calls");
        assert!(known.should_log(NodeId::new(1), "calls", "another"));
    }
}
