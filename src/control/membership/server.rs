//! The member's side of joining; and the answers of a node that is in no cluster yet to nodes that take it for a
//! member.

use std::pin::Pin;
use std::sync::{Arc, Weak};

use futures_util::{Stream, stream};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use super::founding::Seeker;
use super::proof::{self, Role, Transcript};
use super::{PROTOCOL, STEP_MAX};
use crate::control::{AdminError, Control, odd_answer};
use crate::machine::{MetaOutcome, MetaRefusal};
use crate::wire::internal as pb;
use pb::join_frame::Step;

/// Nodes that join at a time.
const JOINS_MAX: usize = 32;
/// A request is small.
const FRAME_BYTES_MAX: usize = 64 << 10;
/// How often a new id is chosen when another node took the one before.
const ATTEMPTS_MAX: usize = 16;

/// The joining service. Clones share their state.
#[derive(Clone)]
pub struct JoinServer(Arc<Inner>);

struct Inner {
    side: Side,
    cluster_name: String,
    token: Vec<u8>,
    places: Arc<Semaphore>,
}

/// The kind of node that answers.
enum Side {
    Member {
        control: Weak<Control>,
        cluster_id: String,
    },
    /// A node that is in no cluster yet: it admits nobody.
    Outside(Arc<Seeker>),
}

/// The state of an exchange.
enum At {
    Hello,
    Request(pb::JoinHello, Box<pb::JoinChallenge>),
    Over,
}

struct Exchange {
    inner: Arc<Inner>,
    inbound: Streaming<pb::JoinFrame>,
    at: At,
    _place: OwnedSemaphorePermit,
}

fn refused(text: impl Into<String>, retry: bool) -> Step {
    Step::Refused(pb::JoinRefused {
        text: text.into(),
        retry,
    })
}

impl JoinServer {
    /// The service of a member.
    pub fn new(control: &Arc<Control>, cluster_id: String, cluster_name: String, token: Vec<u8>) -> Self {
        let control = Arc::downgrade(control);
        Self::of(Side::Member { control, cluster_id }, cluster_name, token)
    }

    /// The service of a node that is in no cluster yet.
    pub fn outside(seeker: &Arc<Seeker>, cluster_name: String, token: Vec<u8>) -> Self {
        Self::of(Side::Outside(seeker.clone()), cluster_name, token)
    }

    fn of(side: Side, cluster_name: String, token: Vec<u8>) -> Self {
        Self(Arc::new(Inner {
            side,
            cluster_name,
            token,
            places: Arc::new(Semaphore::new(JOINS_MAX)),
        }))
    }

