//! Builds the copies of scheduled messages that are due.

use std::ops::Range;

use mainstem_protocol::feature::Feature;

use super::timing::Timing;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::budget::{SubjectQuota, WorkBudget};
use crate::machine::shard::store::MessageStore;
use crate::machine::shard::timers::{OWN_REVISION, push_sequence};
use crate::model::batch::{BatchBuilder, BatchView, BuildError, Codec, RecordFields, RecordView};
use crate::model::schedule::{OWNER, TARGET, is_of_schedule, value_of};
use crate::model::{Sequence, StoredBatch};
use crate::wire::internal::v1 as pb;

/// Number of bytes of scheduled messages after which delivery stops and continues in the next log entry.
const DELIVERY_BYTES_MAX: usize = 8 << 20;

/// The copies of due scheduled messages that the current log entry appends.
#[derive(Default)]
pub(crate) struct Delivery {
    pub items: Vec<pb::PublishItem>,
    /// Whether more messages are due than fit in one log entry.
    pub more: bool,
    /// Whether the current timer's delivery is skipped, because its owner may no longer publish.
    pub(super) is_paused: bool,
    /// Whether the copies get timers for their TTLs.
    keeps_ttls: bool,
    bytes: usize,
    batch: BatchBuilder,
    /// The scheduled message from which the first message in `batch` was copied, or `None` if `batch` is empty.
    first: Option<Original>,
}

/// A scheduled message that has been copied for delivery.
#[derive(Clone, Copy)]
struct Original {
    sequence: u64,
    timing: Timing,
}

impl Delivery {
    pub(super) fn new(keeps_ttls: bool) -> Self {
        Self {
            keeps_ttls,
            ..Self::default()
        }
    }

    /// Returns whether further messages must wait for the next log entry.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= DELIVERY_BYTES_MAX
    }

    /// Adds the messages in `ranges` of one batch to the delivery, except those that a later schedule has replaced.
    pub(super) fn deliver(
        &mut self,
        view: &dyn ShardView,
        store: &MessageStore,
        opened: &OpenBatch,
        (ranges, timing): (&[Range<u64>], Timing),

        work: &mut WorkBudget,
    ) -> Result<Processed, ViewError> {
        let mut quota = SubjectQuota::new(work);
        let mut processed = Processed {
            upto: u64::MAX,
            ..Processed::default()
        };
        let batch = &opened.batch;
        let mut left = ranges;
        let from = left.first().map(|range| Sequence::new(range.start));
        let from = from.and_then(|from| batch.position_of(from)).unwrap_or_default();
        for record in opened.view.records_from(from) {
            let record = record.map_err(|error| store.damaged(batch, error))?;
            let Some(sequence) = batch.sequence_of(record.position) else {
                continue;
            };
            let at = sequence.get();
            left = &left[left.iter().take_while(|range| range.end <= at).count()..];
            let Some(next) = left.first() else { break };
            let offset = sequence.since(batch.base) as u32;
            if at < next.start || opened.holes.binary_search(&offset).is_ok() {
                continue;
            }
            if self.is_full() || !quota.admits(sequence, record.subject) {
                processed.upto = at;
                break;
            }
            let is_current = !timing.replaces || store.last_by_subject(view, record.subject)? == Some(sequence);
            if is_current && !self.is_paused {
                let pushed = self.push((sequence, &record), timing, work.level());
                pushed.map_err(|error| {
                    let shard = store.shard();
                    ViewError(format!("shard {shard}: message {at} cannot be delivered: {error}"))
                })?;
            }
            if is_current && timing.repeats {
                push_sequence(&mut processed.repeating, at)
            } else {
                processed.gone.push((at, record.subject.to_owned()))
            }
        }
        quota.finish(work);
        Ok(processed)
    }

    /// Adds the copy of a due scheduled message. Each batch holds copies of consecutive messages, so that a mirror can
    /// tell from the batch which scheduled messages to delete.
    fn push(
        &mut self,
        (sequence, record): (Sequence, &RecordView<'_>),
        timing: Timing,
        level: u32,
    ) -> Result<(), BuildError> {
        let fits = |first: Original| {
            let is_next = first.sequence + u64::from(self.batch.len()) == sequence.get();
            is_next && first.timing.ttl_us == timing.ttl_us && !first.timing.repeats && !timing.repeats
        };
        if !self.first.is_some_and(fits) {
            self.end_batch();
        }
        let target = value_of(record.headers, TARGET).and_then(|target| std::str::from_utf8(target).ok());
        let is_unknown = |name: &str| !Feature::Owners.is_active(level) && name.eq_ignore_ascii_case(OWNER);
        let headers = record
            .headers
            .into_iter()
            .filter(|(name, _)| !is_of_schedule(name) || is_unknown(name));
        let headers: Vec<_> = headers.collect();
        let fields = RecordFields {
            subject: target.unwrap_or(record.subject),
            // The message ID belongs to the original. With the same ID, the copy would be dropped as a duplicate.
            message_id: None,
            ..record.with_headers(&headers)
        };
        let mut pushed = self.batch.push(&fields);
        if let Err(BuildError::Full { .. }) = pushed {
            self.end_batch();
            pushed = self.batch.push(&fields);
        }
        self.bytes += pushed? as usize;
        self.first.get_or_insert(Original {
            sequence: sequence.get(),
            timing,
        });
        Ok(())
    }

    pub(super) fn end_batch(&mut self) {
        let count = self.batch.len();
        // Do not compress: the compressor's output may differ between versions, and all replicas must store the same
        // bytes.
        let (Some(Original { sequence, timing }), Some(batch)) = (self.first.take(), self.batch.build(Codec::None))
        else {
            return;
        };
        let ttl = pb::TimeToLive {
            ttl_us: timing.ttl_us,
            runs: vec![0, count],
        };
        self.items.push(pb::PublishItem {
            batch,
            stream_revision: OWN_REVISION,
            instructions: (timing.ttl_us > 0 && self.keeps_ttls).then(|| pb::Instructions {
                ttls: vec![ttl],
                ..pb::Instructions::default()
            }),
            waited: Some(pb::Waited {
                first: sequence,
                // The original of a repeating schedule is not deleted.
                count: if timing.repeats { 0 } else { count.into() },
            }),
            ..pb::PublishItem::default()
        });
    }
}

/// A decoded batch. It is decoded once and reused for all of its due messages, which often have separate timers.
pub(super) struct OpenBatch {
    batch: StoredBatch,
    view: BatchView,
    holes: Vec<u32>,
}

impl OpenBatch {
    /// Reads the batch that contains `sequence`.
    pub fn read(
        view: &dyn ShardView,
        store: &MessageStore,
        sequence: Sequence,
        work: &mut WorkBudget,
    ) -> Result<Self, ViewError> {
        let batch = store.batch_at(view, sequence)?;
        work.add(&batch);
        Ok(Self {
            view: store.open(&batch)?,
            holes: store.holes(view, batch.base)?,
            batch,
        })
    }

    pub fn end(&self) -> Sequence {
        self.batch.end()
    }

    pub fn has(&self, sequence: u64) -> bool {
        (self.batch.base.get()..self.batch.end().get()).contains(&sequence)
    }
}

/// The result of processing due messages in one batch.
#[derive(Default)]
pub(super) struct Processed {
    /// The sequences and subjects of the scheduled messages to delete, because they were delivered or replaced.
    pub gone: Vec<(u64, String)>,
    /// The repeating messages, which must be scheduled again.
    pub repeating: Vec<Range<u64>>,
    /// The first sequence that was not processed.
    pub upto: u64,
}
