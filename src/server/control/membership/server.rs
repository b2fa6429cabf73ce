//! The server side of the join protocol. Also rejects peer traffic that reaches a node before it has joined.

use std::pin::Pin;
use std::sync::{Arc, Weak};

use data_encoding::HEXLOWER;
use futures_util::{Stream, stream};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use super::bootstrap::UnjoinedNode;
use super::proof::{self, Role, Transcript};
use super::registrar::Registrar;
use super::wait_reason::DETAILS_SEPARATOR;
use super::{PROTOCOL_VERSION, STEP_TIMEOUT};
use crate::base::cluster_token;
use crate::machine::MetaRejection;
use crate::model::NodeId;
use crate::wire::internal as pb;
use crate::wire::v1::AccessMode;
use crate::{AdminError, Control};
use pb::join_frame::Step;

/// Maximum number of concurrent joins.
const JOINS_MAX: usize = 32;
/// Maximum size of a message of the join protocol, in bytes.
const FRAME_BYTES_MAX: usize = 64 << 10;

/// The gRPC service for joining. Clones share their state.
#[derive(Clone)]
pub struct JoinServer(Arc<Inner>);

struct Inner {
    side: Membership,
    cluster_name: String,
    token: Vec<u8>,
    permits: Arc<Semaphore>,
}

/// Where a node's cluster token comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenOrigin {
    /// The operator chose the token, or there is none.
    Configured,
    /// The founder generated the token. Until the cluster is closed, members give it to the nodes that join.
    Generated,
}

/// The membership state of the responding node.
enum Membership {
    Member {
        control: Weak<Control>,
        cluster_id: String,
        token_origin: TokenOrigin,
    },
    /// The node is not in a cluster yet and cannot admit others.
    Unjoined(Arc<UnjoinedNode>),
}

/// The message that the server expects next from a joining node.
enum ExchangeState {
    Hello,
    Request(pb::JoinHello, Box<pb::JoinChallenge>),
    Done,
}

struct Exchange {
    inner: Arc<Inner>,
    inbound: Streaming<pb::JoinFrame>,
    at: ExchangeState,
    _permit: OwnedSemaphorePermit,
}

fn rejection(text: impl Into<String>, retry: bool) -> Step {
    Step::Refused(pb::JoinRefused {
        text: text.into(),
        retry,
    })
}

impl JoinServer {
    /// Creates the service for a cluster member.
    pub fn new(
        control: &Arc<Control>,
        cluster_id: String,
        cluster_name: String,
        token: Vec<u8>,
        token_origin: TokenOrigin,
    ) -> Self {
        let side = Membership::Member {
            control: Arc::downgrade(control),
            cluster_id,
            token_origin,
        };
        Self::with_membership(side, cluster_name, token)
    }

    /// Creates the service for a node that is not in a cluster yet.
    pub fn unjoined(seeker: &Arc<UnjoinedNode>, cluster_name: String, token: Vec<u8>) -> Self {
        Self::with_membership(Membership::Unjoined(seeker.clone()), cluster_name, token)
    }

    fn with_membership(side: Membership, cluster_name: String, token: Vec<u8>) -> Self {
        Self(Arc::new(Inner {
            side,
            cluster_name,
            token,
            permits: Arc::new(Semaphore::new(JOINS_MAX)),
        }))
    }

    /// Returns the service to add to the peer listener.
    pub fn service(&self) -> pb::joining_server::JoiningServer {
        pb::joining_server::JoiningServer::new(self.clone()).max_decoding_message_size(FRAME_BYTES_MAX)
    }
}

impl pb::joining_server::Joining for JoinServer {
    type JoinStream = Pin<Box<dyn Stream<Item = Result<pb::JoinFrame, Status>> + Send>>;

    async fn join(&self, request: Request<Streaming<pb::JoinFrame>>) -> Result<Response<Self::JoinStream>, Status> {
        let place = self.0.permits.clone().try_acquire_owned();
        let exchange = Exchange {
            inner: self.0.clone(),
            inbound: request.into_inner(),
            at: ExchangeState::Hello,
            _permit: place
                .map_err(|_| Status::resource_exhausted("too many nodes are joining at the same time; try again"))?,
        };
        // Each poll of the response stream advances the exchange by one step.
        let frames = stream::unfold(exchange, |mut exchange| async move {
            let step = exchange.step().await?;
            Some((Ok(pb::JoinFrame { step: Some(step) }), exchange))
        });
        Ok(Response::new(Box::pin(frames)))
    }
}

