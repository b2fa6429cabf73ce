//! Reports the state of a shard's consumers.

use std::ops::{Bound, Range};

use super::backlog::first_unclaimed;
use crate::machine::{Claimed, ConsumerStatus};
use crate::model::Sequence;
use crate::raft::{Positions, ShardHandle};
use crate::wire::{internal as pb, v1};

pub(super) fn consumer_reports(shared: &ShardHandle, look: &pb::RelayConsumerLook) -> pb::RelayConsumers {
    if !look.ids.is_empty() {
        let revisions = look.revisions.iter().copied().chain(std::iter::repeat(0));
        let wanted = look.ids.iter().copied().zip(revisions);
        let is_missing = |(id, revision): &(u64, u64)| {
            let status = shared.consumer(*id);
            status.is_none_or(|status| status.consumer.revision < *revision)
        };
        return pb::RelayConsumers {
            missing: wanted.filter(is_missing).map(|(id, _)| id).collect(),
            ..pb::RelayConsumers::default()
        };
    }
    if let Some(offset) = look.offset {
        let (found, total) = shared.consumer_page(offset as usize, look.max as usize);
        return pb::RelayConsumers {
            consumers: found.iter().map(|status| brief_report(status)).collect(),
            total: Some(total as u64),
            ..pb::RelayConsumers::default()
        };
    }
    let at = shared.positions();
    let found = if look.name.is_empty() {
        shared.consumers_by_name(Bound::Excluded(&look.after), look.max.max(1) as usize)
    } else {
        let mut found = shared.consumers_by_name(Bound::Included(&look.name), 1);
        found.retain(|status| status.name() == look.name);
        found
    };
    if look.is_brief {
        return pb::RelayConsumers {
            consumers: found.iter().map(|status| brief_report(status)).collect(),
            ..pb::RelayConsumers::default()
        };
    }
    let wants_dead_letters = look.dead_from > 0 && !look.name.is_empty();
    let dead = if wants_dead_letters { found.first() } else { None };
    let reasons = dead
        .into_iter()
        .flat_map(|status| status.reasons.range(look.dead_from..));
    let reasons = reasons
        .map(|(sequence, reason)| (*sequence, reason.to_string()))
        .collect();
    let dead = dead.map(|status| {
        status
            .dead_letters
            .iter()
            .filter(|d| d.first.get() + d.count > look.dead_from)
    });
    let dead = dead.into_iter().flatten();
    pb::RelayConsumers {
        dead: Claimed::to_numbers(dead),
        reasons,
        tail: at.tail.get(),
        missing: Vec::new(),
        total: None,
        predates_promotion: shared.consumers_predate_promotion(),
        removed: if look.is_collecting {
            shared.removed_consumers()
        } else {
            Vec::new()
        },
        consumers: found
            .iter()
            .map(|status| consumer_report(shared, status, &at, look))
            .collect(),
    }
}

fn brief_report(status: &ConsumerStatus) -> pb::ConsumerFigures {
    let spec = status.consumer.spec.as_ref().map(|spec| v1::ConsumerSpec {
        name: spec.name.clone(),
        filters: spec.filters.clone(),
        kafka_group: spec.kafka_group.clone(),
        ..v1::ConsumerSpec::default()
    });
    let record = pb::ConsumerRecord {
        spec,
        ..pb::ConsumerRecord::default()
    };
    pb::ConsumerFigures {
        consumer: Some(record),
        ..pb::ConsumerFigures::default()
    }
}

/// Builds the report of one consumer. Details are omitted when consumers are listed, because a page can
/// have a thousand consumers with a thousand shards each.
fn consumer_report(
    shared: &ShardHandle,
    status: &ConsumerStatus,
    at: &Positions,
    look: &pb::RelayConsumerLook,
) -> pb::ConsumerFigures {
    let mut consumer = status.consumer.clone();
    let mut oldest_pending = status.oldest_pending.clone();
    if look.name.is_empty() {
        consumer.starts.clear();
        oldest_pending.truncate(1);
        oldest_pending.iter_mut().for_each(|message| message.last_error.clear());
    }
    let next = first_unclaimed(shared, status, at).get();
    let skipped = if status.filters().is_empty() && !at.has_schedules {
        let below_floor = |range: &Range<u64>| range.end.min(at.floor.get()).saturating_sub(range.start);
        let undelivered = status.returned_unused.iter().map(below_floor).sum::<u64>();
        let unused = shared.unused_in(Sequence::new(status.next)..at.floor);
        status.skipped + undelivered + at.floor.get().saturating_sub(status.next + unused)
    } else {
        0
    };
    pb::ConsumerFigures {
        consumer: Some(consumer),
        shard: Some(v1::ConsumerShard {
            next,
            ack_floor: if status.pending == 0 { next } else { status.ack_floor },
            pending: status.pending,
            undelivered: status.new_messages,
            first_undelivered: status.returned_unused.first().map(|range| range.start),
            redelivered: status.redelivered,
            oldest_pending,
            last_activity_us: Some(if status.delivered > 0 { status.time.get() } else { 0 }),
            delivered: status.delivered,
            acknowledged: status.acknowledged,
            dead_letters: status.dead,
            skipped,
            tail: at.tail.get(),
            unused: shared.unused_in(Sequence::new(next)..at.tail),
            sessions: shared.sessions.count(status.consumer.id),
            ..v1::ConsumerShard::default()
        }),
        unused_us: 0,
        standby: status.standby,
        committed: status.committed.clone(),
        original: look.is_collecting.then(|| shared.original_behind(status)).flatten(),
    }
}
