//! Validates `allow_rollup` against a stream's other settings.

use super::SpecError;
use crate::wire::jetstream;
use crate::wire::v1::StreamSpec;

pub(super) fn check(spec: &StreamSpec, by_key: bool) -> Result<(), SpecError> {
    jetstream::check(spec)?;
    let is_native = !jetstream::has_rules(spec);
    let conflicts = [
        (
            by_key,
            "not supported on a stream partitioned by key: a subject's messages are spread over several shards, and \
             a rollup replaces only those in its own shard",
        ),
        (
            spec.deny_purge,
            "cannot be combined with deny_purge, which protects messages from deletion on request",
        ),
        (
            is_native && spec.discard_new_per_subject,
            "cannot be combined with discard_new_per_subject: a rollup would replace the messages that it preserves",
        ),
        (
            spec.counters,
            "cannot be combined with counters: a rollup of all messages would reset them. To keep only the totals, \
             use max_per_subject",
        ),
        (
            is_native && !spec.sources.is_empty(),
            "cannot be combined with sources: a rollup from one source would delete the messages of the others. Use \
             max_per_subject, or a stream without sources",
        ),
    ];
    match conflicts.into_iter().find(|(applies, _)| spec.allow_rollup && *applies) {
        Some((_, why)) => Err(SpecError::new("allow_rollup", why)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{apply_mask, normalise, permanent_setting_error, shard_config};
    use crate::wire::v1::partitioning::By;
    use crate::wire::v1::{ByKey, DiscardPolicy, Limits, StreamSource, StreamSpec};

    #[test]
    fn rollup_conflicts_with_protective_settings() {
        let allowed = StreamSpec {
            name: "s".into(),
            allow_rollup: true,
            ..StreamSpec::default()
        };
        let normal = normalise(&allowed).expect("valid");
        assert!(shard_config(&normal, "", 1, 0).allow_rollup);
        let changes: [fn(&mut StreamSpec); 5] = [
            |spec| spec.counters = true,
            |spec| spec.partitioning.get_or_insert_default().by = Some(By::Key(ByKey {})),
            |spec| spec.deny_purge = true,
            |spec| {
                (spec.max_per_subject, spec.discard_new_per_subject) = (1, true);
                spec.limits = Some(Limits {
                    discard: DiscardPolicy::New.into(),
                    ..Limits::default()
                });
            },
            |spec| {
                spec.sources = vec![StreamSource {
                    stream: "other".into(),
                    ..StreamSource::default()
                }];
            },
        ];
        for change in changes {
            let mut spec = allowed.clone();
            change(&mut spec);
            assert_eq!(normalise(&spec).expect_err("a conflict").field, "allow_rollup");
            spec.allow_rollup = false;
            normalise(&spec).expect("valid without it");
        }
        // A single update can switch from `allow_rollup` to `deny_purge`.
        let wanted = StreamSpec {
            deny_purge: true,
            ..StreamSpec::default()
        };
        let denied = apply_mask(&normal, &wanted, ["deny_purge", "allow_rollup"]).expect("valid");
        assert!(permanent_setting_error(&normal, &denied).is_none());
    }
}
