//! The names, subjects and producer stamps with which Kafka's topics, keys, groups and producers are stored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use mainstem_protocol::wire::topics::key_prefix;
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
/// The header that lists what a message cannot represent: [`EMPTY_KEY`], the type of an imported timestamp and the index of each
/// null header, separated by commas.
pub const FLAGS: &str = "Mainstem-Kafka";
pub const EMPTY_KEY: &str = "k";
/// Replaces each wildcard of a filter in the default subject of a record.
pub const WILDCARD_VALUE: &str = "kafka";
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

/// Returns whether a subject has the digest of a key, from which the key cannot be derived.
pub fn is_digest_subject(prefix: &str, subject: &str) -> bool {
    let digest = implied_key(prefix, subject).and_then(|key| key.strip_prefix(DIGEST_MARK));
    digest.is_some_and(|digest| {
        URL_SAFE_NO_PAD
            .decode(digest)
            .is_ok_and(|bytes| bytes.len() == Sha256::output_size())
    })
}

/// Returns whether a subject is one that records without a key get by default, and therefore identifies nothing.
pub fn is_keyless_default(prefix: &str, subject: &str) -> bool {
    let rest = subject.strip_prefix(prefix).filter(|rest| rest.starts_with('.'));
    let rest = rest.unwrap_or(subject);
    !rest.contains('.') || rest.split('.').any(|token| token == WILDCARD_VALUE)
}

/// Returns the key for which the subject `prefix.KEY` stands in a stream that is compacted by key.
pub fn implied_key<'a>(prefix: &str, subject: &'a str) -> Option<&'a str> {
    let key = subject.strip_prefix(prefix)?.strip_prefix('.')?;
    (!is_keyless_default(prefix, subject)).then_some(key)
}

/// Returns the text by which a stream that is compacted by key compares a message with others.
///
/// That is `.KEY` for a message with a key or an [`implied_key`], so it does not depend on the stream's name. Any other subject
/// stands for itself, unless it [`is_keyless_default`].
pub fn identity(prefix: &str, record: &RecordView<'_>) -> Option<String> {
    let has_empty_key = || {
        let mut flags = record
            .headers
            .get(FLAGS)
            .unwrap_or_default()
            .split(|byte| *byte == b',');
        flags.any(|flag| flag == EMPTY_KEY.as_bytes())
    };
    let key = record.key.or_else(|| has_empty_key().then_some(&[]));
    match key.or_else(|| implied_key(prefix, record.subject).map(str::as_bytes)) {
        Some(key) => Some(keyed_subject("", key)),
        None => (!is_keyless_default(prefix, record.subject)).then(|| record.subject.to_owned()),
    }
}

/// Removes the headers with some names. [`FLAGS`] refers to null headers by their indexes, so it gets a new value, which `flags`
/// holds.
pub fn remove_headers<'a>(
    headers: &mut Vec<(&'a str, &'a [u8])>,
    is_removed: impl Fn(&str) -> bool,
    flags: &'a mut String,
) {
    if !headers.iter().any(|(name, _)| is_removed(name)) {
        return;
    }
    let renumber = |flag: &str| match flag.parse::<usize>() {
        Ok(index) if is_removed(headers.get(index)?.0) => None,
        Ok(index) => Some(
            headers[..index]
                .iter()
                .filter(|(name, _)| !is_removed(name))
                .count()
                .to_string(),
        ),
        Err(_) => Some(flag.to_owned()),
    };
    if let Some(at) = headers.iter().rposition(|(name, _)| *name == FLAGS) {
        let old = String::from_utf8_lossy(headers[at].1);
        *flags = Vec::from_iter(old.split(',').filter_map(renumber)).join(",");
        headers[at].1 = String::as_bytes(flags);
    }
    headers.retain(|(name, _)| !is_removed(name));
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
