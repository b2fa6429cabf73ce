//! The client side of the join protocol, run by the joining node.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::stream;
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::proof::{self, Role, Transcript};
use super::{PROTOCOL_VERSION, STEP_TIMEOUT, WaitReason};
use crate::base::retry::cause;
use crate::base::{Backoff, boxed, cluster_token, error_chain};
use crate::mode_limits::{ModeConflict, ModeLimits};
use crate::model::{NodeId, ReplicaId};
use crate::raft::transport::Dial;
use crate::wire::connector::{self, Connector};
use crate::wire::internal as pb;
use pb::join_frame::Step;
use pb::joining_client::JoiningClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node reports that it is waiting if its first attempt to join takes longer than this.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial delay before all join addresses are tried again. The delay doubles after each failed attempt.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay before all join addresses are tried again.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
/// Maximum retry delay while other nodes are also looking for a cluster. It is short because a cluster is about to be
/// founded.
const MAX_BOOTSTRAP_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Error text for a join address that turns out to be a client listener.
const CLIENT_PORT_HINT: &str =
    "that is a client address: --join takes a node's peer address (--peer-listen), port 7412 by default";

/// The identity that a joining node presents.
#[derive(Debug, Clone)]
pub struct JoinIdentity {
    pub cluster_name: String,
    /// The cluster that the node previously belonged to. If set, the node joins no other cluster.
    pub cluster_id: Option<String>,
    pub store_id: u128,
    /// The node's record. The node id and store id are filled in during the exchange.
    pub node: pb::JoinNode,
}

/// The result of a successful join.
#[derive(Debug, Clone)]
pub struct Joined {
    pub cluster_id: String,
    pub node: NodeId,
    pub meta_replica: ReplicaId,
    /// Node id, peer address and catalog replica of each other member.
    pub peers: Vec<(NodeId, String, Option<ReplicaId>)>,
    /// The cluster's generated token, if this node joined without a token.
    pub token: Option<String>,
}

/// A permanent failure to join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error("this node cannot join through {address}: {text}")]
    Refused { address: String, text: String },
    #[error("stopped before joining the cluster; the last attempt failed: {last}")]
    Stopped { last: String },
    #[error("cannot store this node's vote for the founder of the cluster: {error}")]
    StoreVote { error: String },
    #[error("this node cannot join the cluster: {0}")]
    Mode(ModeConflict),
}

/// Configuration for joining a cluster.
#[derive(Debug, Clone)]
pub struct Joining {
    /// The join addresses: the `HOST:PORT` of other nodes' peer listeners.
    pub addresses: Vec<String>,
    /// The contents of the token file.
    pub token: Vec<u8>,
    /// Custom connector, for example for TLS. `None` uses plain TCP.
    pub dial: Option<Arc<dyn Dial>>,
    pub facts: JoinIdentity,
    pub wait_reason: WaitReason,
    /// The node joins no cluster in whose access mode it could not serve.
    pub mode_limits: ModeLimits,
}

/// One endpoint to contact: a `--join` address, or one of the IP addresses that it resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JoinAddress {
    /// `HOST:PORT` as configured.
    pub address: String,
    /// The IP address to contact, if the host name resolves to several.
    pub at: Option<SocketAddr>,
}

impl fmt::Display for JoinAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)?;
        self.at.map_or(Ok(()), |at| write!(f, " ({})", at.ip()))
    }
}

/// Resolves a join address to all of its IP addresses, because each may belong to a different node.
async fn resolve(address: &str) -> Vec<JoinAddress> {
    // Ignore resolution errors here. They are reported when the connection fails.
    let found = tokio::net::lookup_host(address).await;
    let mut all: Vec<SocketAddr> = found.into_iter().flatten().collect();
    all.sort();
    all.dedup();
    let place = |at| JoinAddress {
        address: address.to_owned(),
        at,
    };
    match all.len() {
        0 | 1 => vec![place(None)],
        _ => all.into_iter().map(|at| place(Some(at))).collect(),
    }
}

/// The result of contacting an address that did not admit this node.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ProbeResult {
    /// The address is unreachable, or its response is not authenticated.
    NoResponse,
    /// A cluster member that cannot admit this node at the moment.
    Member,
    /// A node that is not in a cluster yet.
    Unjoined(pb::JoinStanding),
}

