//! The joiner's side of joining.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{TryFutureExt as _, stream};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::proof::{self, Role, Transcript};
use super::server::hex;
use super::{PROTOCOL, STEP_MAX};
use crate::base::error_chain;
use crate::model::{NodeId, ReplicaId};
use crate::raft::transport::Dial;
use crate::wire::internal as pb;
use pb::join_frame::Step;
use pb::joining_client::JoiningClient;

const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The pause between two rounds over all addresses: this at first, …
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// … doubling up to this; …
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// … or to this, while other nodes look for their cluster, too: it is about to be founded.
const PAUSE_TOGETHER: Duration = Duration::from_millis(500);
/// The error that a client listener's answer is mapped to.
const NOT_FOR_PEERS: &str = "that is an address for clients: --join takes the one where a node listens for its peers \
                             (--peer-listen), port 7412 by default";
/// Words of errors that occur before any byte was exchanged.
const UNREACHED: &[&str] = &["refused", "unreachable", "No route", "timed out", "elapsed", "lookup"];

/// What a joining node sends.
#[derive(Debug, Clone)]
pub struct JoinFacts {
    pub cluster_name: String,
    /// The cluster that it was in: it joins no other.
    pub cluster_id: Option<String>,
    pub store_id: u128,
    /// The node id and the store id are filled in here.
    pub node: pb::JoinNode,
}

/// What a node receives when it has joined.
#[derive(Debug, Clone)]
pub struct Joined {
    pub cluster_id: String,
    pub node: NodeId,
    pub meta_replica: ReplicaId,
    /// Node, address of its peer listener, its replica of the meta group.
    pub peers: Vec<(NodeId, String, Option<ReplicaId>)>,
}

/// Why a node was not admitted. Trying again would not help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error("this node cannot join through {address}: {text}")]
    Refused { address: String, text: String },
    #[error("told to stop before a node of the cluster could be reached: {last}")]
    Stopped { last: String },
}

/// How to reach the cluster.
#[derive(Debug, Clone)]
pub struct Joining {
    /// `HOST:PORT` of peer listeners.
    pub addresses: Vec<String>,
    pub token: Vec<u8>,
    /// How to connect, for example over TLS; `None`: plain TCP.
    pub dial: Option<Arc<dyn Dial>>,
    pub facts: JoinFacts,
}

/// An address to ask: one of `--join`, or one of those that its name resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JoinAddress {
    /// HOST:PORT, as it was given.
    pub address: String,
    /// The resolved address, if the name has several.
    pub at: Option<SocketAddr>,
}

impl fmt::Display for JoinAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)?;
        self.at.map_or(Ok(()), |at| write!(f, " ({})", at.ip()))
    }
}

/// The addresses that a name resolves to, one by one: there may be a node at each.
async fn places(address: &str) -> Vec<JoinAddress> {
    // A name that does not resolve is reported when the connection to it fails.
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

/// The answer of an address that did not admit this node.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ProbeResult {
    /// No valid answer: nothing listens there, or the answer is not proven.
    Nothing,
    /// A member of a cluster, which does not admit this node now.
    Member,
    /// A node that is in no cluster yet.
    Outside(pb::JoinStanding),
}

/// Why an address did not admit this node.
enum Trouble {
    /// Final.
    Refused(String),
    /// It may succeed later.
    Passing(ProbeResult, String),
}

fn passing(what: impl Into<String>) -> Trouble {
    Trouble::Passing(ProbeResult::Nothing, what.into())
}

/// A peer that holds the token and has answered the hello.
struct Greeted {
    hello: pb::JoinHello,
    challenge: pb::JoinChallenge,
    standing: pb::JoinStanding,
    frames: mpsc::Sender<pb::JoinFrame>,
    inbound: tonic::Streaming<pb::JoinFrame>,
}

/// The result of a round over all addresses.
pub(super) enum Round {
    Joined(Joined),
    /// The answer of each address.
    Answers(Vec<(JoinAddress, ProbeResult)>),
}

/// Asks all addresses, round after round.
pub(super) struct Rounds<'a> {
    joining: &'a Joining,
    stop: &'a CancellationToken,
    /// This node may found the cluster, so others without a cluster are no reason for a warning.
    may_found: bool,
    pause: Duration,
    /// The last problem logged for each address, so that each is logged once.
    logged: HashMap<String, String>,
    last: String,
}

