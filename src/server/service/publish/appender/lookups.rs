//! The reads that some appends need.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::Unit;
use crate::ServiceError;
use crate::base::reason;
use crate::broker::read::get::MessageSelector;
use crate::broker::{Broker, Consistency};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::model::counter::increment_of;
use crate::read::message_of;
use crate::wire::v1;

const TOTALS_BYTES_MAX: usize = 8 << 20;

/// Converts the expected ID of the last message to an expected sequence, which the shard checks atomically.
pub(super) async fn resolve_last_id(
    broker: &Broker,
    stream: &StreamView,
    shard: u32,
    unit: &mut Unit,
) -> Result<(), ServiceError> {
    let access = broker
        .replicas()
        .ready(&broker.shard(stream, shard)?, Consistency::Linearizable)
        .await?;
    let tail = access.positions().tail;
    let end = if Feature::GapConditions.is_active(broker.view().feature_level()) {
        broker.mirroring().epochs_of(&access).await?.before_gaps(tail)
    } else {
        tail
    };
    let last = end.get().saturating_sub(1);
    let wanted = MessageSelector::Sequence(Sequence::new(last));
    let found = broker
        .point_reads()
        .get(stream, &access, wanted, Consistency::Linearizable)
        .await;
    let message = match found.map_err(ServiceError::from) {
        Ok(found) => message_of(shard, found.sequence, found.append_time, found.record).message,
        Err(error) if [reason::NOT_RETAINED, reason::DELETED].contains(&error.reason) => None,
        Err(error) => return Err(error),
    };
    let has_id = message.and_then(|message| message.message_id) == unit.last_id.take();
    unit.fails_by_id = !has_id || unit.expect.is_none();
    let expected = &mut unit.expect.get_or_insert_default().last_sequence;
    // The message is sent even if its condition cannot hold, because a retry must be acknowledged as a duplicate.
    let holds = has_id && expected.is_none_or(|expected| expected == last || expected == tail.get() - 1);
    *expected = Some(if holds { last } else { u64::MAX });
    Ok(())
}

/// Adds the counter totals that the outcome of a resent batch omits. A total that cannot be read stays absent.
pub(super) async fn add_totals(broker: &Broker, stream: &StreamView, shard: u32, acks: &mut [(usize, v1::MessageAck)]) {
    let Ok(access) = broker.shard(stream, shard) else {
        return;
    };
    let wanted: Arc<[_]> = acks
        .iter()
        .map(|(_, ack)| MessageSelector::Sequence(Sequence::new(ack.sequence)))
        .collect();
    let found = broker
        .point_reads()
        .get_many(stream, &access, wanted, TOTALS_BYTES_MAX, Consistency::Linearizable)
        .await;
    for ((_, ack), found) in acks.iter_mut().zip(found.unwrap_or_default()) {
        ack.total = found.ok().and_then(|found| increment_of(&found.record.payload));
    }
}
