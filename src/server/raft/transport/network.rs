//! Implements openraft's network traits on top of [`Peers`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::EmptyNode;
use openraft::network::{
    NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Snapshot};
use rand::RngExt as _;

use super::append::{AppendControl, append, unreachable};
use super::convert;
use super::error::SessionError;
use super::peers::Peers;
use super::session::Session;
use crate::base::Backoff;
use crate::codec::{log_id_to_pb, vote_from_pb, vote_to_pb};
use crate::log::purge::PurgeHold;
use crate::model::{GroupId, ReplicaId};
use crate::state_machine::snapshot::GroupSnapshot;
use crate::types::{LeaderId, Mainstem, Vote};
use crate::wire::internal as pb;

type RpcError = RPCError<Mainstem>;
type CallResult = pb::call_answer::Result;

/// Bounds of the backoff for an unreachable replica. The backoff is reset when its node reconnects.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Initial delay before a vote request is retried after the peer returned an error. Doubles after each attempt.
const VOTE_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Creates a group's connections to its other replicas. On a node without peers all connections fail, which is harmless
/// because a single-voter group never connects.
#[derive(Debug, Clone)]
pub(crate) struct PeerNetwork {
    peers: Option<Peers>,
    group: GroupId,
    hold: Arc<PurgeHold>,
    control: AppendControl,
}

impl PeerNetwork {
    pub fn new(peers: Option<Peers>, group: GroupId, hold: Arc<PurgeHold>, control: AppendControl) -> Self {
        Self {
            peers,
            group,
            hold,
            control,
        }
    }

    fn connection(&self, target: u64, heartbeats: bool) -> PeerConnection {
        PeerConnection {
            peers: self.peers.clone(),
            group: self.group,
            to: ReplicaId::new(target),
            heartbeats,
            hold: self.hold.clone(),
            control: self.control.clone(),
        }
    }
}

impl RaftNetworkFactory<Mainstem> for PeerNetwork {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> PeerConnection {
        self.connection(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> PeerConnection {
        self.connection(target, true)
    }
}

/// A group's connection to one other replica. The replica's node is looked up on each use.
#[derive(Debug)]
pub(crate) struct PeerConnection {
    peers: Option<Peers>,
    pub(super) group: GroupId,
    pub(super) to: ReplicaId,
    /// The part of the group's log that other replicas still need.
    pub(super) hold: Arc<PurgeHold>,
    /// Whether this connection carries only heartbeats. Each heartbeat is one empty append request that is sent with
    /// priority.
    heartbeats: bool,
    control: AppendControl,
}

impl PeerConnection {
    pub(super) fn peers(&self) -> Result<&Peers, SessionError> {
        self.peers.as_ref().ok_or(SessionError::NoPeers(self.to))
    }

    async fn session(&self, option: &RPCOption) -> Result<Arc<Session>, RpcError> {
        let peers = self.peers().map_err(unreachable)?;
        peers.session(self.to, option.soft_ttl()).await.map_err(unreachable)
    }

    async fn call(
        &self,
        option: &RPCOption,
        make: impl Fn(u64) -> pb::peer_message::Kind,
    ) -> Result<CallResult, RpcError> {
        let work = async {
            let session = self.session(option).await?;
            session.call(&make).await.map_err(unreachable)
        };
        self.with_timeout(option, work).await
    }

    /// Like [`call`](Self::call), but retries while the peer returns an error, because the replica of a new group may
    /// not have started on that peer yet.
    async fn call_with_retry(
        &self,
        option: &RPCOption,
        make: impl Fn(u64) -> pb::peer_message::Kind,
    ) -> Result<CallResult, RpcError> {
        let work = async {
            let mut backoff = Backoff::new(VOTE_RETRY_DELAY, Duration::MAX);
            loop {
                let session = self.session(option).await?;
                match session.call(&make).await.map_err(unreachable)? {
                    CallResult::Error(_) => tokio::time::sleep(backoff.next_delay()).await,
                    response @ (CallResult::Vote(_)
                    | CallResult::Heartbeat(_)
                    | CallResult::Transfer(_)
                    | CallResult::Service(_)) => return Ok(response),
                }
            }
        };
        self.with_timeout(option, work).await
    }

    async fn with_timeout(
        &self,
        option: &RPCOption,
        work: impl Future<Output = Result<CallResult, RpcError>>,
    ) -> Result<CallResult, RpcError> {
        match tokio::time::timeout(option.hard_ttl(), work).await {
            Ok(Ok(CallResult::Error(text))) => Err(unreachable(text)),
            Ok(result) => result,
            Err(_) => Err(unreachable(format!(
                "replica {} did not respond within {:?}",
                self.to,
                option.hard_ttl()
            ))),
        }
    }

    async fn vote_call(
        &self,
        rpc: VoteRequest<Mainstem>,
        option: &RPCOption,
        pre_vote: bool,
    ) -> Result<VoteResponse<Mainstem>, RpcError> {
        let response = self
            .call_with_retry(option, |call| {
                pb::peer_message::Kind::Vote(pb::VoteCall {
                    call,
                    group_id: self.group.get(),
                    to_replica: self.to.get(),
                    vote: Some(vote_to_pb(&rpc.vote)),
                    last: rpc.last_log_id.as_ref().map(log_id_to_pb),
                    leadership_transfer: rpc.leadership_transfer_from.is_some(),
                    pre_vote,
                })
            })
            .await?;
        match response {
            CallResult::Vote(response) => convert::vote_response_from_pb(&response).map_err(unreachable),
            CallResult::Heartbeat(_) | CallResult::Transfer(_) | CallResult::Service(_) | CallResult::Error(_) => {
                Err(unexpected_response())
            }
        }
    }

