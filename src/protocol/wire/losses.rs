//! Decides which stored messages an edit of a stream can delete. Every interface that edits streams or buckets uses it.

use super::v1::{DiscardPolicy, StreamSpec};

/// Messages that new settings delete, and the old ones keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Those that are older than this number of microseconds.
    OlderThan(u64),
    /// Scheduled messages that would reach the age limit before they are due.
    Scheduled,
    /// All but the newest bytes of each shard.
    BeyondBytes(u64),
    /// All but the newest messages of each shard.
    BeyondMessages(u64),
    /// All but the newest messages of each subject.
    BeyondHistory(u32),
    /// Replaced messages and delete markers.
    Compacted,
    /// Those whose own TTL has expired.
    Expired,
}

/// Lists the losses of an edit from `old` to `new`.
pub fn of_edit(old: &StreamSpec, new: &StreamSpec) -> Vec<Loss> {
    let lowered = |limit: fn(&StreamSpec) -> Option<u64>| {
        let in_force = |spec| limit(spec).filter(|value| *value > 0);
        in_force(new).filter(|value| *value < in_force(old).unwrap_or(u64::MAX))
    };
    // A stream that rejects new messages at a size limit keeps the stored ones.
    fn if_trimming(spec: &StreamSpec, limit: Option<u64>) -> Option<u64> {
        limit.filter(|_| spec.limits.unwrap_or_default().discard() != DiscardPolicy::New)
    }
    let compacts_sooner = match (old.compact_after_us, new.compact_after_us) {
        (_, None) => false,
        // The server rejects any other attempt to enable compaction.
        (None, Some(_)) => new.compact_by_key,
        (Some(_), Some(_)) => {
            let is_sooner = lowered(|spec| spec.compact_after_us).or(lowered(|spec| spec.tombstone_ttl_us));
            is_sooner.is_some() || (new.compact_by_key && !old.compact_by_key)
        }
    };
    let max_age_us = lowered(|spec| spec.limits?.max_age_us);
    let losses = [
        max_age_us.map(Loss::OlderThan),
        (max_age_us.is_some() && old.allow_schedules).then_some(Loss::Scheduled),
        lowered(|spec| if_trimming(spec, spec.limits?.max_bytes)).map(Loss::BeyondBytes),
        lowered(|spec| if_trimming(spec, spec.limits?.max_messages)).map(Loss::BeyondMessages),
        lowered(|spec| Some(spec.max_per_subject.into())).map(|_| Loss::BeyondHistory(new.max_per_subject)),
        compacts_sooner.then_some(Loss::Compacted),
        (new.allow_ttl && !old.allow_ttl).then_some(Loss::Expired),
    ];
    losses.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1::Limits;

    #[test]
    fn size_limit_deletes_only_if_old_messages_are_discarded() {
        let spec = |max_messages, discard: DiscardPolicy| StreamSpec {
            limits: Some(Limits {
                max_messages,
                discard: discard.into(),
                ..Limits::default()
            }),
            ..StreamSpec::default()
        };
        let (unlimited, rejecting) = (spec(None, DiscardPolicy::Old), spec(Some(5), DiscardPolicy::New));
        let trimming = spec(Some(5), DiscardPolicy::Old);
        assert_eq!(of_edit(&unlimited, &rejecting), []);
        assert_eq!(of_edit(&rejecting, &trimming), [Loss::BeyondMessages(5)]);
        assert_eq!(of_edit(&trimming, &spec(Some(6), DiscardPolicy::Old)), []);
    }
}
