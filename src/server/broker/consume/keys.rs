//! Reads the ordering keys of new messages for keyed consumers, which send all messages with the same key to one
//! session at a time. The leader reads the keys before it proposes a log entry, so that applying the entry needs no
//! disk reads.

use std::sync::Arc;

use super::Consumers;
use super::dispatcher::{Dispatcher, READ_RETRY_DELAY};
use crate::ShardSource;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::machine::ConsumerStatus;
use crate::model::Sequence;
use crate::model::partition::{Partitioning, Slot};
use crate::model::subject::FilterSet;
use crate::raft::{Group, ShardHandle};
use crate::read::reader::{ShardReader, Step};
use crate::wire::internal as pb;

/// Upper limits on the messages whose keys are read for one log entry.
const MESSAGES_MAX: u64 = 4_096;
const BYTES_MAX: u64 = 4 << 20;
const BATCHES_MAX: usize = 64;

/// Hashes a message's ordering key to a number from 1 to 4,096. A keyed consumer treats messages with the same number
/// as having the same key.
pub fn key_of(partitioning: &Partitioning, subject: &str, key: Option<&[u8]>) -> u32 {
    1 + partitioning.slot(subject, key).map_or(0, Slot::get)
}

pub(super) struct KeyReader {
    stream: Arc<StreamView>,
    reader: ShardReader,
}

impl KeyReader {
    /// Creates the reader. Returns `None` if the stream is not in this node's view of the catalog yet.
    pub fn new(
        consumers: &Consumers,
        shared: &Arc<ShardHandle>,
        group: &Group,
        consumer: &ConsumerStatus,
    ) -> Option<Self> {
        let stream = consumers.view.stream_of(shared.shard)?;
        let spec = consumer.consumer.spec.as_ref()?;
        let filters = if spec.filters.is_empty() {
            None
        } else {
            Some(FilterSet::parse(&spec.filters).ok()?)
        };
        let source = ShardSource::Local {
            shared: shared.clone(),
            group: group.clone(),
        };
        Some(Self {
            stream,
            reader: ShardReader::new(&consumers.replicas, source, Sequence::new(consumer.next), filters)
                .skip_scheduled()
                .without_payloads(),
        })
    }

    /// Reads the keys of the messages in `from..until`. Returns `None` if the reader made no progress.
    pub async fn read(&mut self, from: u64, until: Sequence) -> Result<Option<pb::Keys>, ReadError> {
        let first = Sequence::new(from);
        // An offset from `first` must fit in 32 bits.
        let until = until.min(first.plus(u32::MAX.into()));
        self.reader.read_range(first, until);
        let mut keys = pb::Keys {
            from,
            ..pb::Keys::default()
        };
        // Read several batches, because retention on a full stream may trim the first ones before the entry is applied.
        for _ in 0..BATCHES_MAX {
            let left = MESSAGES_MAX.saturating_sub(keys.keys.len() as u64);
            if left == 0 || self.reader.next() >= until {
                break;
            }
            match self.reader.step(left, BYTES_MAX).await? {
                Step::Deliver(delivery) => delivery.visit(|sequence, record| {
                    keys.offsets.push(sequence.since(first) as u32);
                    keys.keys
                        .push(key_of(&self.stream.partitioning, record.subject, record.key));
                })?,
                Step::Skipped | Step::Truncated { .. } => {}
                Step::AtTail(_) => break,
            }
        }
        keys.upto = self.reader.next().get();
        Ok((keys.upto > from).then_some(keys))
    }
}

impl Dispatcher {
    /// Reads the ordering keys that a keyed consumer needs before it can assign more messages. Covers new messages, and
    /// messages that were passed over earlier because their key was busy.
    pub(super) async fn read_keys(
        &mut self,
        unmatched: Option<pb::Unmatched>,
        until: Sequence,
    ) -> (Option<pb::Keys>, Option<pb::Keys>) {
        let Some(status) = self.shared.consumer(self.consumer).filter(|status| status.is_keyed()) else {
            return (None, None);
        };
        let (mut new, mut deferred) = (None, None);
        if let Some(from) = status.refill_from {
            deferred = self.read_keys_between(&status, from, Sequence::new(status.next)).await;
        }
        let next = unmatched.map_or(status.next, |unmatched| unmatched.upto);
        if status.has_capacity && next < until.get() {
            new = self.read_keys_between(&status, next, until).await;
        }
        (new, deferred)
    }

    async fn read_keys_between(&mut self, status: &ConsumerStatus, from: u64, until: Sequence) -> Option<pb::Keys> {
        if self.keys.is_none() {
            let consumers = self.consumers.upgrade()?;
            self.keys = KeyReader::new(&consumers, &self.shared, &self.group, status);
        }
        let from = from.max(self.shared.positions().floor.get());
        let read = match &mut self.keys {
            Some(keys) => keys.read(from, until).await,
            None => Ok(None),
        };
        match read {
            Ok(Some(keys)) => return Some(keys),
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(shard = %self.shared.shard, %error, "cannot read message keys");
                self.keys = None;
            }
        }
        // Without keys, the claims receive no messages and are retried immediately. Sleep to avoid a busy loop.
        tokio::time::sleep(READ_RETRY_DELAY).await;
        None
    }
}
