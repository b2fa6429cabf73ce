//! Tracks stream updates that change the settings of shards.
//!
//! Such an update completes only when every shard has applied it. Until then, a shard leader with a stale view of the
//! catalog could delete messages that the new settings retain, treat a new message as a duplicate, or accept a message
//! that the new settings reject.

use super::cluster::ClusterState;
use crate::machine::migrate::FrozenRule;
use crate::wire::internal::v1 as pb;
use crate::wire::spec;
use crate::wire::v1::{DiscardPolicy, StreamSpec};

/// Returns whether a shard with the `old` settings could delete or drop a message that the `new` settings keep.
fn is_looser(old: &StreamSpec, new: &StreamSpec) -> bool {
    let (before, after) = (old.limits.unwrap_or_default(), new.limits.unwrap_or_default());
    let is_raised =
        |before: Option<u64>, after: Option<u64>| before.is_some_and(|before| after.is_none_or(|after| after > before));
    is_raised(before.max_age_us, after.max_age_us)
        || is_raised(before.max_bytes, after.max_bytes)
        || is_raised(before.max_messages, after.max_messages)
        || old.duplicate_window_us != new.duplicate_window_us
        || is_raised(
            old.duplicate_ids_max.map(u64::from),
            new.duplicate_ids_max.map(u64::from),
        )
        || (old.allow_ttl && !new.allow_ttl)
        || (old.allow_rollup && !new.allow_rollup)
        || (old.allow_schedules && !new.allow_schedules)
        || (before.discard() != DiscardPolicy::New && after.discard() == DiscardPolicy::New)
        || spec::changes_rules(old, new)
}

/// Returns the shards of a stream that have not yet applied the last update of their settings.
pub fn shards_behind(stream: &pb::StreamRecord) -> impl Iterator<Item = &pb::ShardPlacement> {
    let is_behind = move |place: &&pb::ShardPlacement| place.updated_revision < stream.loosened_revision;
    stream.shards.iter().filter(is_behind)
}

/// Returns the stream revision that all shards must apply before an update from `old` to `new` completes.
///
/// The revision advances with the first update after a rescue, and with every change of the shards' settings. Below
/// cluster version 4, only a change to looser settings counts.
pub(super) fn next_loosened_revision(
    cluster: &ClusterState,
    stream: &pb::StreamRecord,
    old: &StreamSpec,
    new: &StreamSpec,
) -> u64 {
    let config = |spec| spec::shard_config(spec, &stream.stream_id, stream.epoch, 0);
    let is_awaited = if cluster.has(FrozenRule::AwaitAllSettings) {
        config(old) != config(new)
    } else {
        is_looser(old, new)
    };
    if cluster.has(FrozenRule::AwaitLooserSettings) && (is_awaited || stream.rescued_revision != 0) {
        stream.next_revision()
    } else {
        stream.loosened_revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1::Limits;

    #[test]
    fn retaining_more_messages_counts_as_looser() {
        let spec = |max_messages, discard: DiscardPolicy| StreamSpec {
            limits: Some(Limits {
                max_messages,
                discard: discard.into(),
                ..Limits::default()
            }),
            duplicate_window_us: Some(1_000),
            ..StreamSpec::default()
        };
        let (old, new) = (DiscardPolicy::Old, DiscardPolicy::New);
        for (before, after, looser) in [
            (spec(Some(5), old), spec(None, old), true),
            (spec(Some(5), old), spec(Some(6), old), true),
            (spec(Some(5), old), spec(Some(4), old), false),
            (spec(None, old), spec(Some(4), old), false),
            (spec(Some(5), old), spec(Some(5), new), true),
            (spec(Some(5), new), spec(Some(5), old), false),
        ] {
            assert_eq!(is_looser(&before, &after), looser, "{before:?} {after:?}");
        }
        let longer = StreamSpec {
            duplicate_window_us: Some(2_000),
            ..spec(None, old)
        };
        assert!(is_looser(&spec(None, old), &longer) && is_looser(&longer, &spec(None, old)));
        let sealed = StreamSpec {
            sealed: true,
            ..spec(None, old)
        };
        assert!(is_looser(&spec(None, old), &sealed));
    }
}
