//! Validates the start position of a consumer.

use std::time::Duration;

use v1::start_position::At;

use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::wire::v1;

/// Maximum amount by which a start time may be in the future. Such a difference is treated as clock skew on the client,
/// and the request waits until the start time.
const CLOCK_SKEW_LIMIT: Duration = Duration::from_secs(2);

/// Returns whether a start position resolves to a later sequence if the oldest messages are deleted.
pub(super) fn depends_on_floor(at: &At) -> bool {
    matches!(at, At::Beginning(_) | At::TimeUs(_) | At::Last(_))
}

/// Checks that the stream supports the start position. `start` overrides the position in `spec`.
///
/// A work queue consumer must start at the beginning, because skipped messages would never be consumed or deleted.
pub(super) fn check_start(
    stream: &StreamView,
    spec: &v1::ConsumerSpec,
    start: Option<&v1::StartPosition>,
) -> Result<(), ServiceError> {
    if spec.last_per_subject && !stream.keeps_subject_together() {
        let what = "last_per_subject: the stream is partitioned by key or by its producers, so a subject has no single last message";
        return Err(ServiceError::new(reason::BAD_CONSUMER, what));
    }
    if !spec.kafka_group.is_empty() {
        crate::kafka::check_retention(stream)?;
    }
    if spec.last_per_subject && start.is_some() {
        let what = "start: the consumer starts with the last message of each subject; leave it out";
        return Err(ServiceError::new(reason::BAD_CONSUMER, what));
    }
    let at = start.or(spec.start.as_ref()).and_then(|start| start.at.as_ref());
    let is_beginning = !spec.last_per_subject && matches!(at, None | Some(At::Beginning(_)));
    if is_beginning || stream.spec.retention() != v1::RetentionPolicy::WorkQueue {
        return Ok(());
    }
    let what =
        "start: consumers of a work queue must start at the beginning, or skipped messages would never be consumed";
    Err(ServiceError::new(reason::BAD_CONSUMER, what))
}

/// Rejects a start time in the future. If it were accepted, the consumer would start at the current tail, and wrongly
/// receive the messages that are published before the start time.
pub(super) async fn check_start_time(start: Option<&v1::StartPosition>, now_us: u64) -> Result<(), ServiceError> {
    let Some(At::TimeUs(time)) = start.and_then(|start| start.at.as_ref()) else {
        return Ok(());
    };
    let ahead = Duration::from_micros(time.saturating_sub(now_us));
    if ahead > CLOCK_SKEW_LIMIT {
        let what = format!(
            "start: the time is {} s in the future; to delay delivery, start with new messages and pause the consumer",
            ahead.as_secs()
        );
        return Err(ServiceError::new(reason::BAD_CONSUMER, what));
    }
    if !ahead.is_zero() {
        tokio::time::sleep(ahead).await;
    }
    Ok(())
}

/// Rejects a start position beyond the end of the stream. If it were accepted, the consumer would start at the current
/// tail, and wrongly receive the messages between the tail and the requested position.
pub(super) fn check_within_tail(
    stream: &StreamView,
    shards: &[ShardAccess],
    start: Option<v1::StartPosition>,
    starts: &[Sequence],
) -> Result<(), ServiceError> {
    let mut tails = shards.iter().map(|access| access.positions().tail).zip(starts);
    let what = match start.and_then(|start| start.at) {
        // One start sequence applies to every shard, and some shards may never have that many messages. Reject it only
        // if it is beyond the end of all shards.
        Some(At::Sequence(sequence)) if starts.iter().all(|start| start.get() < sequence) => {
            let next = starts.iter().max().map_or(0, |start| start.get());
            format!("start: sequence {sequence} is beyond the end of the stream; the highest possible start is {next}")
        }
        Some(At::Cursor(_)) if tails.any(|(tail, start)| tail < *start) => {
            "start: the cursor is beyond the end of the stream".to_owned()
        }
        None | Some(At::Sequence(_) | At::Cursor(_) | At::Beginning(_) | At::New(_) | At::TimeUs(_) | At::Last(_)) => {
            return Ok(());
        }
    };
    if stream.written_elsewhere().is_none() {
        return Err(ServiceError::new(reason::BAD_CONSUMER, what));
    }
    let name = &stream.spec.name;
    let what = format!(
        "start: the mirror has not reached that position; `mainstem mirror status {name}` shows when it has \
            caught up"
    );
    Err(ServiceError::new(reason::NOT_READY, what))
}