/// A failed join attempt at one address.
pub(super) enum AttemptError {
    /// The rejection is permanent.
    Rejected(String),
    /// This node could not serve in the cluster's access mode.
    Mode(ModeConflict),
    /// A later attempt may succeed.
    Transient(Box<ProbeResult>, String),
}

fn transient(what: impl Into<String>) -> AttemptError {
    AttemptError::Transient(Box::new(ProbeResult::NoResponse), what.into())
}

/// A connection to a peer that has proved that it holds the cluster token.
pub(super) struct Handshake {
    hello: pb::JoinHello,
    pub challenge: pb::JoinChallenge,
    pub standing: pb::JoinStanding,
    frames: mpsc::Sender<pb::JoinFrame>,
    inbound: tonic::Streaming<pb::JoinFrame>,
}

/// The result of trying every join address once.
pub(super) enum Round {
    Joined(Joined),
    /// No address admitted this node. Contains the result from each one.
    NotJoined(Vec<(JoinAddress, ProbeResult)>),
}

/// The state of a node that repeatedly tries all of its join addresses.
pub(super) struct Rounds<'a> {
    joining: &'a Joining,
    stop: &'a CancellationToken,
    /// True if this node may found the cluster. Finding other unjoined nodes is then expected and is not logged.
    may_found: bool,
    backoff: Backoff,
    /// The last error logged for each address, used to suppress repeats.
    logged: HashMap<String, String>,
    last: String,
}

impl<'a> Rounds<'a> {
    pub fn new(joining: &'a Joining, stop: &'a CancellationToken, may_found: bool) -> Self {
        Self {
            joining,
            stop,
            may_found,
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
            logged: HashMap::new(),
            last: String::new(),
        }
    }

    fn stopped(&self) -> JoinError {
        JoinError::Stopped {
            last: self.last.clone(),
        }
    }

    /// Tries each address in turn until one admits this node or rejects it permanently.
    pub async fn run_round(&mut self) -> Result<Round, JoinError> {
        let joining = self.joining;
        let round = {
            let mut round = std::pin::pin!(self.try_all());
            match tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, &mut round).await {
                Ok(round) => round?,
                Err(_) => {
                    if joining.wait_reason.get().is_none() {
                        let addresses = joining.addresses.join(", ");
                        joining.wait_reason.set(&format!("no decision yet from {addresses}"));
                    }
                    round.await?
                }
            }
        };
        if let Round::NotJoined(answers) = &round {
            // A member's rejection explains more than an unreachable address.
            let member = answers.iter().find(|(_, answer)| *answer == ProbeResult::Member);
            // A node that may found the cluster reports its own reason if no member responds.
            let fallback = if self.may_found { None } else { answers.first() };
            if let Some((place, _)) = member.or(fallback)
                && let Some(text) = self.logged.get(&place.to_string())
            {
                joining.wait_reason.set(text);
            }
        }
        Ok(round)
    }

    async fn try_all(&mut self) -> Result<Round, JoinError> {
        let joining = self.joining;
        let mut all = Vec::with_capacity(joining.addresses.len());
        for address in &joining.addresses {
            let Some(places) = self.stop.run_until_cancelled(resolve(address)).await else {
                return Err(self.stopped());
            };
            let mut answers = Vec::with_capacity(places.len());
            for place in places {
                match self.try_address(&place).await? {
                    Ok(joined) => return Ok(Round::Joined(joined)),
                    Err(answer) => answers.push((place, answer)),
                }
            }
            all.append(&mut merge_endpoints(answers));
        }
        Ok(Round::NotJoined(all))
    }

    async fn try_address(&mut self, place: &JoinAddress) -> Result<Result<Joined, ProbeResult>, JoinError> {
        let (answer, text) = match self.stop.run_until_cancelled(self.joining.attempt(place)).await {
            None => return Err(self.stopped()),
            Some(Ok(joined)) => return Ok(Ok(joined)),
            Some(Err(AttemptError::Rejected(text))) => {
                let address = place.to_string();
                return Err(JoinError::Refused { address, text });
            }
            Some(Err(AttemptError::Mode(conflict))) => return Err(JoinError::Mode(conflict)),
            Some(Err(AttemptError::Transient(answer, text))) => (*answer, text),
        };
        let (place, text) = (place.to_string(), format!("{place}: {text}"));
        let trouble = !self.may_found || !matches!(answer, ProbeResult::Unjoined(_));
        if trouble && self.logged.get(&place) != Some(&text) {
            tracing::warn!("cannot join the cluster yet; retrying: {text}");
            self.logged.insert(place, text.clone());
        }
        self.last = text;
        Ok(Err(answer))
    }

    /// Waits before the join addresses are tried again.
    pub async fn pause(&mut self, answers: &[(JoinAddress, ProbeResult)]) -> Result<(), JoinError> {
        let others = answers
            .iter()
            .any(|(_, answer)| matches!(answer, ProbeResult::Unjoined(_)));
        let pause = self.backoff.next_delay().min(if others {
            MAX_BOOTSTRAP_RETRY_DELAY
        } else {
            MAX_RETRY_DELAY
        });
        if self.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
            return Err(self.stopped());
        }
        Ok(())
    }
}

