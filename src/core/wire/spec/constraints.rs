//! Constraints between stream settings, and settings that cannot be reverted once they are set.

use super::SpecError;
use crate::model::Filter;
use crate::model::limits::FILTERS_BYTES_MAX;
use crate::model::subject::validate_subject;
use crate::model::transform::Transform;
use crate::wire::kafka::key_prefix;
use crate::wire::v1::partitioning::By;
use crate::wire::v1::{DiscardPolicy, RetentionPolicy, StreamSpec, SubjectTransform};

/// Checks the settings that require or exclude each other.
pub(super) fn check_combinations(spec: &StreamSpec) -> Result<(), SpecError> {
    check_total_length("subjects", &spec.subjects)?;
    let discard = spec.limits.unwrap_or_default().discard();
    if spec.discard_new_per_subject && (spec.max_per_subject == 0 || discard != DiscardPolicy::New) {
        return Err(SpecError::new(
            "discard_new_per_subject",
            "it requires max_per_subject, and limits.discard must be set to discard new messages",
        ));
    }
    if spec.discard_new_per_subject && spec.delete_marker_ttl_us.is_some() {
        let why = "cannot be combined with discard_new_per_subject: a delete marker would keep an empty subject full";
        return Err(SpecError::new("delete_marker_ttl_us", why));
    }
    if spec.counters && spec.is_tiered() {
        let why = "a stream of counters cannot be tiered, because each increment reads the previous total";
        return Err(SpecError::new("counters", why));
    }
    check_transform(spec)?;
    if !spec.kafka_topic.is_empty() {
        let name = crate::wire::kafka::stream_name(&spec.kafka_topic);
        super::check_word("kafka_topic", &name, crate::model::limits::NAME_BYTES_MAX)?;
    }
    if spec.overrides_partitioning() {
        let per_subject = [
            (spec.max_per_subject > 0, "max_per_subject"),
            (spec.counters, "counters"),
            (spec.allow_rollup, "allow_rollup"),
            (spec.allow_schedules, "allow_schedules"),
            (spec.delete_marker_ttl_us.is_some(), "delete_marker_ttl_us"),
        ];
        exclude(
            "explicit_shards",
            &per_subject,
            "a subject's messages can be in several shards",
        )?;
    }
    let is_limited = matches!(spec.retention(), RetentionPolicy::Unspecified | RetentionPolicy::Limits);
    if spec.sealed && !is_limited {
        let why = "a stream whose consumers delete messages (retention) cannot be sealed: use limits retention";
        return Err(SpecError::new("sealed", why));
    }
    let is_by_key = matches!(spec.partitioning.as_ref().and_then(|p| p.by.as_ref()), Some(By::Key(_)));
    match spec.compact_after_us {
        None if spec.tombstone_ttl_us.is_some() => {
            return Err(SpecError::new("tombstone_ttl_us", "it requires compact_after_us"));
        }
        None => {}
        Some(..1_000_000) => return Err(SpecError::new("compact_after_us", "at least one second is needed")),
        Some(_) => {
            let others = [
                (spec.max_per_subject > 0, "max_per_subject"),
                (spec.allow_ttl, "allow_ttl"),
                (spec.allow_schedules, "allow_schedules"),
                (spec.allow_rollup, "allow_rollup"),
                (spec.counters, "counters"),
                (!is_limited, "this retention policy"),
                (is_by_key, "partitioning by key"),
            ];
            exclude(
                "compact_after_us",
                &others,
                "it also affects the last message of a subject",
            )?;
        }
    }
    let conflicts = [
        (
            !is_limited,
            "cannot be combined with this retention policy: consumers would delete the totals",
        ),
        (
            !spec.sources.is_empty(),
            "cannot be combined with sources: sourced messages do not add to counters",
        ),
        (
            is_by_key,
            "not supported on a stream partitioned by key, which spreads a subject's messages over several shards",
        ),
        (
            spec.discard_new_per_subject,
            "cannot be combined with discard_new_per_subject, which would stop the counters",
        ),
        (
            spec.delete_marker_ttl_us.is_some(),
            "cannot be combined with delete_marker_ttl_us: a delete marker would replace a total",
        ),
    ];
    if let Some((_, why)) = conflicts.into_iter().find(|(applies, _)| spec.counters && *applies) {
        return Err(SpecError::new("counters", why));
    }
    if spec.sealed && !spec.sources.is_empty() {
        let why = "a sealed stream cannot have sources: remove them before sealing the stream";
        return Err(SpecError::new("sealed", why));
    }
    Ok(())
}

/// Rejects `field` if any of the `others` is set.
fn exclude(field: &str, others: &[(bool, &str)], why: &str) -> Result<(), SpecError> {
    match others.iter().find(|(is_set, _)| *is_set) {
        Some((_, other)) => Err(SpecError::new(field, format!("cannot be combined with {other}: {why}"))),
        None => Ok(()),
    }
}