    /// To be added to the routes of the peer listener.
    pub fn service(&self) -> pb::joining_server::JoiningServer<JoinServer> {
        pb::joining_server::JoiningServer::new(self.clone()).max_decoding_message_size(FRAME_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl pb::joining_server::Joining for JoinServer {
    type JoinStream = Pin<Box<dyn Stream<Item = Result<pb::JoinFrame, Status>> + Send>>;

    async fn join(&self, request: Request<Streaming<pb::JoinFrame>>) -> Result<Response<Self::JoinStream>, Status> {
        let place = self.0.places.clone().try_acquire_owned();
        let exchange = Exchange {
            inner: self.0.clone(),
            inbound: request.into_inner(),
            at: At::Hello,
            _place: place.map_err(|_| Status::resource_exhausted("as many nodes as allowed join now; try again"))?,
        };
        // Each requested frame takes the exchange one step further.
        let frames = stream::unfold(exchange, |mut exchange| async move {
            let step = exchange.step().await?;
            Some((Ok(pb::JoinFrame { step: Some(step) }), exchange))
        });
        Ok(Response::new(Box::pin(frames)))
    }
}

impl Exchange {
    async fn step(&mut self) -> Option<Step> {
        let at = std::mem::replace(&mut self.at, At::Over);
        if matches!(at, At::Over) {
            return None;
        }
        let frame = tokio::time::timeout(STEP_MAX, self.inbound.message()).await.ok()?;
        match (at, frame.ok()??.step?) {
            (At::Hello, Step::Hello(hello)) => Some(self.hello(hello)),
            (At::Request(hello, challenge), Step::Request(request)) => {
                Some(self.inner.request(&hello, &challenge, &request).await)
            }
            (_, Step::Refused(theirs)) => {
                let text: String = theirs.text.chars().take(500).collect();
                tracing::warn!(text, "a node that wanted to join has left");
                None
            }
            (
                At::Hello | At::Request(..) | At::Over,
                Step::Hello(_) | Step::Challenge(_) | Step::Request(_) | Step::Answer(_),
            ) => Some(refused("that is not a step of joining", false)),
        }
    }

    fn hello(&mut self, hello: pb::JoinHello) -> Step {
        let inner = &self.inner;
        if hello.protocol != PROTOCOL || hello.nonce.len() != proof::NONCE_BYTES || hello.store_id.len() != 16 {
            return refused(
                format!(
                    "this node speaks version {PROTOCOL} of joining, the one that asks version {}: upgrade the older one \
                     first",
                    hello.protocol
                ),
                false,
            );
        }
        if hello.cluster_name != inner.cluster_name {
            let given: String = hello.cluster_name.chars().take(100).collect();
            return refused(
                format!(
                    "this is a node of cluster {:?}, not of {given:?}: correct --join or --cluster-name",
                    inner.cluster_name
                ),
                false,
            );
        }
        let (cluster_id, standing) = inner.side.standing();
        let standing = match hello.standing {
            true => standing.encode_to_vec(),
            false => Vec::new(),
        };
        let mut challenge = pb::JoinChallenge {
            cluster_id,
            nonce: proof::nonce(),
            proof: bytes::Bytes::new(),
            standing: standing.into(),
        };
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: b"",
            accepted: b"",
        };
        challenge.proof = proof::prove(&inner.token, Role::Challenge, transcript);
        self.at = At::Request(hello, Box::new(challenge.clone()));
        Step::Challenge(challenge)
    }
}

impl Side {
    /// The cluster's id, if there is a cluster, and this node's standing.
    fn standing(&self) -> (String, pb::JoinStanding) {
        match self {
            Side::Member { control, cluster_id } => {
                let standing = pb::JoinStanding {
                    node_id: control.upgrade().map_or(0, |control| control.facts.node.get()),
                    ..pb::JoinStanding::default()
                };
                (cluster_id.clone(), standing)
            }
            Side::Outside(seeker) => (String::new(), seeker.standing()),
        }
    }
}

impl Inner {
    async fn request(&self, hello: &pb::JoinHello, challenge: &pb::JoinChallenge, request: &pb::JoinRequest) -> Step {
        let transcript = Transcript {
            hello,
            challenge,
            node: &request.node,
            accepted: b"",
        };
        if !proof::holds(&self.token, Role::Request, transcript, &request.proof) {
            tracing::warn!("a node that wanted to join holds another token");
            return refused(
                "the tokens differ: all nodes of a cluster have the same; give this node the cluster's with --token-file",
                false,
            );
        }
        let Ok(node) = pb::JoinNode::decode(request.node.clone()) else {
            return refused("what the node tells of itself cannot be read", false);
        };
        if node.store_id != hex(&hello.store_id) {
            return refused("the node tells two store ids", false);
        }
        let control = match &self.side {
            Side::Member { control, .. } => control.upgrade(),
            Side::Outside(_) => return refused("it is in no cluster itself yet", true),
        };
        let Some(control) = control else {
            return refused("the node asked is stopping", true);
        };
        let former = (node.former_node_id, node.former_store_id.clone());
        let admitted = async {
            control.give_up(former.0, &former.1, &node.store_id).await?;
            control.let_in(node).await
        };
        match admitted.await {
            Ok(accepted) => {
                let accepted = accepted.encode_to_vec();
                let transcript = Transcript {
                    accepted: &accepted,
                    ..transcript
                };
                Step::Answer(pb::JoinAnswer {
                    proof: proof::prove(&self.token, Role::Answer, transcript),
                    accepted: accepted.into(),
                })
            }
            // The refusal is temporary: other nodes may come back.
            Err(AdminError::Refused(
                refusal @ (MetaRefusal::WouldBreakQuorum { .. } | MetaRefusal::InFlight { .. }),
            )) => refused(
                format!(
                    "what its former self held cannot be given up while {refusal}; start the nodes that are missing, if any are. If that \
                     data is the only copy, restore it from a backup, or give it up: mainstem node remove {} --force \
                     --accept-loss",
                    former.0
                ),
                true,
            ),
            // The node is admitted once the other one is renamed or removed.
            Err(AdminError::Refused(refusal @ MetaRefusal::NodeNameTaken { .. })) => refused(refusal.to_string(), true),
            // If it ended, it would be restarted until it looked like a much later start of the other one.
            Err(AdminError::Refused(refusal @ MetaRefusal::StoreTaken { .. })) => refused(refusal.to_string(), true),
            Err(AdminError::Refused(refusal)) => refused(refusal.to_string(), false),
            Err(error) => refused(error.to_string(), true),
        }
    }
}

/// The answer of a node that is in no cluster yet to peers that take it for one of their members, because of its
/// address.
#[derive(Debug, Clone, Copy)]
pub struct NoPeer;

impl NoPeer {
    /// To be added to the routes of the peer listener.
    pub fn service() -> pb::peer_server::PeerServer<NoPeer> {
        pb::peer_server::PeerServer::new(NoPeer)
    }

    fn status() -> Status {
        Status::failed_precondition(
            "the node there is in no cluster: its data directory is new, or was emptied; it asks to be let in",
        )
    }
}

#[tonic::async_trait]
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

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Control {
    /// Removes the former identity of a node whose data was found damaged: its replicas must not vote again, and others
    /// take their place. As with any removal, no group may lose its quorum by it.
    async fn give_up(&self, node_id: u64, store_id: &str, successor: &str) -> Result<(), AdminError> {
        if node_id == 0 {
            return Ok(());
        }
        self.barrier().await?;
        let nodes = self.view.nodes();
        let known = nodes
            .iter()
            .find(|node| node.node_id == node_id && node.store_id == store_id);
        let Some(former) = known.filter(|node| node.state() != pb::NodeState::Removed) else {
            return Ok(());
        };
        if successor == store_id {
            return Err(AdminError::NotReady("a store cannot succeed itself".into()));
        }
        let links = self.peers.as_ref().map(|peers| peers.links()).unwrap_or_default();
        let down = links.iter().filter(|link| !link.up).map(|link| link.node.get());
        let remove = pb::RemoveNode {
            node_id,
            force: true,
            accept_loss: false,
            unreachable_nodes: down.collect(),
            // Nobody has accepted the loss of a removed stream that can still be restored.
            keep_removed: true,
            // The meta group's leader fills these in.
            ..pb::RemoveNode::default()
        };
        let op = pb::meta_command::Op::RemoveNode(remove);
        let outcome = self.propose_meta(String::new(), op).await?;
        if let MetaOutcome::Refused(refused) = outcome {
            return Err(AdminError::Refused(refused));
        }
        if !matches!(outcome, MetaOutcome::NodeChanged(_)) {
            return Err(odd_answer());
        }
        tracing::warn!(
            node = former.name,
            "a node has found its data damaged: what it held is rebuilt from the others, and it joins as a new node"
        );
        Ok(())
    }

    /// Enters a node into the catalog: under the id that its store has already, or under a new one.
    async fn let_in(&self, mut join: pb::JoinNode) -> Result<pb::JoinAccepted, AdminError> {
        let mut refusal = None;
        for _ in 0..ATTEMPTS_MAX {
            self.barrier().await?;
            let nodes = self.view.nodes();
            // A founder's own id must not go to a node that joins before the founder's first entries are committed.
            if !nodes.iter().any(|node| node.node_id == self.facts.node.get()) {
                return Err(AdminError::NotReady("the cluster is being founded".into()));
            }
            let own = nodes.iter().find(|node| node.store_id == join.store_id);
            if let Some(other) = own.filter(|own| self.is_other_machine(own, &join)) {
                return Err(AdminError::Refused(MetaRefusal::StoreTaken {
                    store_id: join.store_id,
                    node_id: other.node_id,
                }));
            }
            let highest = nodes.iter().map(|node| node.node_id).max().unwrap_or(0);
            let highest = highest.max(self.view.cluster().map_or(0, |cluster| cluster.skipped_node_ids()));
            join.node_id = own.map_or(highest + 1, |node| node.node_id);
            let op = pb::meta_command::Op::JoinNode(join.clone());
            let outcome = self.propose_meta(String::new(), op).await?;
            if let MetaOutcome::NodeRegistered { node, .. } = outcome {
                return Ok(self.accepted(&node));
            }
            let MetaOutcome::Refused(refused) = outcome else {
                return Err(odd_answer());
            };
            // Another node was assigned the id in the meantime, or this one was entered through another member.
            if !matches!(refused, MetaRefusal::OtherStore { .. } | MetaRefusal::StoreTaken { .. }) {
                return Err(AdminError::Refused(refused));
            }
            refusal = Some(refused);
        }
        Err(refusal.map_or_else(odd_answer, AdminError::Refused))
    }

    /// Whether a known store asks from another machine, which was made from an image with a data directory. A node that asks
    /// again under another name or address has never spoken to a peer. It has restarted, unless its store is yet to be created
    /// by a rebuild.
    fn is_other_machine(&self, known: &pb::NodeRecord, join: &pb::JoinNode) -> bool {
        let is_as_before = known.name == join.name && known.peer_address == join.peer_address;
        if is_as_before || known.state() == pb::NodeState::Removed {
            return false;
        }
        let mut seen = self.peers.iter().flat_map(|peers| peers.known());
        known.node_id == self.facts.node.get()
            || (1..=known.incarnation).contains(&join.incarnation)
            || seen.any(|peer| peer.node.get() == known.node_id)
    }

    fn accepted(&self, node: &pb::NodeRecord) -> pb::JoinAccepted {
        let peers = self
            .view
            .nodes()
            .into_iter()
            .filter(|other| other.node_id != node.node_id && other.state() != pb::NodeState::Removed)
            .map(|other| pb::JoinPeer {
                node_id: other.node_id,
                peer_address: other.peer_address,
                meta_replica_id: other.meta_replica_id,
            });
        pb::JoinAccepted {
            cluster_id: self
                .view
                .cluster()
                .map(|cluster| cluster.cluster_id)
                .unwrap_or_default(),
            node_id: node.node_id,
            meta_replica_id: node.meta_replica_id,
            peers: peers.collect(),
        }
    }
}
