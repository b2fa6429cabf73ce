//! Builds the acks of publish sessions.

use crate::machine::{DuplicateItem, StoredItem};
use crate::wire::v1;

/// Returns the ack for a batch of which at least one message was stored.
pub(crate) fn for_stored(shard: u32, producer_sequence: u64, stored: &StoredItem) -> v1::BatchAck {
    v1::BatchAck {
        shard,
        producer_sequence,
        first: Some(stored.first.get()),
        last: Some(stored.last.get()),
        tail: stored.tail.get(),
        term: stored.term.get(),
        append_time_us: stored.append_time.get(),
        duplicates: stored.duplicates.iter().map(|d| d.position).collect(),
        duplicate: stored.whole_duplicate,
        durability: v1::Durability::of(stored.mirrored).into(),
    }
}

/// Returns the ack for a batch whose message IDs were all duplicates.
pub(crate) fn for_duplicates(shard: u32, producer_sequence: u64, item: &DuplicateItem) -> v1::BatchAck {
    v1::BatchAck {
        shard,
        producer_sequence,
        first: None,
        last: None,
        tail: item.tail.get(),
        term: item.term.get(),
        append_time_us: item.append_time.get(),
        duplicates: item.duplicates.iter().map(|d| d.position).collect(),
        duplicate: item.whole_duplicate,
        durability: v1::Durability::of(item.mirrored).into(),
    }
}
