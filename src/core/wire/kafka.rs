//! The names, subjects and producer stamps with which Kafka's topics, keys, groups and producers are stored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64;

use super::internal as pb;
use super::spec::check_name;
use super::v1::StreamSpec;
use crate::model::RecordView;
use crate::model::limits::SHORT_SUBJECT_BYTES_MAX;
use crate::model::subject::validate_subject;

/// The stream in the system namespace that stores the members of groups.
pub const GROUPS_STREAM: &str = "kafka-groups";
/// Maximum length of a group ID.
pub const GROUP_BYTES_MAX: usize = 1_024;
/// Record sequences wrap to 0 at this value.
pub const SEQUENCES: u64 = 1 << 31;
/// The first of 65,536 reserved producer epochs. It is part of the disk format.
const FIRST_EPOCH: u64 = 0xFF4B_4146_4B41_0000;
/// The header that lists what a message cannot represent: [`EMPTY_KEY`] and the index of each null header, separated by
/// commas.
pub const FLAGS: &str = "Mainstem-Kafka";
pub const EMPTY_KEY: &str = "k";
/// Starts the token that stands for a key which is not a valid subject.
const DIGEST_MARK: char = '~';

/// Returns the name of the stream that stores a topic.
pub fn stream_name(topic: &str) -> String {
    topic.replace('.', "_")
}

/// Returns the name under which Kafka clients see a stream, which may have been renamed by a restore.
pub fn topic_name(spec: &StreamSpec) -> &str {
    let stored = spec
        .kafka_topic
        .bytes()
        .map(|byte| if byte == b'.' { b'_' } else { byte });
    if stored.eq(spec.name.bytes()) {
        &spec.kafka_topic
    } else {
        &spec.name
    }
}

/// Returns the prefix of the subjects that stand for keys: that of the only filter `PREFIX.>`, or else the stream's name.
pub fn key_prefix(spec: &StreamSpec) -> &str {
    let prefixes = spec.subjects.iter().filter_map(|filter| filter.strip_suffix(".>"));
    let mut prefixes = prefixes.filter(|prefix| validate_subject(prefix).is_ok());
    match (prefixes.next(), prefixes.next()) {
        (Some(only), None) => only,
        _ => &spec.name,
    }
}

/// Returns `PREFIX.KEY`, with a digest in place of a key that is too long or has other characters than a subject.
pub fn keyed_subject(prefix: &str, key: &[u8]) -> String {
    let is_plain = |key: &&str| {
        prefix.len() + key.len() < SHORT_SUBJECT_BYTES_MAX
            && !key.starts_with(DIGEST_MARK)
            && validate_subject(key).is_ok()
    };
    match str::from_utf8(key).ok().filter(is_plain) {
        Some(key) => [prefix, key].join("."),
        None => format!("{prefix}.{DIGEST_MARK}{}", URL_SAFE_NO_PAD.encode(Sha256::digest(key))),
    }
}

/// Returns the text by which a stream that is compacted by key compares a message with others.
///
/// That is `.KEY` for a message with a key or with the subject `prefix.KEY`, so it does not depend on the stream's name.
/// Any other subject stands for itself. A subject of one token is a default that identifies nothing, and yields `None`.
pub fn identity(prefix: &str, record: &RecordView<'_>) -> Option<String> {
    let has_empty_key = || {
        let mut flags = record
            .headers
            .get(FLAGS)
            .unwrap_or_default()
            .split(|byte| *byte == b',');
        flags.any(|flag| flag == EMPTY_KEY.as_bytes())
    };
    if let Some(key) = record.key.or_else(|| has_empty_key().then_some(&[])) {
        return Some(keyed_subject("", key));
    }
    let suffix = record.subject.strip_prefix(prefix).filter(|rest| rest.starts_with('.'));
    let identity = suffix.unwrap_or(record.subject);
    identity.contains('.').then(|| identity.to_owned())
}

/// Returns the name of the consumers that store a group's offsets.
pub fn consumer_name(group: &str) -> String {
    if check_name(group).is_ok() {
        return group.to_owned();
    }
    let readable = group
        .chars()
        .take(200)
        .map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
    format!("{}-{:016x}", String::from_iter(readable), xxh3_64(group.as_bytes()))
}

/// Returns whether a producer with this epoch numbers its records instead of its batches.
pub fn counts_records(epoch: u64) -> bool {
    epoch >> 16 == FIRST_EPOCH >> 16
}

/// Returns the stamp of a batch. Its sequence is that of the first record plus 1, because 0 is invalid.
pub fn stamp(producer_id: u64, epoch: u16, first_sequence: u32) -> pb::ProducerStamp {
    pb::ProducerStamp {
        producer_id,
        epoch: FIRST_EPOCH | u64::from(epoch),
        sequence: u64::from(first_sequence) + 1,
    }
}

/// Returns the sequence of the stamp that follows a batch of `count` records.
pub fn sequence_after(sequence: u64, count: u64) -> u64 {
    sequence.wrapping_sub(1).wrapping_add(count) % SEQUENCES + 1
}
