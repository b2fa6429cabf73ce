//! Describes the lag and the completeness of a mirrored shard.

use std::time::Instant;

use super::MirrorTask;
use super::repair::describe_missing;
use crate::liveness::SILENCE_TIMEOUT;
use crate::local::LocalCluster;
use crate::machine::Epochs;
use crate::model::{ShardId, micros};
use crate::wire::v1::{self, CopyCompleteness};

/// Replication progress of a mirrored shard.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    pub origin_tail: Option<u64>,
    pub origin_epochs: Epochs,
    /// Set if the origin's acks waited for this cluster at the last contact.
    pub acknowledged_tail: Option<u64>,
    /// Append time of the origin's newest message.
    pub origin_time: u64,
    /// Average message size at the origin, in bytes.
    pub message_bytes: u64,
    pub last_frame: Option<Instant>,
    /// `None` if the feed does not carry consumers.
    pub consumers: Option<v1::MirrorConsumers>,
    /// The shard has had all of the origin's consumers since this leader began to follow it.
    pub has_consumers: bool,
    pub problem: String,
}

pub(super) fn describe(local: &LocalCluster, shard: ShardId, task: &MirrorTask) -> v1::MirrorShard {
    let progress = task.progress.lock().clone();
    let silence = progress.last_frame.map(|heard| heard.elapsed());
    let mut status = v1::MirrorShard {
        index: task.origin.index,
        origin_tail: progress.origin_tail,
        problem: progress.problem,
        heard_us: silence.map(|silence| local.clock.now_us().saturating_sub(micros(silence))),
        consumers: progress.consumers,
        ..v1::MirrorShard::default()
    };
    if let Some((_, handle)) = local.broker.replicas().local_leader(shard) {
        let at = handle.positions();
        let completeness = at
            .standby
            .completeness(task.origin.epoch, local.broker.view().feature_level());
        status.tail = at.tail.get();
        status.unused = progress.origin_epochs.unused_in(status.tail..status.origin_tail());
        status.set_completeness(completeness);
        if completeness == CopyCompleteness::MissingMessages {
            status.problem = describe_missing(&handle, &task.origin);
        }
        let is_sound = !matches!(
            completeness,
            CopyCompleteness::Unchecked | CopyCompleteness::MissingMessages
        );
        let has_tail = |tail| at.standby.complete_tail.get() >= tail;
        // A mirror that was created again can have every message before it has the consumers.
        let has_consumers = progress.has_consumers || status.consumers.is_none();
        status.has_acknowledged = is_sound && has_consumers && progress.acknowledged_tail.is_some_and(has_tail);
        // The lag is unknown after an error or a timeout, and while earlier messages may be missing.
        let is_current = status.problem.is_empty() && silence.is_some_and(|silence| silence < SILENCE_TIMEOUT);
        if is_sound
            && is_current
            && let Some(missing) = status.behind()
        {
            let age_us = progress
                .origin_time
                .saturating_sub(at.last_time.map_or(0, |time| time.get()));
            status.behind_us = Some(if missing > 0 { age_us } else { 0 });
            status.behind_bytes = Some(missing.saturating_mul(progress.message_bytes));
        }
    }
    if let Some(consumers) = &mut status.consumers {
        consumers.behind_us = status.behind_us.and(consumers.behind_us);
    }
    status
}
