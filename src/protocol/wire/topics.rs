//! Values in a stream's spec that commands write and the Kafka listener reads.

use super::v1::StreamSpec;

/// The entry of `kafka_config` with the end offsets of a topic's partitions at its import, separated by commas.
pub const IMPORTED_ENDS: &str = "mainstem.imported.ends";

/// Half of the space for a topic's settings.
const ENDS_BYTES_MAX: usize = 2_048;
/// Precedes the highest end offset, which stands for all partitions if their list is too long.
const HIGHEST: char = '<';

/// Returns the value of [`IMPORTED_ENDS`].
pub fn imported_ends(ends: &[u64]) -> String {
    let list = Vec::from_iter(ends.iter().map(u64::to_string)).join(",");
    match ends.iter().max() {
        Some(highest) if list.len() > ENDS_BYTES_MAX => format!("{HIGHEST}{highest}"),
        _ => list,
    }
}

/// Returns the end offset of a partition at the stream's import, an upper bound for it, or 0 if it was not imported.
pub fn imported_end(spec: &StreamSpec, partition: u32) -> u64 {
    let Some(ends) = spec.kafka_config.get(IMPORTED_ENDS) else {
        return 0;
    };
    let end = ends
        .strip_prefix(HIGHEST)
        .or_else(|| ends.split(',').nth(partition as usize));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_of_many_partitions_fit_in_the_spec() {
        for (count, expected) in [(3, 1 << 40), (1_024, (1 << 40) + 1_023)] {
            let mut spec = StreamSpec::default();
            let value = imported_ends(&Vec::from_iter((1 << 40..).take(count)));
            assert!(value.len() <= ENDS_BYTES_MAX);
            spec.kafka_config.insert(IMPORTED_ENDS.to_owned(), value);
            assert_eq!(imported_end(&spec, 0), expected);
        }
    }
}