impl Exchange {
    async fn step(&mut self) -> Option<Step> {
        let at = std::mem::replace(&mut self.at, ExchangeState::Done);
        if matches!(at, ExchangeState::Done) {
            return None;
        }
        let frame = tokio::time::timeout(STEP_TIMEOUT, self.inbound.message()).await.ok()?;
        match (at, frame.ok()??.step?) {
            (ExchangeState::Hello, Step::Hello(hello)) => Some(self.hello(hello)),
            (ExchangeState::Request(hello, challenge), Step::Request(request)) => {
                Some(self.inner.request(&hello, &challenge, &request).await)
            }
            (_, Step::Refused(theirs)) => {
                let text: String = theirs.text.chars().take(500).collect();
                tracing::warn!(text, "a joining node aborted the handshake");
                None
            }
            (
                ExchangeState::Hello | ExchangeState::Request(..) | ExchangeState::Done,
                Step::Hello(_) | Step::Challenge(_) | Step::Request(_) | Step::Answer(_),
            ) => Some(rejection("unexpected message in the join protocol", false)),
        }
    }

    fn hello(&mut self, hello: pb::JoinHello) -> Step {
        let inner = &self.inner;
        if hello.protocol != PROTOCOL_VERSION || hello.nonce.len() != proof::NONCE_BYTES || hello.store_id.len() != 16 {
            return rejection(
                format!(
                    "the contacted node uses version {PROTOCOL_VERSION} of the join protocol, and the joining node uses \
                     version {}: upgrade the older node first",
                    hello.protocol
                ),
                false,
            );
        }
        if hello.cluster_name != inner.cluster_name {
            let given: String = hello.cluster_name.chars().take(100).collect();
            return rejection(
                format!(
                    "the contacted node belongs to cluster {:?}, not {given:?}: correct --join or --cluster-name",
                    inner.cluster_name
                ),
                false,
            );
        }
        let (cluster_id, standing) = inner.side.status();
        if inner.gives_token(&hello) {
            match standing.access_mode() {
                AccessMode::Open | AccessMode::Watched => {}
                AccessMode::Unspecified => return rejection("it does not serve requests yet", true),
                AccessMode::Closed => {
                    return rejection(
                        "the cluster is closed, so a new node needs its token: copy the file `token` from the data \
                         directory of a member, and pass it with --token-file",
                        false,
                    );
                }
            }
        }
        let mut challenge = pb::JoinChallenge {
            cluster_id,
            nonce: proof::nonce(),
            proof: bytes::Bytes::new(),
            standing: standing.encode_to_vec().into(),
            decodes_token: true,
        };
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: b"",
            accepted: b"",
        };
        challenge.proof = proof::prove(&inner.proof_key(&hello), Role::Challenge, transcript);
        self.at = ExchangeState::Request(hello, Box::new(challenge.clone()));
        Step::Challenge(challenge)
    }
}

impl Membership {
    /// Returns the cluster id (empty if there is none) and this node's join status.
    fn status(&self) -> (String, pb::JoinStanding) {
        match self {
            Membership::Member {
                control, cluster_id, ..
            } => {
                let control = control.upgrade();
                let access = control.as_ref().and_then(|control| control.current_access());
                let standing = pb::JoinStanding {
                    node_id: control.map_or(0, |control| control.local.facts.node.get()),
                    access_mode: access.map_or(AccessMode::Unspecified, |access| access.mode()).into(),
                    ..pb::JoinStanding::default()
                };
                (cluster_id.clone(), standing)
            }
            Membership::Unjoined(seeker) => (String::new(), seeker.status()),
        }
    }
}

impl Inner {
    /// Returns whether the joining node expects this node to give it the generated token.
    fn gives_token(&self, hello: &pb::JoinHello) -> bool {
        let is_generated = matches!(
            self.side,
            Membership::Member {
                token_origin: TokenOrigin::Generated,
                ..
            }
        );
        hello.wants_token && is_generated
    }

    /// Returns the key that the proofs of an exchange use.
    fn proof_key(&self, hello: &pb::JoinHello) -> Vec<u8> {
        if self.gives_token(hello) {
            Vec::new()
        } else {
            cluster_token::key(&self.token, hello.decodes_token)
        }
    }

