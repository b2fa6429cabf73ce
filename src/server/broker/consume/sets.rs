//! Reads and installs a shard's [set of consumers](crate::wire::consumer_set).

use std::time::Instant;

use super::checkpoints::unexpected;
use super::{ConsumerResponse, Consumers, What};
use crate::ShardAccess;
use crate::error::ReadError;
use crate::machine::GroupOutcome;
use crate::model::ShardId;
use crate::raft::{Applied, Group, ProposeError, ShardHandle};
use crate::wire::internal as pb;

fn response(set: pb::ConsumerSet) -> ConsumerResponse {
    ConsumerResponse::Checkpoints(pb::RelayCheckpoints {
        set: Some(set),
        ..pb::RelayCheckpoints::default()
    })
}

fn not_here(group: &Group) -> ProposeError {
    ProposeError::NotLeader {
        group: group.id,
        leader: None,
    }
}

impl Consumers {
    /// Describes a shard's set of consumers. Linearizable.
    pub async fn consumer_set(
        &self,
        access: &ShardAccess,
        query: pb::ConsumerSetQuery,
    ) -> Result<pb::ConsumerSet, ReadError> {
        let response = self.checkpoint_request(access, What::QuerySet(query)).await?;
        response.set.ok_or_else(unexpected)
    }

    /// Proposes an installation, and returns the resulting set. Repeating an installation is harmless.
    pub async fn install_consumers(
        &self,
        access: &ShardAccess,
        mut install: pb::InstallConsumers,
    ) -> Result<pb::ConsumerSet, ReadError> {
        install.shard_id = access.place.shard.get();
        let response = self.checkpoint_request(access, What::Install(install)).await?;
        response.set.ok_or_else(unexpected)
    }

    pub(super) async fn serve_set_query(
        &self,
        group: &Group,
        shared: &ShardHandle,
        query: &pb::ConsumerSetQuery,
    ) -> Result<ConsumerResponse, ProposeError> {
        group.read_barrier().await.map_err(|_| not_here(group))?;
        // The shard may have moved during the barrier, and its consumers with it.
        let is_here = shared.group() == group.id && shared.target().is_none();
        let set = shared.consumer_set(query).filter(|_| is_here);
        set.map(response).ok_or_else(|| not_here(group))
    }

    pub(super) async fn serve_install(
        &self,
        group: &Group,
        shard: ShardId,
        install: pb::InstallConsumers,
    ) -> Result<ConsumerResponse, ProposeError> {
        let records = install.sets.iter().filter_map(|set| set.consumer.as_ref());
        let mut changed = Vec::from_iter(records.map(|record| record.id));
        // Creating, editing and resetting a consumer all count as use.
        let now = Instant::now();
        self.last_used.lock().extend(changed.iter().map(|id| (*id, now)));
        changed.extend(&install.removed);
        let op = pb::group_command::Op::InstallConsumers(install);
        let (_, applied) = group.execute(self.view.feature_level(), op).await?;
        for consumer in changed {
            self.changes.notify(consumer);
            self.wake_dispatcher(shard, consumer);
        }
        match applied {
            Applied::Command(GroupOutcome::ConsumersInstalled(set)) => Ok(response(*set)),
            Applied::Command(GroupOutcome::NoShard) => Ok(ConsumerResponse::NoConsumer(pb::RelayNoConsumer {})),
            // The shard has moved.
            Applied::Command(_) | Applied::Done => Err(not_here(group)),
        }
    }
}
