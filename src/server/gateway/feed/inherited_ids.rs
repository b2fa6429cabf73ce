//! Reports the message IDs that a shard has inherited from earlier writers, which may have forgotten them since.

use crate::broker::error::ReadError;
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::wire::internal as pb;

/// IDs that expire within this time are not reported. Another cluster may have expired them first, by its own clock.
const EXPIRY_MARGIN_US: u64 = 30_000_000;

/// Returns the response to `FollowRequest.inherited_ids`.
pub(super) async fn report(
    broker: &Broker,
    stream: &StreamView,
    access: &ShardAccess,
) -> Result<pb::FollowFrame, ReadError> {
    let oldest_us = (broker.clock().now_us() + EXPIRY_MARGIN_US).saturating_sub(stream.spec.duplicate_window_us());
    let upto = broker.mirroring().epochs_of(access).await?.newest_start().get();
    let mut from = Sequence::FIRST.get();
    while from < upto {
        let range = pb::DedupRange {
            from,
            trimmed_upto: from,
            upto,
        };
        let page = broker.mirroring().dedup_page(access, range).await?;
        let lasting = page.ids.iter().filter(|(_, block)| block.time_us > oldest_us);
        if let Some(first) = lasting.map(|(at, _)| *at).min() {
            return Ok(pb::FollowFrame {
                floor: first,
                tail: upto,
                ids: Some(broker.mirroring().known_ids(access).await?),
                ..pb::FollowFrame::default()
            });
        }
        from = page.upto;
    }
    Ok(pb::FollowFrame::default())
}
