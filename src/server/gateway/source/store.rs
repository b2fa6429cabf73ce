//! Writes source messages to the destination stream's shards.

use std::time::Instant;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::distributor::{SkipReason, Skipped, SourceBatch};
use super::error::SourceError;
use crate::base::RetryClass;
use crate::broker::publish::ingest::{Item, ReplyTo};
use crate::broker::publish::instructions::for_sourced_batch;
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::machine::{ItemOutcome, PublishRejection};
use crate::model::BatchView;
use crate::wire::internal::{HoldPosition, Instructions, OriginalPosition, PublishItem, SourceFamily, SourceStamp};

/// A source sequence that no destination shard ever expects. It is used to query a shard's position in the source: the
/// shard rejects a write at this sequence, and reports the sequence that it does expect.
const PROBE_POSITION: u64 = u64::MAX;

/// A destination shard, a batch, its range in the source, and the position that it keeps in a mirror.
type Write = (usize, Bytes, SourceStamp, Option<OriginalPosition>);

/// Returns the position that a copy keeps. Only a mirror keeps the sequence.
fn original(stream: &StreamView, sequence: u64, time_us: Option<u64>) -> Option<OriginalPosition> {
    let sequence = if stream.is_jetstream_mirror() { sequence } else { 0 };
    time_us.map(|time_us| OriginalPosition { sequence, time_us })
}

/// Submits batches and waits for all outcomes. Repeats the batches of a mirror while its shard skips a long gap.
async fn submit_all(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    items: &[Write],
) -> Result<Vec<Result<ItemOutcome, SourceError>>, SourceError> {
    let mut outcomes = Vec::new();
    while outcomes.len() < items.len() {
        let rest = &items[outcomes.len()..];
        let results = submit(broker, stream, accesses, rest.to_vec(), None).await?;
        for (result, (_, _, stamp, original)) in results.into_iter().zip(rest) {
            if let (Some(OriginalPosition { sequence: 1.., .. }), Ok(ItemOutcome::Rejected(rejection))) =
                (original, &result)
            {
                if *rejection == PublishRejection::BadBatch {
                    return Err(SourceError::Diverged);
                }
                if matches!(rejection, PublishRejection::SourceAt { next } if *next == stamp.from) {
                    break;
                }
            }
            outcomes.push(result);
        }
    }
    Ok(outcomes)
}

/// Submits batches to their shards once, and waits for all outcomes. `control` has the instructions of empty batches.
async fn submit(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    items: Vec<Write>,
    control: Option<&Instructions>,
) -> Result<Vec<Result<ItemOutcome, SourceError>>, SourceError> {
    let (channel, mut answers) = mpsc::channel(items.len().max(1));
    let count = items.len();
    for (tag, (shard, batch, stamp, original)) in items.into_iter().enumerate() {
        let permit = broker.publish_memory().try_acquire(batch.len());
        let mut instructions = control.cloned().or_else(|| for_sourced_batch(stream, &batch));
        if original.is_some() {
            instructions.get_or_insert_default().original = original;
        }
        let access = accesses.get(shard).ok_or(SourceError::StreamChanged)?;
        // Advancing a hold frees disk space.
        if control.is_none_or(|control| control.hold.is_none()) {
            broker.publishes().admit(access.place.group)?;
        }
        let reply = ReplyTo::new(tag as u64, Instant::now(), &channel);
        let content = PublishItem {
            batch,
            stream_revision: stream.revision.get(),
            source: Some(stamp),
            instructions,
            ..PublishItem::default()
        };
        let item = Item::new(content, permit.ok_or(SourceError::BufferFull)?, reply);
        broker.publishes().submit(access, item);
    }
    drop(channel);
    let mut outcomes: Vec<_> = (0..count).map(|_| Err(SourceError::Stopping)).collect();
    while let Some((tag, outcome)) = answers.recv().await {
        if let Some(place) = usize::try_from(tag).ok().and_then(|tag| outcomes.get_mut(tag)) {
            *place = outcome.map_err(SourceError::from);
        }
    }
    Ok(outcomes)
}

/// Registers the family of `source`, and returns the next source sequence that each destination shard expects.
pub(super) async fn positions(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    source: u64,
    family: &SourceFamily,
) -> Result<Vec<u64>, SourceError> {
    probe_positions(broker, stream, accesses, source, Some(family)).await
}

/// Like [`positions`], but changes nothing without a `family`.
pub(super) async fn probe_positions(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    source: u64,
    family: Option<&SourceFamily>,
) -> Result<Vec<u64>, SourceError> {
    let stamp = SourceStamp {
        source,
        from: PROBE_POSITION,
        upto: PROBE_POSITION,
    };
    let asked = (0..accesses.len())
        .map(|shard| (shard, Bytes::new(), stamp, None))
        .collect();
    let instructions = Instructions {
        source_family: family.cloned(),
        ..Instructions::default()
    };
    let answers = submit(broker, stream, accesses, asked, Some(&instructions)).await?;
    let next = answers.into_iter().map(|answer| match answer? {
        ItemOutcome::Rejected(PublishRejection::SourceAt { next }) => Ok(next),
        ItemOutcome::Rejected(rejection) => Err(rejection.into()),
        ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => Err(SourceError::UnexpectedResponse),
    });
    next.collect()
}

