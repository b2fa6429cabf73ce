//! Values in a stream's spec that commands write and the Kafka listener reads.

use super::v1::StreamSpec;

/// The entry of `kafka_config` with the highest end offset of a topic's partitions at its import.
pub const IMPORTED_END: &str = "mainstem.imported.end";

/// Returns whether an offset may be from before the stream's import.
pub fn may_be_imported(spec: &StreamSpec, offset: u64) -> bool {
    let end = spec.kafka_config.get(IMPORTED_END).and_then(|end| end.parse().ok());
    end.is_some_and(|end: u64| offset < end)
}

/// Returns the only subject of a stream that has passed its subjects to a successor.
pub fn retired_subject(stream: &str) -> String {
    format!("{stream}-retired")
}

/// Returns whether a stream has passed its subjects to a successor.
pub fn is_retired(spec: &StreamSpec) -> bool {
    matches!(&spec.subjects[..], [only] if only.strip_prefix(&spec.name) == Some("-retired"))
}
