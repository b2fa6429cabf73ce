//! Features added after cluster version 1. Older servers ignore unknown fields and execute the rest of the request, so
//! clients must check for these features first.

use super::v1::{RetentionPolicy, StreamSpec};

/// The feature reported by servers that support the requests added in cluster version 2. They reject those requests
/// until that version is active.
pub const VERSION_2: &str = "cluster-version-2";

/// The feature reported by servers that support the requests added in cluster version 3.
pub const VERSION_3: &str = "cluster-version-3";

/// Returns the names of the settings in `spec` that require cluster version 2.
pub fn newer_settings(spec: &StreamSpec) -> Vec<&'static str> {
    let is_limited = matches!(spec.retention(), RetentionPolicy::Unspecified | RetentionPolicy::Limits);
    let all = [
        (!spec.sources.is_empty(), "sources"),
        (!is_limited, "retention"),
        (spec.max_per_subject > 0, "max_per_subject"),
        (spec.sealed, "sealed"),
        (spec.deny_delete, "deny_delete"),
        (spec.deny_purge, "deny_purge"),
        (spec.discard_new_per_subject, "discard_new_per_subject"),
        (spec.first_sequence > 1, "first_sequence"),
        (spec.counters, "counters"),
        (spec.transform.is_some(), "transform"),
        (spec.allow_ttl, "allow_ttl"),
        (spec.allow_rollup, "allow_rollup"),
        (spec.allow_schedules, "allow_schedules"),
    ];
    let set = all.into_iter().filter(|(is_set, _)| *is_set);
    set.map(|(_, name)| name).collect()
}
