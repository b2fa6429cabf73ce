//! Stores the data of a backup through a shard's leader, which may be local or remote.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;

use super::error::ReadError;
use super::relay::{CallResult, encoded, malformed, rejected};
use super::router::{READ_RETRY_DELAY, Route};
use super::{Broker, ShardAccess};
use crate::base::boxed;
use crate::machine::{MirrorOutcome, MirrorRejection};
use crate::model::{GroupId, Sequence};
use crate::raft::transport::{CallFailure, PeerMethod};
use crate::raft::{Group, ProposeError};
use crate::wire::internal as pb;
use pb::relay_restored::Result as Reply;

/// Time during which failed attempts are repeated.
const RETRY_TIMEOUT: Duration = Duration::from_secs(6);
/// Time to wait for the entries of one attempt to be applied.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// A restore pauses while this much of a shard waits to be offloaded, because the stream may not fit on the disk.
const WAITING_BYTES_MAX: u64 = 256 << 20;

/// Called when the local replica has queued the entries of an attempt, before they are committed.
type OnProposed<'a> = &'a (dyn Fn() + Sync);

/// The reason why restored data was not stored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The shard's leader did not confirm the entries. They can be sent again.
    #[error(transparent)]
    Unavailable(ReadError),
    /// The entries do not fit the data that the shard already has.
    #[error("the data {0}")]
    Rejected(String),
}

impl Broker {
    /// Stores entries in a shard that is being restored, and returns the shard's tail. The entries are proposed
    /// together, so the caller must limit their number and size. Entries are idempotent, so attempts are repeated.
    #[boxed]
    pub async fn store_restored(
        &self,
        access: &ShardAccess,
        entries: Vec<pb::Mirror>,
        on_proposed: OnProposed<'_>,
    ) -> Result<Sequence, RestoreError> {
        let mut call = pb::RelayRestore {
            group_id: 0,
            entries,
            feature_level: self.view.feature_level(),
        };
        let mut progressed = Instant::now();
        loop {
            // The shard may be moving to another group.
            let group = self.view.owner_of(access.place.shard).unwrap_or(access.place.group);
            call.group_id = group.get();
            let problem = match self.attempt_restore(group, &call, on_proposed).await {
                Ok(Reply::Stored(stored)) if stored.more => {
                    progressed = Instant::now();
                    continue;
                }
                Ok(Reply::Stored(stored)) => return Ok(Sequence::new(stored.tail)),
                Ok(Reply::Rejected(why)) => return Err(RestoreError::Rejected(why)),
                Ok(Reply::OtherSettings(_)) => "the shard has not applied the stream's current settings".to_owned(),
                Ok(Reply::Elsewhere(_)) => format!("{group} has no leader"),
                Err(failure) => failure.message,
            };
            if progressed.elapsed() >= RETRY_TIMEOUT {
                return Err(RestoreError::Unavailable(ReadError::Unreachable(problem)));
            }
            tokio::time::sleep(READ_RETRY_DELAY).await;
        }
    }

    async fn attempt_restore(
        &self,
        group: GroupId,
        call: &pb::RelayRestore,
        on_proposed: OnProposed<'_>,
    ) -> Result<Reply, CallFailure> {
        match (self.router.route(group), &self.router.peers) {
            (Route::Local(replica), _) => self.restore_local(&replica, call.entries.clone(), on_proposed).await,
            (Route::Remote(node), Some(peers)) => {
                let payload = call.encode_to_vec().into();
                let response = peers.call(node, PeerMethod::Restore, payload, ATTEMPT_TIMEOUT).await;
                let response = response.map_err(|error| {
                    self.router.clear_leader_hint(group, node);
                    rejected(error.message)
                })?;
                let reply = pb::RelayRestored::decode(response).map_err(malformed)?.result;
                let reply = reply.ok_or_else(|| malformed("the response is empty"))?;
                if let Reply::Elsewhere(elsewhere) = &reply {
                    self.router.learn_leader(group, node, elsewhere);
                }
                Ok(reply)
            }
            (Route::Remote(_), None) | (Route::NoLeader, _) => Err(rejected(format!("{group} has no leader"))),
        }
    }

    /// Proposes the entries to the local replica.
    async fn restore_local(
        &self,
        group: &Group,
        entries: Vec<pb::Mirror>,
        on_proposed: OnProposed<'_>,
    ) -> Result<Reply, CallFailure> {
        let admitted = self.publishes.admit(group.id);
        admitted.map_err(|error| rejected(error.to_string()))?;
        let shard = entries
            .first()
            .and_then(|entry| self.groups.directory().get(crate::model::ShardId::new(entry.shard_id)));
        if shard.is_some_and(|shard| shard.waiting_bytes() > WAITING_BYTES_MAX) {
            return Err(rejected("earlier messages have not been offloaded to the tier yet"));
        }
        match tokio::time::timeout(ATTEMPT_TIMEOUT, self.propose_restored(group, entries, on_proposed)).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(ProposeError::NotLeader { .. })) => Ok(Reply::Elsewhere(self.router.redirect(group.id))),
            Ok(Err(error)) => Err(rejected(error.to_string())),
            Err(_) => Err(rejected(format!("{} did not commit the data in time", group.id))),
        }
    }

    async fn propose_restored(
        &self,
        group: &Group,
        entries: Vec<pb::Mirror>,
        on_proposed: OnProposed<'_>,
    ) -> Result<Reply, ProposeError> {
        let mut proposals = Vec::with_capacity(entries.len());
        for entry in entries {
            proposals.push(self.mirroring.propose_mirror(group, entry).await?);
        }
        on_proposed();
        let mut stored = pb::RestoreStored::default();
        for proposal in proposals {
            match proposal.outcome().await? {
                MirrorOutcome::Stored { tail, more } => {
                    stored.tail = tail.get();
                    stored.more |= more;
                }
                MirrorOutcome::Rejected(MirrorRejection::OtherSettings) => return Ok(Reply::OtherSettings(true)),
                MirrorOutcome::Rejected(rejection) => return Ok(Reply::Rejected(rejection.to_string())),
            }
        }
        Ok(Reply::Stored(stored))
    }
}

/// Serves the entries that another node has validated and forwarded.
pub(super) async fn serve(broker: Arc<Broker>, payload: Bytes) -> CallResult {
    let call = pb::RelayRestore::decode(payload).map_err(malformed)?;
    broker.view.learn_level(call.feature_level);
    let id = GroupId::new(call.group_id);
    let reply = match broker.groups.get(id).filter(Group::is_leader) {
        Some(group) => broker.restore_local(&group, call.entries, &|| ()).await?,
        None => Reply::Elsewhere(broker.router.redirect(id)),
    };
    encoded(&pb::RelayRestored { result: Some(reply) })
}
