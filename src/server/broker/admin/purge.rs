//! Purges a shard through its leader, which may be local or remote.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use crate::ShardAccess;
use crate::base::RetryClass;
use crate::base::boxed;
use crate::error::PublishError;
use crate::machine::{GroupOutcome, PurgeRejection};
use crate::model::{GroupId, ShardId};
use crate::raft::transport::{CallFailure, PeerMethod};
use crate::raft::{Applied, Group, ProposeError};
use crate::relay::{CallResult, encoded, malformed, rejected};
use crate::router::{Route, Router};
use crate::wire::internal as pb;
use pb::relay_purged::Result as Reply;

/// Time to wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time to wait for one purge command to be applied. After that, its outcome is unknown.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Deletes messages from shards on request.
pub struct Purger {
    pub(crate) router: Arc<Router>,
}

impl Purger {
    /// Purges a shard and returns the number of messages removed. A large purge takes several log entries.
    #[boxed]
    pub async fn purge_at_leader(&self, access: &ShardAccess, purge: pb::Purge) -> Result<u64, PublishError> {
        let shard = access.place.shard;
        let (mut purged, mut is_started) = (0, false);
        let mut next = Some(purge);
        while let Some(purge) = next {
            let done = self.purge_once(shard, access.place.group, purge).await;
            let done = done.map_err(|error| {
                if is_started {
                    ProposeError::Unknown {
                        group: access.place.group,
                    }
                    .into()
                } else {
                    error
                }
            })?;
            is_started = true;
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
        let started = Instant::now();
        while started.elapsed() < LEADER_TIMEOUT {
            // The group of a removed stream may no longer exist, and a mirror rejects every purge.
            if !self.is_written_here(shard) {
                return Err(PublishError::Removed);
            }
            // The shard may be moving to another group.
            group = self.router.view.owner_of(shard).unwrap_or(known);
            let unknown = || PublishError::from(ProposeError::Unknown { group });
            let reply = match (self.router.route(group), &self.router.peers) {
                (Route::Local(replica), _) => {
                    let purged = tokio::time::timeout(ENTRY_TIMEOUT, self.purge_local(&replica, purge.clone()));
                    match purged.await.map_err(|_| unknown())? {
                        Ok(reply) => Some(reply),
                        // The only permanent failure of a proposal is damaged data.
                        Err(e) if e.retry == RetryClass::CannotWork => return Err(PublishError::Damaged(e.message)),
                        Err(e) if e.retry != RetryClass::DidNotHappen => return Err(unknown()),
                        Err(_) => None,
                    }
                }
                (Route::Remote(node), Some(peers)) => {
                    let call = pb::RelayPurge {
                        group_id: group.get(),
                        purge: Some(purge.clone()),
                        feature_level: self.router.view.feature_level(),
                    };
                    let payload = call.encode_to_vec().into();
                    match peers.call(node, PeerMethod::Purge, payload, ENTRY_TIMEOUT).await {
                        Ok(answer) => {
                            let reply = pb::RelayPurged::decode(answer).ok().and_then(|a| a.result);
                            if let Some(Reply::Elsewhere(elsewhere)) = &reply {
                                self.router.learn_leader(group, node, elsewhere);
                            }
                            Some(reply.ok_or_else(unknown)?)
                        }
                        Err(e) if e.rejected && e.retry == RetryClass::CannotWork => {
                            return Err(PublishError::Damaged(e.message));
                        }
                        // Do not retry: a second purge would also remove the messages published in between.
                        Err(e) if e.retry != RetryClass::DidNotHappen => return Err(unknown()),
                        Err(_) => {
                            self.router.clear_leader_hint(group, node);
                            None
                        }
                    }
                }
                (Route::Remote(_), None) | (Route::NoLeader, _) => None,
            };
            match reply {
                Some(Reply::Done(done)) => return Ok(done),
                Some(Reply::Refused(text)) => return Err(PublishError::BadMessage(text)),
                // The shard reports that it was removed, but this node's view of the catalog disagrees. Retry until one
                // of them catches up.
                Some(Reply::Denied(denied)) if denied == pb::RelayPurgeDenied::Removed as i32 => {}
                Some(Reply::Denied(denied)) => return Err(denial_from_pb(denied).unwrap_or_else(unknown)),
                Some(Reply::Elsewhere(_)) | None => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let waited = started.elapsed();
        Err(PublishError::NoLeader { group, waited })
    }

    /// Returns `true` if the shard's stream exists and accepts writes in this cluster, as opposed to being a read-only
    /// mirror.
    fn is_written_here(&self, shard: ShardId) -> bool {
        let stream = self.router.view.stream_of(shard);
        stream.is_some_and(|stream| {
            stream.state != crate::wire::v1::StreamState::Removed && stream.written_elsewhere().is_none()
        })
    }

    /// Proposes one purge command to the local replica.
    async fn purge_local(&self, group: &Group, purge: pb::Purge) -> Result<Reply, CallFailure> {
        let op = pb::group_command::Op::Purge(purge);
        let outcome = group.execute(self.router.view.feature_level(), op).await;
        match outcome.map(|(_, applied)| applied) {
            Ok(Applied::Command(GroupOutcome::Purged(Ok(done)))) => Ok(Reply::Done(pb::RelayPurgeDone {
                messages: done.messages,
                next: done.next,
            })),
            Ok(Applied::Command(GroupOutcome::Purged(Err(e)))) => Ok(rejection_to_pb(&e)),
            Ok(Applied::Command(GroupOutcome::Moved { to })) => {
                Err(rejected(format!("the shard has just been moved to {to}")))
            }
            Ok(Applied::Command(_) | Applied::Done) => Ok(Reply::Denied(pb::RelayPurgeDenied::Removed.into())),
            Err(ProposeError::NotLeader { .. }) => Ok(Reply::Elsewhere(self.router.redirect(group.id))),
            Err(e) => Err(CallFailure {
                message: e.to_string(),
                retry: e.retry_class(),
            }),
        }
    }
}

/// Decodes the reason that another node rejected a forwarded purge. Returns `None` for a reason that this version does
/// not know.
fn denial_from_pb(denied: i32) -> Option<PublishError> {
    Some(PublishError::PurgeRefused(
        match pb::RelayPurgeDenied::try_from(denied).ok()? {
            pb::RelayPurgeDenied::Unspecified => return None,
            pb::RelayPurgeDenied::Removed => return Some(PublishError::Removed),
            pb::RelayPurgeDenied::Sealed => PurgeRejection::Sealed,
            pb::RelayPurgeDenied::Purge => PurgeRejection::PurgeDenied,
            pb::RelayPurgeDenied::Delete => PurgeRejection::DeleteDenied,
        },
    ))
}

fn rejection_to_pb(refusal: &PurgeRejection) -> Reply {
    let denied = match refusal {
        PurgeRejection::Filter(error) => return Reply::Refused(error.to_string()),
        PurgeRejection::Sealed => pb::RelayPurgeDenied::Sealed,
        PurgeRejection::PurgeDenied => pb::RelayPurgeDenied::Purge,
        PurgeRejection::DeleteDenied => pb::RelayPurgeDenied::Delete,
    };
    Reply::Denied(denied.into())
}

/// Serves a purge that another node forwarded. Proposes one purge command if this node leads the shard's group.
pub(crate) async fn serve(purger: Arc<Purger>, payload: Bytes) -> CallResult {
    let call = pb::RelayPurge::decode(payload).map_err(malformed)?;
    let purge = call.purge.ok_or_else(|| malformed("the purge is missing"))?;
    purger.router.view.learn_level(call.feature_level);
    let id = GroupId::new(call.group_id);
    let reply = match purger.router.groups.get(id).filter(Group::is_leader) {
        Some(group) => purger.purge_local(&group, purge).await?,
        None => Reply::Elsewhere(purger.router.redirect(id)),
    };
    encoded(&pb::RelayPurged { result: Some(reply) })
}