/// Drops the unresponsive IP addresses of a host name if all of its IP addresses appear to belong to one node that has
/// responded. That is assumed if the responding node advertises this host name, or if the name has exactly one IPv4 and
/// one IPv6 address.
fn merge_endpoints(mut answers: Vec<(JoinAddress, ProbeResult)>) -> Vec<(JoinAddress, ProbeResult)> {
    let is_own_name = |(place, answer): &(JoinAddress, ProbeResult)| match answer {
        ProbeResult::Unjoined(standing) => standing.address.eq_ignore_ascii_case(&place.address),
        ProbeResult::NoResponse | ProbeResult::Member => false,
    };
    let fours = answers
        .iter()
        .filter(|(place, _)| place.at.is_some_and(|at| at.is_ipv4()))
        .count();
    let is_one_of_each = answers.len() == 2 && fours == 1;
    let answered = |(_, answer): &(JoinAddress, ProbeResult)| *answer != ProbeResult::NoResponse;
    if answers.iter().any(is_own_name) || (is_one_of_each && answers.iter().any(answered)) {
        answers.retain(answered);
    }
    answers
}

impl Joining {
    /// Retries all addresses until a member admits this node, a member rejects it permanently, or `stop` is cancelled.
    #[boxed]
    pub async fn run(&self, stop: &CancellationToken) -> Result<Joined, JoinError> {
        let mut rounds = Rounds::new(self, stop, false);
        loop {
            match rounds.run_round().await? {
                Round::Joined(joined) => return Ok(joined),
                Round::NotJoined(answers) => rounds.pause(&answers).await?,
            }
        }
    }

    /// Returns the id of the node at `address`, if it responds and belongs to this cluster.
    #[boxed]
    pub async fn identify(&self, address: &str) -> Option<NodeId> {
        let place = JoinAddress {
            address: address.to_owned(),
            at: None,
        };
        let Handshake {
            challenge, standing, ..
        } = self.handshake(&place).await.ok()?;
        let ours = self.facts.cluster_id.as_ref() == Some(&challenge.cluster_id);
        (ours && standing.node_id != 0).then(|| NodeId::new(standing.node_id))
    }