impl<'a> Rounds<'a> {
    pub fn new(joining: &'a Joining, stop: &'a CancellationToken, may_found: bool) -> Self {
        Self {
            joining,
            stop,
            may_found,
            pause: PAUSE_MIN,
            logged: HashMap::new(),
            last: String::new(),
        }
    }

    fn stopped(&self) -> JoinError {
        JoinError::Stopped {
            last: self.last.clone(),
        }
    }

    /// Asks one address after the other, until one admits this node, or refuses it for good.
    pub async fn ask(&mut self) -> Result<Round, JoinError> {
        let joining = self.joining;
        let mut all = Vec::with_capacity(joining.addresses.len());
        for address in &joining.addresses {
            let Some(places) = self.stop.run_until_cancelled(places(address)).await else {
                return Err(self.stopped());
            };
            let mut answers = Vec::with_capacity(places.len());
            for place in places {
                match self.ask_at(&place).await? {
                    Ok(joined) => return Ok(Round::Joined(joined)),
                    Err(answer) => answers.push((place, answer)),
                }
            }
            all.append(&mut of_one_name(answers));
        }
        Ok(Round::Answers(all))
    }

    async fn ask_at(&mut self, place: &JoinAddress) -> Result<Result<Joined, ProbeResult>, JoinError> {
        let (answer, text) = match self.stop.run_until_cancelled(self.joining.ask(place)).await {
            None => return Err(self.stopped()),
            Some(Ok(joined)) => return Ok(Ok(joined)),
            Some(Err(Trouble::Refused(text))) => {
                let address = place.to_string();
                return Err(JoinError::Refused { address, text });
            }
            Some(Err(Trouble::Passing(answer, text))) => (answer, text),
        };
        let (place, text) = (place.to_string(), format!("{place}: {text}"));
        let trouble = !self.may_found || !matches!(answer, ProbeResult::Outside(_));
        if trouble && self.logged.get(&place) != Some(&text) {
            tracing::warn!("not joined yet, trying again: {text}");
            self.logged.insert(place, text.clone());
        }
        self.last = text;
        Ok(Err(answer))
    }

    /// Waits before the next round.
    pub async fn pause(&mut self, answers: &[(JoinAddress, ProbeResult)]) -> Result<(), JoinError> {
        let others = answers
            .iter()
            .any(|(_, answer)| matches!(answer, ProbeResult::Outside(_)));
        let pause = self.pause.min(if others { PAUSE_TOGETHER } else { PAUSE_MAX });
        if self.stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
            return Err(self.stopped());
        }
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        Ok(())
    }
}

/// Leaves out the silent addresses of a name if another one answers and they seem to belong to one node: because that
/// node advertises this very name, or because the name has one address of each version of IP.
fn of_one_name(mut answers: Vec<(JoinAddress, ProbeResult)>) -> Vec<(JoinAddress, ProbeResult)> {
    let is_own_name = |(place, answer): &(JoinAddress, ProbeResult)| match answer {
        ProbeResult::Outside(standing) => standing.address.eq_ignore_ascii_case(&place.address),
        ProbeResult::Nothing | ProbeResult::Member => false,
    };
    let fours = answers
        .iter()
        .filter(|(place, _)| place.at.is_some_and(|at| at.is_ipv4()))
        .count();
    let is_one_of_each = answers.len() == 2 && fours == 1;
    let answered = |(_, answer): &(JoinAddress, ProbeResult)| *answer != ProbeResult::Nothing;
    if answers.iter().any(is_own_name) || (is_one_of_each && answers.iter().any(answered)) {
        answers.retain(answered);
    }
    answers
}

impl Joining {
    /// Asks one address after the other, in rounds, until a member admits this node or refuses it for good, or `stop`
    /// is cancelled.
    pub async fn run(&self, stop: &CancellationToken) -> Result<Joined, JoinError> {
        let mut rounds = Rounds::new(self, stop, false);
        loop {
            match rounds.ask().await? {
                Round::Joined(joined) => return Ok(joined),
                Round::Answers(answers) => rounds.pause(&answers).await?,
            }
        }
    }

