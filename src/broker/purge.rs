//! Purges shards that other nodes lead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use super::error::PublishError;
use super::relay::{CallResult, encoded, malformed, refused};
use super::route::Route;
use super::{Broker, ShardAccess};
use crate::base::RetryClass;
use crate::machine::{GroupOutcome, PurgeRefusal};
use crate::model::{GroupId, ShardId};
use crate::raft::transport::PeerMethod;
use crate::raft::{Applied, ProposeError};
use crate::wire::internal as pb;
use pb::relay_purged::Result as Reply;

/// How long to look for a leader.
const ELECTION: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);
/// The purge of one entry is answered within this time, or its outcome is unknown.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Broker {
    /// Purges a shard at its leader's node. Returns the number of messages removed.
    pub async fn purge_at_leader(&self, access: &ShardAccess, purge: pb::Purge) -> Result<u64, PublishError> {
        let shard = access.place.shard;
        let (mut purged, mut is_begun) = (0, false);
        let mut next = Some(purge);
        while let Some(purge) = next {
            let done = self.purge_once(shard, access.place.group, purge).await;
            let done = done.map_err(|error| match is_begun {
                false => error,
                true => ProposeError::Unknown {
                    group: access.place.group,
                }
                .into(),
            })?;
            is_begun = true;
            purged += done.messages;
            next = done.next;
        }
        Ok(purged)
    }

    async fn purge_once(
        &self,
        shard: ShardId,
        known: GroupId,
        purge: pb::Purge,
    ) -> Result<pb::RelayPurgeDone, PublishError> {
        let mut group = known;
        let begun = Instant::now();
        while begun.elapsed() < ELECTION {
            // The shard may be moving to another group.
            group = self.view().owner_of(shard).unwrap_or(known);
            let unknown = || PublishError::from(ProposeError::Unknown { group });
            let call = pb::RelayPurge {
                group_id: group.get(),
                purge: Some(purge.clone()),
                feature_level: self.view().feature_level(),
            };
            let payload: Bytes = call.encode_to_vec().into();
            let node = match (&self.router().peers, self.router().route(group)) {
                (Some(peers), Route::Here(_)) => Some((peers, peers.node())),
                (Some(peers), Route::There(node)) => Some((peers, node)),
                (Some(_), Route::Nowhere) | (None, _) => None,
            };
            if let Some((peers, node)) = node {
                match peers.call(node, PeerMethod::Purge, payload.clone(), TIMEOUT).await {
                    Ok(answer) => match pb::RelayPurged::decode(answer).ok().and_then(|a| a.result) {
                        Some(Reply::Done(done)) => return Ok(done),
                        Some(Reply::Elsewhere(elsewhere)) => self.router().learn_leader(group, node, &elsewhere),
                        Some(Reply::Refused(text)) => return Err(PublishError::BadMessage(text)),
                        Some(Reply::Denied(denied)) => {
                            return Err(denied_as(denied).map_or_else(unknown, PublishError::PurgeRefused));
                        }
                        None => return Err(unknown()),
                    },
                    // A repetition would also remove messages published in between.
                    Err(e) if e.retry != RetryClass::DidNotHappen => return Err(unknown()),
                    Err(_) => self.router().lost(group, node),
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        let waited = begun.elapsed();
        Err(PublishError::NoLeader { group, waited })
    }
}

/// `None`: a later version's.
fn denied_as(denied: i32) -> Option<PurgeRefusal> {
    Some(match pb::RelayPurgeDenied::try_from(denied).ok()? {
        pb::RelayPurgeDenied::Unspecified => return None,
        pb::RelayPurgeDenied::Sealed => PurgeRefusal::Sealed,
        pb::RelayPurgeDenied::Purge => PurgeRefusal::PurgeDenied,
        pb::RelayPurgeDenied::Delete => PurgeRefusal::DeleteDenied,
    })
}

fn refused_as(refusal: &PurgeRefusal) -> Reply {
    let denied = match refusal {
        PurgeRefusal::Filter(error) => return Reply::Refused(error.to_string()),
        PurgeRefusal::Sealed => pb::RelayPurgeDenied::Sealed,
        PurgeRefusal::PurgeDenied => pb::RelayPurgeDenied::Purge,
        PurgeRefusal::DeleteDenied => pb::RelayPurgeDenied::Delete,
    };
    Reply::Denied(denied.into())
}

/// Proposes one purge, if the group is led here.
pub(super) async fn serve(broker: Arc<Broker>, payload: Bytes) -> CallResult {
    let call = pb::RelayPurge::decode(payload).map_err(malformed)?;
    let purge = call.purge.ok_or_else(|| malformed("it purges nothing"))?;
    broker.view().learn_level(call.feature_level);
    let id = GroupId::new(call.group_id);
    let answer = |result| encoded(&pb::RelayPurged { result: Some(result) });
    let elsewhere = || answer(Reply::Elsewhere(broker.router().elsewhere(id)));
    let Some(group) = broker.groups().get(id).filter(|g| g.leads()) else {
        return elsewhere();
    };
    let command = pb::GroupCommand {
        feature_level: broker.view().feature_level(),
        op: Some(pb::group_command::Op::Purge(purge)),
    };
    let outcome = match group.propose(command.encode_to_vec().into()).await {
        Ok(mut pending) => pending.wait().await,
        Err(e) => Err(e),
    };
    match outcome {
        Ok((_, _, Applied::Command(GroupOutcome::Purged(Ok(done))))) => answer(Reply::Done(pb::RelayPurgeDone {
            messages: done.messages,
            next: done.next,
        })),
        Ok((_, _, Applied::Command(GroupOutcome::Purged(Err(e))))) => answer(refused_as(&e)),
        Ok((_, _, Applied::Command(GroupOutcome::Moved { to }))) => {
            Err(refused(format!("the shard has just been moved to {to}")))
        }
        Ok((_, _, Applied::Command(_) | Applied::Done)) => {
            answer(Reply::Refused("the shard is not there any more".into()))
        }
        Err(ProposeError::NotLeader { .. }) => elsewhere(),
        Err(e) => Err(crate::raft::transport::CallFailure {
            message: e.to_string(),
            retry: e.retry_class(),
        }),
    }
}