    /// Appends the likely cause to a connection error.
    fn with_hint(&self, error: &(dyn std::error::Error + 'static), text: String) -> String {
        // TLS errors and failures to connect already name their cause.
        if self.dial.is_some() || cause::<tonic::ConnectError>(error).is_some() {
            return text;
        }
        format!(
            "{text}; if that cluster uses TLS between nodes, also set --tls-cert, --tls-key and --tls-peer-ca on \
             this node; check that --join is a peer address (port 7412 by default)"
        )
    }

    async fn connect(&self, place: &JoinAddress) -> Result<Channel, AttemptError> {
        let called = match (&self.dial, place.at) {
            (None, Some(at)) => at.to_string(),
            (None, None) | (Some(_), _) => place.address.clone(),
        };
        let endpoint = Endpoint::from_shared(format!("http://{called}"))
            .map_err(|e| AttemptError::Rejected(format!("invalid address: {e}")))?
            .connect_timeout(CONNECT_TIMEOUT);
        let dial = self.dial.clone().map(|dial| {
            let place = place.clone();
            Connector::new(move || match place.at {
                Some(at) => dial.dial_at(&place.address, at),
                None => dial.dial(&place.address),
            })
        });
        let connected = connector::connect(&endpoint, dial).await;
        connected.map_err(|e| transient(self.with_hint(&e, error_chain(&e))))
    }

    /// Connects, sends the first message of the join protocol, and verifies that the peer holds the cluster token.
    pub(super) async fn handshake(&self, place: &JoinAddress) -> Result<Handshake, AttemptError> {
        let channel = self.connect(place).await?;
        let (frames, outbound) = mpsc::channel(4);
        let hello = pb::JoinHello {
            cluster_name: self.facts.cluster_name.clone(),
            nonce: proof::nonce(),
            store_id: self.facts.store_id.to_be_bytes().to_vec().into(),
            protocol: PROTOCOL_VERSION,
            standing: true,
            wants_token: self.token.is_empty(),
            decodes_token: true,
        };
        send(&frames, Step::Hello(hello.clone())).await?;
        let outbound = stream::unfold(outbound, |mut outbound: mpsc::Receiver<pb::JoinFrame>| async move {
            let frame = outbound.recv().await?;
            Some((frame, outbound))
        });
        let mut client = JoiningClient::new(channel);
        let answered = tokio::time::timeout(STEP_TIMEOUT, client.join(outbound)).await;
        let answered = answered.map_err(|_| transient("the request timed out"))?;
        let mut inbound = answered
            .map_err(|status| {
                if status.code() == Code::Unimplemented {
                    transient(CLIENT_PORT_HINT)
                } else {
                    transient(self.with_hint(&status, with_sources(&status)))
                }
            })?
            .into_inner();
        let challenge = match receive(&mut inbound).await? {
            Step::Challenge(challenge) => challenge,
            Step::Hello(_) | Step::Request(_) | Step::Answer(_) | Step::Refused(_) => {
                return Err(transient("it sent an unexpected message in the join protocol"));
            }
        };
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: b"",
            accepted: b"",
        };
        let key = cluster_token::key(&self.token, challenge.decodes_token);
        if challenge.nonce.len() != proof::NONCE_BYTES
            || !proof::verify(&key, Role::Challenge, transcript, &challenge.proof)
        {
            let text = "the tokens differ: all nodes of a cluster must use the same token; pass the cluster's token \
                with --token-file";
            let theirs = pb::JoinRefused {
                text: "the joining node has a different token".into(),
                retry: false,
            };
            // The other side may have closed the connection already.
            let _ = send(&frames, Step::Refused(theirs)).await;
            return Err(AttemptError::Rejected(text.into()));
        }
        let standing = pb::JoinStanding::decode(challenge.standing.clone())
            .map_err(|e| transient(format!("cannot decode its join status: {e}")))?;
        Ok(Handshake {
            hello,
            challenge,
            standing,
            frames,
            inbound,
        })
    }

    async fn attempt(&self, place: &JoinAddress) -> Result<Joined, AttemptError> {
        let greeted = self.handshake(place).await?;
        if greeted.challenge.cluster_id.is_empty() {
            let text = "it is not in a cluster yet; start one node with --bootstrap to found the cluster";
            let answer = match greeted.standing.number {
                // The peer sent no authenticated join status.
                0 => ProbeResult::NoResponse,
                _ => ProbeResult::Unjoined(greeted.standing),
            };
            return Err(AttemptError::Transient(Box::new(answer), text.into()));
        }
        self.request(greeted).await.map_err(|trouble| match trouble {
            AttemptError::Transient(_, text) => AttemptError::Transient(Box::new(ProbeResult::Member), text),
            permanent @ (AttemptError::Rejected(_) | AttemptError::Mode(_)) => permanent,
        })
    }