    /// The node of this cluster that listens at an address, if one answers.
    pub async fn who(&self, address: &str) -> Option<NodeId> {
        let place = JoinAddress {
            address: address.to_owned(),
            at: None,
        };
        let Greeted {
            challenge, standing, ..
        } = self.greet(&place).await.ok()?;
        let ours = self.facts.cluster_id.as_ref() == Some(&challenge.cluster_id);
        (ours && standing.node_id != 0).then(|| NodeId::new(standing.node_id))
    }

    /// The error of a connection, with a hint at its likely cause.
    fn hinted(&self, text: String) -> String {
        // Over TLS the error itself names the cause.
        if self.dial.is_some() || UNREACHED.iter().any(|word| text.contains(word)) {
            return text;
        }
        format!(
            "{text}; if the nodes of that cluster speak TLS to each other, give this one --tls-cert, --tls-key and --tls-peer-ca, \
             too; and --join takes the address for peers, port 7412 by default"
        )
    }

    async fn connect(&self, place: &JoinAddress) -> Result<Channel, Trouble> {
        let called = match (&self.dial, place.at) {
            (None, Some(at)) => at.to_string(),
            (None, None) | (Some(_), _) => place.address.clone(),
        };
        let endpoint = Endpoint::from_shared(format!("http://{called}"))
            .map_err(|e| Trouble::Refused(format!("it is no address: {e}")))?
            .connect_timeout(CONNECT_MAX);
        let connected = match self.dial.clone() {
            None => endpoint.connect().await,
            Some(dial) => {
                let place = place.clone();
                let connector = tower::service_fn(move |_| {
                    let dialled = match place.at {
                        Some(at) => dial.dial_at(&place.address, at),
                        None => dial.dial(&place.address),
                    };
                    dialled.map_ok(TokioIo::new)
                });
                endpoint.connect_with_connector(connector).await
            }
        };
        connected.map_err(|e| passing(self.hinted(error_chain(&e))))
    }