    async fn heartbeat(
        &self,
        rpc: AppendEntriesRequest<Mainstem>,
        option: &RPCOption,
    ) -> Result<AppendResult<Mainstem>, RpcError> {
        let hints = self.hold.hints_for(self.to);
        let response = self
            .call(option, |call| {
                pb::peer_message::Kind::Heartbeat(pb::Heartbeat {
                    call,
                    group_id: self.group.get(),
                    to_replica: self.to.get(),
                    vote: Some(vote_to_pb(&rpc.vote)),
                    prev: rpc.prev_log_id.as_ref().map(log_id_to_pb),
                    commit: rpc.leader_commit.as_ref().map(log_id_to_pb),
                    needed_after: hints.needed_after,
                    lacks_bytes: hints.lag_bytes,
                    is_behind: hints.is_behind,
                })
            })
            .await?;
        let CallResult::Heartbeat(response) = response else {
            return Err(unexpected_response());
        };
        self.hold.set_low_space(self.to, response.low_space);
        self.hold.set_state_slow(self.to, response.is_state_slow);
        match (response.result, rpc.prev_log_id) {
            (Some(pb::heartbeat_answer::Result::Success(_)), prev) => Ok(Ok(prev)),
            (Some(pb::heartbeat_answer::Result::HigherVote(vote)), _) => {
                Ok(Err(AppendError::HigherVote(vote_from_pb(&vote))))
            }
            (Some(pb::heartbeat_answer::Result::Conflict(_)), Some(prev)) => Ok(Err(convert::conflict(prev))),
            // The replica cannot report a log conflict if the request names no previous entry.
            (Some(pb::heartbeat_answer::Result::Conflict(_)), None) | (None, _) => Err(unexpected_response()),
        }
    }
}

fn unexpected_response() -> RpcError {
    unreachable("the response type does not match the call")
}

impl NetBackoff<Mainstem> for PeerConnection {
    fn backoff(&self) -> Option<openraft::network::Backoff> {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let delays = std::iter::repeat_with(move || backoff.next_delay().mul_f64(rand::rng().random_range(0.75..1.25)));
        Some(openraft::network::Backoff::new(delays))
    }
}

impl NetStreamAppend<Mainstem> for PeerConnection {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Mainstem>, RpcError>>, RpcError>>
    where
        S: futures_util::Stream<Item = AppendEntriesRequest<Mainstem>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.heartbeats {
                let Some(request) = input.next().await else {
                    let none: BoxStream<'s, _> = Box::pin(futures_util::stream::empty());
                    return Ok(none);
                };
                let result = self.heartbeat(request, &option).await?;
                let one: BoxStream<'s, _> = Box::pin(futures_util::stream::iter([Ok(result)]));
                return Ok(one);
            }
            // Take the first request before looking up the session, so that openraft's backoff applies to a failed
            // lookup.
            let begin = async move {
                let first = input.next().await?;
                let session = self.session(&option).await;
                let opened = session.and_then(|session| session.open(self.group, self.to).map_err(unreachable));
                let (hold, to) = (self.hold.clone(), self.to);
                let abort_if_stalled = move |response| match response {
                    Ok(Ok(_)) if hold.take_stalled(to) => {
                        Err(unreachable("the replica is too far behind to catch up from the log"))
                    }
                    response => response,
                };
                Some(match opened {
                    Ok(stream) => append(stream, &self.control, to, first, input)
                        .map(abort_if_stalled)
                        .left_stream(),
                    Err(e) => futures_util::stream::iter([Err(e)]).right_stream(),
                })
            };
            let responses: BoxStream<'s, _> = Box::pin(
                futures_util::stream::once(begin)
                    .filter_map(std::future::ready)
                    .flatten(),
            );
            Ok(responses)
        })
    }
}

impl NetVote<Mainstem> for PeerConnection {
    async fn vote(
        &mut self,
        rpc: VoteRequest<Mainstem>,
        option: RPCOption,
    ) -> Result<VoteResponse<Mainstem>, RpcError> {
        self.vote_call(rpc, &option, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Mainstem>,
        option: RPCOption,
    ) -> Result<VoteResponse<Mainstem>, RpcError> {
        self.vote_call(rpc, &option, true).await
    }
}

impl NetTransferLeader<Mainstem> for PeerConnection {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Mainstem>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Mainstem>, RpcError> {
        let response = self
            .call(&option, |call| {
                pb::peer_message::Kind::Transfer(pb::TransferCall {
                    call,
                    group_id: self.group.get(),
                    to_replica: self.to.get(),
                    from_leader: Some(vote_to_pb(req.from_leader())),
                    to_leader: *req.to_node_id(),
                    last: req.last_log_id().map(log_id_to_pb),
                })
            })
            .await?;
        match response {
            CallResult::Transfer(pb::TransferAnswer { rejected: None }) => Ok(Ok(())),
            CallResult::Transfer(pb::TransferAnswer { rejected: Some(text) }) => Err(unreachable(text)),
            CallResult::Vote(_) | CallResult::Heartbeat(_) | CallResult::Service(_) | CallResult::Error(_) => {
                Err(unexpected_response())
            }
        }
    }
}

impl NetSnapshot<Mainstem> for PeerConnection {
    type SnapshotData = GroupSnapshot;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<LeaderId, crate::types::Membership, GroupSnapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Mainstem>, StreamingError<Mainstem>> {
        tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => {
                    let text = error.to_string();
                    tracing::warn!(group = %self.group, replica = %self.to, error = text, "failed to send a snapshot");
                    Err(StreamingError::Unreachable(Unreachable::from_string(text)))
                }
            },
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}