/// Records in a shard of the source stream `stream` how far it has been copied.
pub(crate) async fn advance_hold(
    broker: &Broker,
    stream: &StreamView,
    access: ShardAccess,
    position: HoldPosition,
) -> Result<(), SourceError> {
    let stamp = SourceStamp {
        source: 0,
        from: PROBE_POSITION,
        upto: PROBE_POSITION,
    };
    let instructions = Instructions {
        hold: Some(position),
        ..Instructions::default()
    };
    let item = (0, Bytes::new(), stamp, None);
    let mut outcomes = submit(broker, stream, &[access], vec![item], Some(&instructions)).await?;
    outcomes.pop().ok_or(SourceError::NoResponse)?.map(drop)
}

/// The policy for a message that the stream permanently rejects.
#[derive(Clone, Copy)]
pub(super) enum Unstorable {
    Skip,
    /// Copying stops, because a queue would delete the message once the position has passed it.
    Stop,
}

impl Unstorable {
    pub(super) fn handle(self, message: Skipped) -> Result<Skipped, SourceError> {
        match self {
            Self::Skip => Ok(message),
            Self::Stop => Err(SourceError::Unstorable(message)),
        }
    }
}

/// Stores the batches and advances the positions in `next`. Returns the skipped messages.
pub(super) async fn store(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    source: u64,
    gathered: Vec<SourceBatch>,
    next: &mut [u64],
    unstorable: Unstorable,
) -> Result<Vec<Skipped>, SourceError> {
    let item = |part: &SourceBatch| {
        let stamp = SourceStamp {
            source,
            from: part.from,
            upto: part.upto,
        };
        let original = part
            .sequences
            .first()
            .and_then(|first| original(stream, *first, part.time_us));
        (part.shard, part.batch.clone(), stamp, original)
    };
    let items: Vec<Write> = gathered.iter().map(item).collect();
    let outcomes = submit_all(broker, stream, accesses, &items).await?;
    let mut skipped = Vec::new();
    for (outcome, part) in outcomes.into_iter().zip(gathered) {
        // If a shard rejects a batch temporarily, it also rejects later batches as out of order. Fail, so that reading
        // restarts from the positions that the shards have stored.
        match outcome? {
            ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => next[part.shard] = part.upto,
            ItemOutcome::Rejected(rejection) if rejection.retry() == RetryClass::CannotWork => {
                let (shard, upto) = (part.shard, part.upto);
                skipped.extend(store_individually(broker, stream, accesses, source, part, unstorable).await?);
                next[shard] = upto;
            }
            ItemOutcome::Rejected(rejection) => return Err(rejection.into()),
        }
    }
    Ok(skipped)
}

/// Returns whether a stream will never accept a single message that it has rejected. Acks free a queue's full subject.
fn is_permanent(stream: &StreamView, rejection: PublishRejection) -> bool {
    let awaits_acks = stream.spec.is_queue() && matches!(rejection, PublishRejection::SubjectFull { .. });
    rejection.retry() == RetryClass::CannotWork && !awaits_acks
}

/// Retries a permanently rejected batch one message at a time, and skips only the messages that are rejected again.
async fn store_individually(
    broker: &Broker,
    stream: &StreamView,
    accesses: &[ShardAccess],
    source: u64,
    part: SourceBatch,
    unstorable: Unstorable,
) -> Result<Vec<Skipped>, SourceError> {
    let view = BatchView::trusted(part.batch)?;
    let singles = view.divide(1..view.len())?;
    let mut skipped = Vec::new();
    let mut from = part.from;
    for (single, sequence) in singles.into_iter().zip(&part.sequences) {
        let upto = if Some(sequence) == part.sequences.last() {
            part.upto
        } else {
            sequence + 1
        };
        let stamp = SourceStamp { source, from, upto };
        let original = original(stream, *sequence, part.time_us);
        for batch in [single, Bytes::new()] {
            let is_message = !batch.is_empty();
            let stored = submit_all(broker, stream, accesses, &[(part.shard, batch, stamp, original)]).await?;
            match stored.into_iter().next().ok_or(SourceError::NoResponse)?? {
                ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_) => break,
                ItemOutcome::Rejected(rejection) if is_message && is_permanent(stream, rejection) => {
                    skipped.push(unstorable.handle(Skipped {
                        sequence: *sequence,
                        why: SkipReason::Rejected(rejection),
                    })?);
                }
                ItemOutcome::Rejected(rejection) => return Err(rejection.into()),
            }
        }
        from = upto;
    }
    Ok(skipped)
}