    /// Connects, sends the hello, and checks the other side's proof that it holds the token.
    async fn greet(&self, place: &JoinAddress) -> Result<Greeted, Trouble> {
        let channel = self.connect(place).await?;
        let (frames, outbound) = mpsc::channel(4);
        let hello = pb::JoinHello {
            cluster_name: self.facts.cluster_name.clone(),
            nonce: proof::nonce(),
            store_id: self.facts.store_id.to_be_bytes().to_vec().into(),
            protocol: PROTOCOL,
            standing: true,
        };
        say(&frames, Step::Hello(hello.clone())).await?;
        let outbound = stream::unfold(outbound, |mut outbound: mpsc::Receiver<pb::JoinFrame>| async move {
            let frame = outbound.recv().await?;
            Some((frame, outbound))
        });
        let mut client = JoiningClient::new(channel);
        let answered = tokio::time::timeout(STEP_MAX, client.join(outbound)).await;
        let answered = answered.map_err(|_| passing("it does not answer"))?;
        let mut inbound = answered
            .map_err(|status| match status.code() == Code::Unimplemented {
                true => passing(NOT_FOR_PEERS),
                false => passing(self.hinted(with_sources(&status))),
            })?
            .into_inner();
        let challenge = match next(&mut inbound).await? {
            Step::Challenge(challenge) => challenge,
            Step::Hello(_) | Step::Request(_) | Step::Answer(_) | Step::Refused(_) => {
                return Err(passing("it does not answer as a member does"));
            }
        };
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: b"",
            accepted: b"",
        };
        if challenge.nonce.len() != proof::NONCE_BYTES
            || !proof::holds(&self.token, Role::Challenge, transcript, &challenge.proof)
        {
            let text = "the tokens differ: all nodes of a cluster have the same; give this node the cluster's with \
                        --token-file";
            let theirs = pb::JoinRefused {
                text: "it holds another token".into(),
                retry: false,
            };
            // The other side may have closed the connection already.
            let _ = say(&frames, Step::Refused(theirs)).await;
            return Err(Trouble::Refused(text.into()));
        }
        let standing = pb::JoinStanding::decode(challenge.standing.clone())
            .map_err(|e| passing(format!("what it says of itself cannot be read: {e}")))?;
        Ok(Greeted {
            hello,
            challenge,
            standing,
            frames,
            inbound,
        })
    }

    async fn ask(&self, place: &JoinAddress) -> Result<Joined, Trouble> {
        let greeted = self.greet(place).await?;
        if greeted.challenge.cluster_id.is_empty() {
            let text = "it is in no cluster itself yet; one node founds it, with --bootstrap";
            let answer = match greeted.standing.number {
                // It reported no standing, so none is proven.
                0 => ProbeResult::Nothing,
                _ => ProbeResult::Outside(greeted.standing),
            };
            return Err(Trouble::Passing(answer, text.into()));
        }
        self.request(greeted).await.map_err(|trouble| match trouble {
            Trouble::Passing(_, text) => Trouble::Passing(ProbeResult::Member, text),
            Trouble::Refused(text) => Trouble::Refused(text),
        })
    }

    /// Asks a member to admit this node.
    async fn request(&self, greeted: Greeted) -> Result<Joined, Trouble> {
        let Greeted {
            hello,
            challenge,
            frames,
            mut inbound,
            ..
        } = greeted;
        if let Some(known) = self
            .facts
            .cluster_id
            .as_ref()
            .filter(|known| **known != challenge.cluster_id)
        {
            return Err(Trouble::Refused(format!(
                "it is a node of cluster {}, this one was in cluster {known}",
                challenge.cluster_id
            )));
        }
        let node = pb::JoinNode {
            node_id: 0,
            store_id: hex(&hello.store_id),
            ..self.facts.node.clone()
        };
        let node = node.encode_to_vec();
        let transcript = Transcript {
            hello: &hello,
            challenge: &challenge,
            node: &node,
            accepted: b"",
        };
        let request = pb::JoinRequest {
            proof: proof::prove(&self.token, Role::Request, transcript),
            node: node.clone().into(),
        };
        say(&frames, Step::Request(request)).await?;
        let answer = match next(&mut inbound).await? {
            Step::Answer(answer) => answer,
            Step::Hello(_) | Step::Challenge(_) | Step::Request(_) | Step::Refused(_) => {
                return Err(passing("it does not answer as a member does"));
            }
        };
        let transcript = Transcript {
            accepted: &answer.accepted,
            ..transcript
        };
        if !proof::holds(&self.token, Role::Answer, transcript, &answer.proof) {
            return Err(passing("its answer is not proven"));
        }
        let accepted =
            pb::JoinAccepted::decode(answer.accepted.clone()).map_err(|e| passing(format!("its answer: {e}")))?;
        if accepted.cluster_id != challenge.cluster_id || accepted.node_id == 0 || accepted.meta_replica_id == 0 {
            return Err(passing("its answer is not complete"));
        }
        let meta = |id: u64| (id != 0).then(|| ReplicaId::new(id));
        Ok(Joined {
            cluster_id: accepted.cluster_id,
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

/// The text of a status, with its chain of sources.
fn with_sources(status: &tonic::Status) -> String {
    use std::error::Error as _;
    match status.source() {
        Some(source) => format!("{}: {}", status.message(), error_chain(source)),
        None => status.message().to_owned(),
    }
}

async fn say(frames: &mpsc::Sender<pb::JoinFrame>, step: Step) -> Result<(), Trouble> {
    let sent = frames.send(pb::JoinFrame { step: Some(step) }).await;
    sent.map_err(|_| passing("the connection ended"))
}

async fn next(inbound: &mut tonic::Streaming<pb::JoinFrame>) -> Result<Step, Trouble> {
    let frame = tokio::time::timeout(STEP_MAX, inbound.message()).await;
    let frame = frame.map_err(|_| passing("it does not answer"))?;
    match frame
        .map_err(|status| passing(status.message().to_owned()))?
        .and_then(|frame| frame.step)
    {
        Some(Step::Refused(refused)) if refused.retry => Err(passing(refused.text)),
        Some(Step::Refused(refused)) => Err(Trouble::Refused(refused.text)),
        Some(step) => Ok(step),
        None => Err(passing("the connection ended")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_a_name_is_asked_unless_it_is_one_nodes() {
        let outside = |address: &str| {
            ProbeResult::Outside(pb::JoinStanding {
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
            of_one_name(all.collect()).len()
        };
        let silent = ProbeResult::Nothing;
        // The second address may be that of another node, which is in a cluster.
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
