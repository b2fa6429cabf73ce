//! Values in a stream's spec that commands write and the Kafka listener reads.

use super::v1::StreamSpec;

/// The entry of `kafka_config` with the end offsets of a topic's partitions at its import, separated by commas.
pub const IMPORTED_ENDS: &str = "mainstem.imported.ends";

/// Returns the end offset of a partition at the stream's import, or 0.
pub fn imported_end(spec: &StreamSpec, partition: u32) -> u64 {
    let ends = spec.kafka_config.get(IMPORTED_ENDS);
    let end = ends.and_then(|ends| ends.split(',').nth(partition as usize));
    end.and_then(|end| end.parse().ok()).unwrap_or(0)
}

/// Returns the only subject of a stream that has passed its subjects to a successor.
pub fn retired_subject(stream: &str) -> String {
    format!("{stream}-retired")
}

/// Returns whether a stream has passed its subjects to a successor.
pub fn is_retired(spec: &StreamSpec) -> bool {
    matches!(&spec.subjects[..], [only] if only.strip_prefix(&spec.name) == Some("-retired"))
}
