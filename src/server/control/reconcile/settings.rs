//! Derives a shard's settings from its stream's catalog record.

use crate::machine::meta::{accepts_publishes, epoch_mark};
use crate::view::{ShardPlace, StreamView};
use crate::wire::spec::shard_config;
use crate::wire::{internal as pb, v1};

/// The least number of sequences that a shard leaves unused after a recovery or a forced promotion.
const SKIPPED_MIN: u64 = 100_000;

pub(crate) fn config_of(stream: &StreamView, place: &ShardPlace) -> pb::ShardConfig {
    let publish_revision = stream.publish_revision.get();
    let epoch = stream.copy.as_ref().and_then(|copy| copy.epoch);
    let is_recovered = place.recovery_mark != 0 && epoch.is_some_and(|epoch| epoch.mark == place.recovery_mark);
    let gap_mark = stream.copy.as_ref().map_or(0, |copy| copy.gap_mark);
    let is_forced = gap_mark != 0 && gap_mark == epoch_mark(stream.copy.as_ref());
    // A JetStream mirror copies the lost messages again, under their sequences.
    let skips_sequences = (is_recovered || is_forced) && !stream.is_jetstream_mirror();
    pb::ShardConfig {
        closed: stream.state == v1::StreamState::Removed && publish_revision > 0,
        publish_revision,
        follows: !accepts_publishes(stream.copy.as_ref()),
        epoch_mark: epoch_mark(stream.copy.as_ref()),
        epoch_number: epoch.map_or(0, |epoch| epoch.number),
        gap_count: epoch.map_or(0, |epoch| epoch.gap_count),
        skipped_min: if skips_sequences { SKIPPED_MIN } else { 0 },
        recovery_mark: place.recovery_mark,
        role_revision: if place.recovery_mark == 0 {
            0
        } else {
            stream.role_revision
        },
        mirrored: stream.awaits_standby(),
        holds: stream.holds.iter().map(|hold| hold.id).collect(),
        awaits_consumers: epoch.is_some_and(|epoch| !epoch.granted),
        consumers_follow: stream.copy.as_ref().is_some_and(|copy| copy.consumers_follow),
        ..shard_config(&stream.spec, &stream.id.to_string(), stream.epoch.get(), place.index)
    }
}

/// Returns the command that applies the stream's latest settings to a shard.
pub(crate) fn update_of(stream: &StreamView, place: &ShardPlace) -> pb::UpdateShard {
    pb::UpdateShard {
        shard_id: place.shard.get(),
        config: Some(config_of(stream, place)),
        revision: stream.revision.get(),
        rescued_revision: stream.rescued_revision,
    }
}