    async fn request(&self, hello: &pb::JoinHello, challenge: &pb::JoinChallenge, request: &pb::JoinRequest) -> Step {
        let transcript = Transcript {
            hello,
            challenge,
            node: &request.node,
            accepted: b"",
        };
        if !proof::verify(&self.proof_key(hello), Role::Request, transcript, &request.proof) {
            tracing::warn!("rejected a joining node that has a different token");
            return rejection(
                "the tokens differ: all nodes of a cluster must use the same token; pass the cluster's token with \
                 --token-file",
                false,
            );
        }
        let Ok(mut node) = pb::JoinNode::decode(request.node.clone()) else {
            return rejection("cannot decode the joining node's record", false);
        };
        if node.store_id != HEXLOWER.encode(&hello.store_id) {
            return rejection("the joining node sent two different store ids", false);
        }
        let control = match &self.side {
            Membership::Member { control, .. } => control.upgrade(),
            Membership::Unjoined(_) => return rejection("it is not in a cluster yet", true),
        };
        let Some(control) = control else {
            return rejection("the contacted node is stopping", true);
        };
        if control.mode_conflict().is_some() {
            return rejection("it does not serve requests yet", true);
        }
        let former = (node.former_node_id, node.former_store_id.clone());
        let (name, rejoin) = (node.name.clone(), std::mem::take(&mut node.rejoin));
        let registrar = Registrar::new(&control);
        let admitted = async {
            registrar.require_verified_copies(former.0).await?;
            registrar
                .remove_previous_identity(former.0, &former.1, &node.store_id)
                .await?;
            if rejoin {
                registrar.remove_predecessor(&node).await?;
            }
            registrar.admit_node(node).await
        };
        match admitted.await {
            Ok(mut accepted) => {
                if self.gives_token(hello) {
                    accepted.token = String::from_utf8_lossy_owned(cluster_token::key(&self.token, true));
                }
                let accepted = accepted.encode_to_vec();
                let transcript = Transcript {
                    accepted: &accepted,
                    ..transcript
                };
                Step::Answer(pb::JoinAnswer {
                    proof: proof::prove(&self.proof_key(hello), Role::Answer, transcript),
                    accepted: accepted.into(),
                })
            }
            // Retryable: the quorum may recover when offline nodes return.
            Err(AdminError::Refused(
                refusal @ (MetaRejection::WouldBreakQuorum { .. } | MetaRejection::InFlight { .. }),
            )) => rejection(
                format!(
                    "the node's previous identity cannot be removed yet, because a Raft group has no up-to-date \
                     quorum without it; start any offline nodes. If its data was the only copy, restore it from a \
                     backup, or accept the loss with `mainstem node remove {} --force \
                     --accept-loss`{DETAILS_SEPARATOR}{refusal}",
                    control
                        .view()
                        .node(NodeId::new(former.0))
                        .map_or(name, |node| node.name)
                ),
                true,
            ),
            // Retryable: the node is admitted once the other node is renamed or removed.
            Err(AdminError::Refused(refusal @ MetaRejection::NodeNameTaken { .. })) => {
                rejection(refusal.to_string(), true)
            }
            // Retryable, so that the cloned node does not exit. Otherwise repeated restarts would raise its incarnation
            // (start count) until it appeared to be a newer start of the original node.
            Err(AdminError::Refused(refusal @ MetaRejection::StoreTaken { .. })) => {
                rejection(refusal.to_string(), true)
            }
            Err(AdminError::Refused(refusal)) => rejection(refusal.to_string(), false),
            Err(error) => rejection(error.to_string(), true),
        }
    }
}

/// The peer service of a node that is not in a cluster yet. Rejects peers that expect a cluster member at this address.
#[derive(Debug, Clone, Copy)]
pub struct NoPeer;

impl NoPeer {
    /// Returns the service to add to the peer listener.
    pub fn service() -> pb::peer_server::PeerServer {
        pb::peer_server::PeerServer::new(NoPeer)
    }

    fn status() -> Status {
        Status::failed_precondition(
            "the node at this address is not in a cluster: its data directory is new or was emptied, and it is \
             trying to join",
        )
    }
}

impl pb::peer_server::Peer for NoPeer {
    type SessionStream = stream::Empty<Result<pb::PeerFrame, Status>>;
    type SnapshotStream = stream::Empty<Result<pb::SnapshotFrame, Status>>;

    async fn session(&self, _: Request<Streaming<pb::PeerFrame>>) -> Result<Response<Self::SessionStream>, Status> {
        Err(NoPeer::status())
    }

    async fn snapshot(
        &self,
        _: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(NoPeer::status())
    }
}
