//! Identifies one cluster's copy of a stream, so that a client can detect a region failover or a recovery between two sessions.

use crate::broker::Broker;
use crate::control::view::StreamView;

/// Returns an ID that differs between a stream and its mirrors, and changes when a rejoin replaces a diverged copy or
/// a recovery rolls a shard back.
pub(super) fn copy_id(broker: &Broker, stream: &StreamView) -> String {
    let cluster = broker.view().cluster().unwrap_or_default().cluster_id;
    let shard = stream.shards.first().map_or(0, |place| place.shard.get());
    match stream.recoveries() {
        0 => format!("{cluster}-{shard}"),
        recoveries => format!("{cluster}-{shard}-{recoveries:x}"),
    }
}
