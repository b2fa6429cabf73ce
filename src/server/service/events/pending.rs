//! Reads and acknowledges the replicated advisories of the shards that this node leads.

use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;

use crate::base::reason;
use crate::machine::advisories::ADVISORY_QUEUE_ID;
use crate::model::ShardId;
use crate::wire::internal as pb;
use crate::{Service, ServiceError, StreamView};

/// A page ends with the advisory at which it covers this many messages.
const PAGE_MESSAGES: u64 = 1_024;
/// A leader without a quorum never commits.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The oldest advisories in a shard's queue.
pub struct PendingAdvisories {
    pub stream: Arc<StreamView>,
    pub advisories: Vec<pb::DeliveryAdvisory>,
}

impl Service {
    /// Returns the local shards that have queued advisories, in ID order, including those that this node does not lead.
    pub fn shards_with_advisories(&self) -> Vec<ShardId> {
        self.broker.groups().directory().with_advisories()
    }

    /// Waits until a local shard's empty queue has received an advisory. Only one task may wait.
    pub async fn advisories_queued(&self) {
        self.broker.groups().directory().advisories_queued().await;
    }

    /// Returns `None` unless this node leads the shard.
    pub fn pending_advisories(&self, shard: ShardId) -> Option<PendingAdvisories> {
        let (_, handle) = self.broker.replicas().local_leader(shard)?;
        let stream = self.broker.view().stream_of(shard)?;
        let (mut advisories, mut messages) = (Vec::new(), 0);
        let records = handle.first_advisories().into_iter();
        for advisory in records.filter_map(|record| pb::DeliveryAdvisory::decode(record).ok()) {
            messages += advisory.count;
            advisories.push(advisory);
            if messages >= PAGE_MESSAGES {
                break;
            }
        }
        Some(PendingAdvisories { stream, advisories })
    }

    /// Proposes to remove a shard's advisories up to the number `last`. They stay queued if the shard has moved.
    pub async fn acknowledge_advisories(&self, shard: ShardId, last: u64) -> Result<(), ServiceError> {
        let unknown = || {
            ServiceError::new(
                reason::OUTCOME_UNKNOWN,
                "the shard's leader has changed or has no quorum",
            )
        };
        let (group, _) = self.broker.replicas().local_leader(shard).ok_or_else(unknown)?;
        let op = pb::group_command::Op::Consume(pb::Consume {
            shard_id: shard.get(),
            consumer: ADVISORY_QUEUE_ID,
            until: last + 1,
            ..pb::Consume::default()
        });
        let level = self.broker.view().feature_level();
        match tokio::time::timeout(COMMIT_TIMEOUT, group.execute(level, op)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(unknown()),
        }
    }
}