/// Checks that a subject transform's filter overlaps the stream's subjects, and that the transformed subjects belong to
/// the stream.
fn check_transform(spec: &StreamSpec) -> Result<(), SpecError> {
    let Some(transform) = &spec.transform else {
        return Ok(());
    };
    if crate::wire::jetstream::has_rules(spec) {
        return Ok(());
    }
    let reject = |why: String| Err(SpecError::new("transform", why));
    let parse = |text: &str| Filter::parse(text).map_err(|error| SpecError::new("transform", error));
    let filter = match transform.filter.as_str() {
        "" => parse(">")?,
        filter => parse(filter)?,
    };
    let subjects = spec.subjects.iter().map(|subject| parse(subject));
    let subjects = subjects.collect::<Result<Vec<_>, _>>()?;
    if !subjects.iter().any(|subject| subject.overlaps(&filter)) {
        return reject(format!("no subject of the stream matches {:?}", filter.as_str()));
    }
    let output = parse(&transform.subject)?;
    if subjects.iter().any(|subject| subject.covers(&output)) {
        Ok(())
    } else {
        reject(format!(
            "{:?} is not a subject of the stream: add it to the stream's subjects, or choose one of them",
            transform.subject
        ))
    }
}

/// Returns an error if the update from `old` to `new` reverts a permanent setting, or changes the limits of a sealed
/// stream. Both specs must be normalised.
pub fn permanent_setting_error(old: &StreamSpec, new: &StreamSpec) -> Option<SpecError> {
    let once_set = [
        (
            old.sealed && !new.sealed,
            "sealed",
            "create another stream for new messages",
        ),
        (
            old.deny_delete && !new.deny_delete,
            "deny_delete",
            "messages are deleted only by the stream's limits, or together with the stream",
        ),
        (
            old.deny_purge && !new.deny_purge,
            "deny_purge",
            "messages are deleted only by the stream's limits, or together with the stream",
        ),
        (
            old.compact_by_key && !new.compact_by_key,
            "compact_by_key",
            "messages with different keys would replace each other",
        ),
    ];
    if let Some((_, field, instead)) = once_set.into_iter().find(|(is_reverted, _, _)| *is_reverted) {
        return Some(SpecError::new(field, format!("it cannot be unset: {instead}")));
    }
    if old.compact_after_us.is_none() && new.compact_after_us.is_some() && !new.compact_by_key {
        let why =
            "the subjects of an existing stream may not be keys, so enabling compaction also requires compact_by_key";
        return Some(SpecError::new("compact_after_us", why));
    }
    if new.compact_by_key && !old.compact_by_key && old.shards > 1 && !old.explicit_shards {
        let why =
            "it cannot be enabled with several shards, because the stored messages of a key can be in different ones";
        return Some(SpecError::new("compact_by_key", why));
    }
    let is_one_key = |subject: &&String| subject.contains('.') && validate_subject(subject).is_ok();
    if old.compact_after_us.is_none()
        && new.compact_after_us.is_some()
        && let Some(subject) = old.subjects.iter().find(is_one_key)
    {
        let why =
            format!("it cannot be enabled, because all messages without a key on {subject:?} would replace each other");
        return Some(SpecError::new("compact_after_us", why));
    }
    if old.compact_by_key && key_prefix(old) != key_prefix(new) {
        let prefix = key_prefix(old);
        let why = format!(
            "the subjects `{prefix}.KEY` stand for keys, and would no longer do so; keep a filter that accepts them"
        );
        return Some(SpecError::new("subjects", why));
    }
    let retention_fields = [
        ("limits", old.limits != new.limits),
        ("max_per_subject", old.max_per_subject != new.max_per_subject),
        (
            "duplicate_window_us",
            old.duplicate_window_us != new.duplicate_window_us,
        ),
        ("duplicate_ids_max", old.duplicate_ids_max != new.duplicate_ids_max),
        (
            "discard_new_per_subject",
            old.discard_new_per_subject != new.discard_new_per_subject,
        ),
    ];
    let (field, _) = retention_fields
        .into_iter()
        .find(|(_, is_changed)| old.sealed && *is_changed)?;
    let why = "the stream is sealed, so this setting has no effect; description, subjects, metadata, replicas and \
        placement can be changed";
    Some(SpecError::new(field, why))
}

/// Returns whether a shard that has not applied the `new` settings could allow an operation that they forbid, or reject
/// one that they allow.
pub fn changes_rules(old: &StreamSpec, new: &StreamSpec) -> bool {
    let rules = |spec: &StreamSpec| {
        (
            spec.sealed,
            spec.deny_delete,
            spec.deny_purge,
            spec.discard_new_per_subject,
        )
    };
    rules(old) != rules(new)
}

/// Validates a transform. A transform that changes nothing becomes `None`.
pub(super) fn normalise_transform(transform: Option<&SubjectTransform>) -> Result<Option<SubjectTransform>, SpecError> {
    let Some(transform) = transform.filter(|transform| !transform.subject.is_empty()) else {
        return Ok(None);
    };
    Transform::new(&transform.filter, &transform.subject).map_err(|error| SpecError::new("transform", error))?;
    Ok(Some(transform.clone()))
}

