//! Values in a stream's spec that commands write and the Kafka listener reads.

use super::v1::StreamSpec;
use crate::model::limits::SHARDS_MAX;
use crate::model::subject::{texts_overlap, validate_subject};

/// The entry of `kafka_config` with the end offsets of a topic's partitions at its import, separated by commas.
pub const IMPORTED_ENDS: &str = "mainstem.imported.ends";

/// Maximum size of that entry, which does not count towards the size of the settings.
pub const ENDS_BYTES_MAX: usize = SHARDS_MAX as usize * 21;

/// Returns the value of [`IMPORTED_ENDS`].
pub fn imported_ends(ends: &[u64]) -> String {
    Vec::from_iter(ends.iter().map(u64::to_string)).join(",")
}

/// Returns the end offset of a partition at the stream's import, or 0 if it was not imported.
pub fn imported_end(spec: &StreamSpec, partition: u32) -> u64 {
    let Some(ends) = spec.kafka_config.get(IMPORTED_ENDS) else {
        return 0;
    };
    let end = ends.split(',').nth(partition as usize);
    end.and_then(|end| end.parse().ok()).unwrap_or(0)
}

/// Returns the only subject of a stream that has passed its subjects to a successor, or of a successor that awaits them.
pub fn retired_subject(stream: &str) -> String {
    format!("{stream}-retired")
}

/// Returns whether a stream has passed its subjects to a successor.
pub fn is_retired(spec: &StreamSpec) -> bool {
    matches!(&spec.subjects[..], [only] if only.strip_prefix(&spec.name) == Some("-retired"))
}

/// Returns whether the subjects of a stream stand for keys.
pub fn has_keyed_subjects(spec: &StreamSpec) -> bool {
    spec.compact_after_us.is_some() || spec.max_per_subject > 0
}

/// Returns the prefix of the subjects that stand for keys.
pub fn key_prefix(spec: &StreamSpec) -> &str {
    if spec.key_prefix.is_empty() {
        default_key_prefix(spec)
    } else {
        &spec.key_prefix
    }
}

/// Returns the prefix of the only filter `PREFIX.>`, or else the stream's name.
fn default_key_prefix(spec: &StreamSpec) -> &str {
    let prefixes = spec.subjects.iter().filter_map(|filter| filter.strip_suffix(".>"));
    let mut prefixes = prefixes.filter(|prefix| validate_subject(prefix).is_ok());
    match (prefixes.next(), prefixes.next()) {
        (Some(only), None) => only,
        _ => &spec.name,
    }
}

/// Returns the field `key_prefix` for an update from `old` to `new`. The prefix changes only if the new subjects accept keys
/// under their default prefix, and none under the old one.
pub fn key_prefix_after(old: &StreamSpec, new: &StreamSpec) -> String {
    let accepts = |prefix: &str| {
        let keys = format!("{prefix}.>");
        new.subjects.iter().any(|filter| texts_overlap(filter, &keys))
    };
    let (kept, default) = (key_prefix(old), default_key_prefix(new));
    let is_replaced = accepts(default) && !accepts(kept);
    if !has_keyed_subjects(old) || kept == default || is_replaced {
        String::new()
    } else {
        kept.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_of_many_partitions_fit_in_the_spec() {
        for count in [3, 1_024] {
            let mut spec = StreamSpec::default();
            let value = imported_ends(&Vec::from_iter((1 << 40..).take(count)));
            assert!(value.len() <= ENDS_BYTES_MAX);
            spec.kafka_config.insert(IMPORTED_ENDS.to_owned(), value);
            assert_eq!(imported_end(&spec, 1), (1 << 40) + 1);
        }
    }
}
