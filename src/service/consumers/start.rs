//! Where a consumer may begin.

use v1::start_position::At;

use crate::base::reason;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::service::Refusal;
use crate::wire::v1;

/// In a work queue, nobody would get what a consumer begins after, and it would stay. `start`: instead of the one in the settings.
pub(super) fn check_start(
    stream: &StreamView,
    spec: &v1::ConsumerSpec,
    start: Option<&v1::StartPosition>,
) -> Result<(), Refusal> {
    if spec.last_per_subject && !stream.partitioning.keeps_subject_together() {
        let what = "last_per_subject: the stream is partitioned by key, so a subject has no single last message";
        return Err(Refusal::new(reason::BAD_CONSUMER, what));
    }
    if spec.last_per_subject && start.is_some() {
        let what = "start: the consumer begins with the last message of each subject; leave it out";
        return Err(Refusal::new(reason::BAD_CONSUMER, what));
    }
    let at = start.or(spec.start.as_ref()).and_then(|start| start.at.as_ref());
    let is_beginning = !spec.last_per_subject && matches!(at, None | Some(At::Beginning(_)));
    if is_beginning || stream.spec.retention() != v1::RetentionPolicy::WorkQueue {
        return Ok(());
    }
    let what = "start: consumers of a work queue begin at the beginning, or messages would stay that nobody gets";
    Err(Refusal::new(reason::BAD_CONSUMER, what))
}

/// Refuses a start that a mirror has not reached yet: the consumer would begin at the tail, and get everything in between.
pub(super) fn check_arrived(
    stream: &StreamView,
    shards: &[ShardAccess],
    start: Option<v1::StartPosition>,
    starts: &[Sequence],
) -> Result<(), Refusal> {
    let tails = shards.iter().map(|access| access.positions().tail);
    let is_ahead = match start.and_then(|start| start.at) {
        // It stands for all shards, and some may never have that many messages.
        Some(At::Sequence(sequence)) => starts.iter().all(|start| start.get() < sequence),
        Some(At::Cursor(_)) => tails.zip(starts).any(|(tail, start)| tail < *start),
        None | Some(At::Beginning(_) | At::New(_) | At::TimeUs(_) | At::Last(_)) => false,
    };
    if !is_ahead || stream.written_elsewhere().is_none() {
        return Ok(());
    }
    let name = &stream.spec.name;
    let what =
        format!("start: the mirror has not got that far; `mainstem mirror status {name}` tells when it has caught up");
    Err(Refusal::new(reason::NOT_READY, what))
}