    /// Asks a member to admit this node.
    pub(super) async fn request(&self, greeted: Handshake) -> Result<Joined, AttemptError> {
        let Handshake {
            hello,
            challenge,
            standing,
            frames,
            mut inbound,
        } = greeted;
        if let Some(conflict) = self.mode_limits.conflict(standing.access_mode()) {
            return Err(AttemptError::Mode(conflict.clone()));
        }
        if let Some(known) = self
            .facts
            .cluster_id
            .as_ref()
            .filter(|known| **known != challenge.cluster_id)
        {
            return Err(AttemptError::Rejected(format!(
                "it belongs to cluster {}, but this node belonged to cluster {known}",
                challenge.cluster_id
            )));
        }
        let node = pb::JoinNode {
            node_id: 0,
            store_id: HEXLOWER.encode(&hello.store_id),
            ..self.facts.node.clone()
        };
        let node = node.encode_to_vec();
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: &node,
            accepted: b"",
        };
        let key = cluster_token::key(&self.token, challenge.decodes_token);
        let request = pb::JoinRequest {
            proof: proof::prove(&key, Role::Request, transcript),
            node: node.clone().into(),
        };
        send(&frames, Step::Request(request)).await?;
        let answer = match receive(&mut inbound).await? {
            Step::Answer(answer) => answer,
            Step::Hello(_) | Step::Challenge(_) | Step::Request(_) | Step::Refused(_) => {
                return Err(transient("it sent an unexpected message in the join protocol"));
            }
        };
        let transcript = Transcript {
            accepted: &answer.accepted,
            ..transcript
        };
        if !proof::verify(&key, Role::Answer, transcript, &answer.proof) {
            return Err(transient("its response failed authentication"));
        }
        let accepted = pb::JoinAccepted::decode(answer.accepted.clone())
            .map_err(|e| transient(format!("cannot decode its response: {e}")))?;
        if accepted.cluster_id != challenge.cluster_id || accepted.node_id == 0 || accepted.meta_replica_id == 0 {
            return Err(transient("its response is incomplete"));
        }
        let meta = |id: u64| (id != 0).then(|| ReplicaId::new(id));
        Ok(Joined {
            cluster_id: accepted.cluster_id,
            token: Some(accepted.token).filter(|token| !token.is_empty()),
            node: NodeId::new(accepted.node_id),
            meta_replica: ReplicaId::new(accepted.meta_replica_id),
            peers: accepted
                .peers
                .into_iter()
                .map(|peer| (NodeId::new(peer.node_id), peer.peer_address, meta(peer.meta_replica_id)))
                .collect(),
        })
    }
}

/// Formats a gRPC status together with its source errors.
fn with_sources(status: &tonic::Status) -> String {
    use std::error::Error as _;
    match status.source() {
        Some(source) => format!("{}: {}", status.message(), error_chain(source)),
        None => status.message().to_owned(),
    }
}

async fn send(frames: &mpsc::Sender<pb::JoinFrame>, step: Step) -> Result<(), AttemptError> {
    let sent = frames.send(pb::JoinFrame { step: Some(step) }).await;
    sent.map_err(|_| transient("the connection was closed"))
}

async fn receive(inbound: &mut tonic::Streaming<pb::JoinFrame>) -> Result<Step, AttemptError> {
    let frame = tokio::time::timeout(STEP_TIMEOUT, inbound.message()).await;
    let frame = frame.map_err(|_| transient("the request timed out"))?;
    match frame
        .map_err(|status| transient(status.message().to_owned()))?
        .and_then(|frame| frame.step)
    {
        Some(Step::Refused(refused)) if refused.retry => Err(transient(refused.text)),
        Some(Step::Refused(refused)) => Err(AttemptError::Rejected(refused.text)),
        Some(step) => Ok(step),
        None => Err(transient("the connection was closed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_merged_only_for_the_same_node() {
        let outside = |address: &str| {
            ProbeResult::Unjoined(pb::JoinStanding {
                number: 1,
                address: address.into(),
                ..pb::JoinStanding::default()
            })
        };
        let left = |all: &[(&str, ProbeResult)]| {
            let all = all.iter().map(|(ip, answer)| {
                let place = JoinAddress {
                    address: "n1:7412".into(),
                    at: Some(SocketAddr::new(ip.parse().expect("an address"), 7412)),
                };
                (place, answer.clone())
            });
            merge_endpoints(all.collect()).len()
        };
        let silent = ProbeResult::NoResponse;
        // The second address may be another node that is already in a cluster.
        assert_eq!(
            left(&[("10.0.0.1", outside("pod-1:7412")), ("10.0.0.2", silent.clone())]),
            2
        );
        assert_eq!(
            left(&[("10.0.0.1", outside("N1:7412")), ("10.0.0.2", silent.clone())]),
            1
        );
        assert_eq!(left(&[("10.0.0.1", outside("pod-1:7412")), ("::2", silent.clone())]), 1);
        assert_eq!(left(&[("10.0.0.1", silent.clone()), ("::2", silent)]), 2);
    }
}