/// Checks the total length of a list of filters.
pub fn check_total_length(field: &str, filters: &[String]) -> Result<(), SpecError> {
    let bytes: usize = filters.iter().map(String::len).sum();
    if bytes > FILTERS_BYTES_MAX {
        let why = format!("they have {bytes} bytes in total; at most {FILTERS_BYTES_MAX} are allowed");
        return Err(SpecError::new(field, why));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{apply_mask, difference, normalise};
    use super::*;
    use crate::wire::v1::{ByKey, Limits, Partitioning, StreamSource};

    fn spec(change: impl FnOnce(&mut StreamSpec)) -> StreamSpec {
        let mut spec = StreamSpec {
            name: "s".into(),
            limits: Some(Limits::default()),
            ..StreamSpec::default()
        };
        change(&mut spec);
        spec
    }

    fn discarding(spec: &mut StreamSpec) {
        spec.max_per_subject = 2;
        spec.limits.get_or_insert_default().discard = DiscardPolicy::New.into();
        spec.discard_new_per_subject = true;
    }

    #[test]
    fn conflicting_settings_are_rejected() {
        let key = Partitioning {
            by: Some(By::Key(ByKey {})),
        };
        let source = StreamSource {
            stream: "other".into(),
            ..StreamSource::default()
        };
        let transform = |filter: &str, subject: &str| {
            Some(SubjectTransform {
                filter: filter.into(),
                subject: subject.into(),
            })
        };
        let cases = [
            ("discard_new_per_subject", spec(|s| s.discard_new_per_subject = true)),
            (
                "discard_new_per_subject",
                spec(|s| (s.discard_new_per_subject, s.max_per_subject) = (true, 1)),
            ),
            (
                "sealed",
                spec(|s| (s.sealed, s.retention) = (true, RetentionPolicy::WorkQueue.into())),
            ),
            ("sealed", spec(|s| (s.sealed, s.sources) = (true, vec![source.clone()]))),
            (
                "counters",
                spec(|s| (s.counters, s.sources) = (true, vec![source.clone()])),
            ),
            (
                "counters",
                spec(|s| (s.counters, s.retention) = (true, RetentionPolicy::Interest.into())),
            ),
            ("counters", spec(|s| (s.counters, s.partitioning) = (true, Some(key)))),
            (
                "counters",
                spec(|s| {
                    discarding(s);
                    s.counters = true;
                }),
            ),
            ("transform", spec(|s| s.transform = transform("a", "b.*"))),
            ("transform", spec(|s| s.transform = transform("s.*", "t.*"))),
            ("transform", spec(|s| s.transform = transform("t.*", "s.*"))),
            (
                "delete_marker_ttl_us",
                spec(|s| {
                    discarding(s);
                    (s.allow_ttl, s.delete_marker_ttl_us) = (true, Some(1_000_000));
                }),
            ),
            ("first_sequence", spec(|s| s.first_sequence = u64::MAX)),
        ];
        for (field, spec) in cases {
            assert_eq!(normalise(&spec).expect_err(field).field, field);
        }
        let plain = normalise(&spec(|_| ())).expect("valid");
        let same = spec(|s| (s.first_sequence, s.transform) = (1, transform("a", "")));
        assert_eq!(difference(&plain, &normalise(&same).expect("valid")), None);
    }

    #[test]
    fn protective_settings_cannot_be_unset() {
        let plain = normalise(&spec(|_| ())).expect("valid");
        let all = ["sealed", "deny_delete", "deny_purge"];
        for path in all {
            let wanted = spec(|s| (s.sealed, s.deny_delete, s.deny_purge) = (true, true, true));
            let set = apply_mask(&plain, &wanted, [path]).expect("valid");
            assert!(changes_rules(&plain, &set) && permanent_setting_error(&plain, &set).is_none());
            assert_eq!(permanent_setting_error(&set, &plain).expect(path).field, path);
            let shorter = spec(|s| s.limits.get_or_insert_default().max_age_us = Some(1_000_000));
            let shorter = apply_mask(&set, &shorter, ["limits.max_age_us"]).expect("valid");
            assert_eq!(permanent_setting_error(&set, &shorter).is_some(), path == "sealed");
        }
    }

    /// Clients that predate `discard_new_per_subject` name only the fields that they know.
    #[test]
    fn changing_discard_policy_clears_discard_per_subject() {
        let current = normalise(&spec(discarding)).expect("valid");
        let old = spec(|_| ());
        for (wanted, paths, stays) in [
            (&current, &["limits.discard"][..], false),
            (&old, &["limits.discard"], false),
            (&old, &["limits"], false),
            (&current, &["limits"], true),
            (&old, &["limits.max_bytes"], true),
            (&current, &["limits.discard", "discard_new_per_subject"], true),
            (&current, &["discard_new_per_subject", "limits.discard"], true),
        ] {
            let new = apply_mask(&current, wanted, paths).expect("valid");
            assert_eq!(new.discard_new_per_subject, stays, "{paths:?}");
        }
    }
}
