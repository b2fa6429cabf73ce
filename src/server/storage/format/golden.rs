//! Golden and round-trip tests for the on-disk format. A failure here means that existing data directories can no
//! longer be read. Add a new format version instead of changing the expected values.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use proptest::prelude::*;

use super::envelope::{self, Body};
use super::offsets;
use super::pointer::Pointer;
use super::record::{frame, put_varint, take_varint, unframe};
use crate::datadir::identity::{FORMAT_VERSION, Identity, TextFault, format_text, parse_format};
use crate::error::{Area, StorageError};
use crate::keys::{self, Key};
use crate::log::committer::{decode_batch_record, encode_batch_record, next_digest};
use crate::log::witness::{WriteMark, encode_slot};
use crate::model::{GroupId, LogIndex, NodeId, ProducerNumber, Sequence, ShardId, StoredBatch, Term, TimeUs};
use crate::payload::{self, references::Reference};

fn decode_inline(key: &[u8], value: &[u8]) -> Result<StoredBatch, StorageError> {
    let (head, Body::Inline(bytes)) = envelope::decode(key, value)? else {
        panic!("not inline")
    };
    let batch = Bytes::copy_from_slice(bytes);
    Ok(StoredBatch { batch, ..head })
}

#[test]
fn key_encoding_is_stable() {
    let (g, s, q) = (GroupId::new(0x0102), ShardId::new(0x0304), Sequence::new(0x0506));
    let table: Vec<(Key<'_>, &str)> = vec![
        (Key::Applied(g), "010000000000000102"),
        (Key::Shard(s), "020000000000000304"),
        (Key::Producer(s, 9), "0300000000000003040000000000000009"),
        (Key::Ids(s, q), "0400000000000003040000000000000506"),
        (Key::Holes(s, q), "0500000000000003040000000000000506"),
        (Key::Posting(s, b"a.b", q), "060000000000000304612e62000000000000000506"),
        (Key::BatchFloor(s), "070000000000000304"),
        (Key::IdFloor(s), "080000000000000304"),
        (Key::Meta(4, b"k"), "09046b"),
        (Key::Flush, "0a"),
        (
            Key::Consumer(s, 9, 1),
            "0b000000000000030400000000000000090000000000000001",
        ),
        (
            Key::Due(s, TimeUs::new(9), q),
            "0c000000000000030400000000000000090000000000000506",
        ),
        (
            Key::Waiting(s, TimeUs::new(9), q),
            "0d000000000000030400000000000000090000000000000506",
        ),
        (Key::PayloadReference(1, 2), "0e00000000000000010000000000000002"),
        (Key::Batch(s, q), "1000000000000003040000000000000506"),
        (Key::Entry(g, LogIndex::new(7)), "2100000000000001020000000000000007"),
        (Key::Vote(g), "220000000000000102"),
        (Key::Committed(g), "230000000000000102"),
        (Key::Purged(g), "240000000000000102"),
        (Key::First(g), "250000000000000102"),
        (Key::Quarantine(g), "260000000000000102"),
        (Key::Owner(g), "270000000000000102"),
        (Key::Retired(g), "280000000000000102"),
        (Key::BatchRecord, "2f"),
    ];
    for (key, bytes) in &table {
        assert_eq!(HEXLOWER.encode(&key.encode()), *bytes, "{}", key.kind());
        assert_eq!(Key::decode(&key.encode()).as_ref(), Some(key));
    }
}

#[test]
fn value_encoding_is_stable() {
    let key = Key::Vote(GroupId::new(1)).encode();
    let value = frame(&key, 2, |out| out.extend_from_slice(b"hi"));
    assert_eq!(HEXLOWER.encode(&value), GOLDEN_VOTE);
    let batch = StoredBatch {
        base: Sequence::new(10),
        append_time: TimeUs::new(1_700_000_000_000_000),
        term: Term::new(3),
        record_count: 5,
        rejected: vec![1, 4],
        batch: Bytes::from_static(b"producer"),
        producer: None,
    };
    let key = envelope::key(ShardId::new(2), batch.base);
    let mut value = Vec::new();
    envelope::encode_into(&mut value, &key, &batch);
    assert_eq!(HEXLOWER.encode(&value), GOLDEN_BATCH);
    assert_eq!(decode_inline(&key, &value).expect("good"), batch);
    let numbered = StoredBatch {
        producer: Some(ProducerNumber {
            producer: 0x0708,
            epoch: 1,
            sequence: 300,
        }),
        ..batch
    };
    envelope::encode_into(&mut value, &key, &numbered);
    assert_eq!(HEXLOWER.encode(&value), GOLDEN_NUMBERED);
    assert_eq!(decode_inline(&key, &value).expect("good"), numbered);
    let pointer = Pointer::to_batch(7, 300, &numbered.batch);
    envelope::encode_external_into(&mut value, &key, &numbered, &pointer);
    assert_eq!(HEXLOWER.encode(&value), GOLDEN_EXTERNAL);
    assert_eq!(envelope::decode(&key, &value).expect("good").1, Body::External(pointer));
    assert!(
        unframe(Area::State, &key, &value).is_err(),
        "a snapshot must not accept pointers"
    );
    assert_eq!(
        HEXLOWER.encode(&payload::file::header(0x0A0B, 7)),
        GOLDEN_PAYLOAD_HEADER
    );
    let reference = Reference {
        file: 7,
        offset: 300,
        shard: ShardId::new(2),
        base: numbered.base,
        bytes: 8,
    };
    value.clear();
    reference.encode(&mut value);
    assert_eq!(HEXLOWER.encode(&value), "020a08");
    let mark = WriteMark { number: 7, digest: 8 };
    assert_eq!(HEXLOWER.encode(&encode_slot(0x0A0B, mark)), GOLDEN_SLOT);
    let key = Key::BatchRecord.encode();
    assert_eq!(HEXLOWER.encode(&encode_batch_record(&key, mark)), GOLDEN_RECORD);
    assert_eq!(next_digest(1, b"records"), GOLDEN_DIGEST);
    for (list, bytes) in [
        (vec![], "00"),
        (vec![0], "0000"),
        (vec![0, 1, 2, 3, 4], "010004"),
        // Encoded as gaps of 3, 0, 4 and 290.
        (vec![3, 4, 9, 300], "00030004a202"),
    ] {
        let mut out = Vec::new();
        offsets::encode(&mut out, &list);
        assert_eq!(HEXLOWER.encode(&out), bytes, "{list:?}");
    }
}

const GOLDEN_VOTE: &str = "0109b6ebaf6869";
const GOLDEN_BATCH: &str =
    "0161c484c80a0000000000000000401e18240a06000300000000000000050000000300000000010270726f6475636572";
const GOLDEN_NUMBERED: &str = "01f6b69da60a0000000000000000401e18240a060003000000000000000500000003000080000102080700000000000001ac0270726f6475636572";
const GOLDEN_EXTERNAL: &str = "02253941c00a0000000000000000401e18240a060003000000000000000500000003000080000102080700000000000001ac0207ac02010008dc496497";
const GOLDEN_PAYLOAD_HEADER: &str = "4d535041594c4f44010000000b0a00000000000000000000000000000700000000000000345f7e11";
const GOLDEN_SLOT: &str = "4d535749544e45530100000000b02a1b0b0a00000000000000000000000000000700000000000000080000000000000000000000000000000000000000000000";
const GOLDEN_RECORD: &str = "0196fb986507000000000000000800000000000000";
const GOLDEN_DIGEST: u64 = 354_506_267_425_228_083;

#[test]
fn text_file_encoding_is_stable() {
    assert_eq!(FORMAT_VERSION, 2);
    assert_eq!(format_text(1), GOLDEN_FORMAT);
    assert_eq!(parse_format(GOLDEN_FORMAT), Ok(1));
    assert!(matches!(
        parse_format(&GOLDEN_FORMAT.replace('1', "2")),
        Err(TextFault::Bad(_))
    ));
    let identity = Identity {
        store_id: 0xABCD,
        cluster_id: Some("c-1".into()),
        node_id: NodeId::new(3),
        incarnation: 12,
        starts: Vec::new(),
    };
    assert_eq!(identity.to_text(), GOLDEN_IDENTITY);
    assert_eq!(Identity::parse(GOLDEN_IDENTITY), Ok(identity.clone()));
    let mut opened = identity;
    for start in 1..=100 {
        opened.record_start(start);
        assert_eq!(Identity::parse(&opened.to_text()), Ok(opened.clone()));
    }
    assert_eq!(opened.incarnation, 112);
    assert_eq!(opened.starts, (37..=100).collect::<Vec<u64>>());
}

const GOLDEN_FORMAT: &str = "mainstem-data 1\ncrc 3909da1e\n";
const GOLDEN_IDENTITY: &str =
    "mainstem-identity 1\nstore 0000000000000000000000000000abcd\ncluster c-1\nnode 3\nincarnation 12\ncrc 44aef2d1\n";

fn any_key() -> impl Strategy<Value = (u8, u64, u64, Vec<u8>)> {
    (
        0u8..22,
        any::<u64>(),
        any::<u64>(),
        proptest::collection::vec(any::<u8>(), 0..40),
    )
}

fn build<'a>(kind: u8, a: u64, b: u64, bytes: &'a [u8]) -> Key<'a> {
    let (g, s, q) = (GroupId::new(a), ShardId::new(a), Sequence::new(b));
    match kind {
        0 => Key::Applied(g),
        1 => Key::Shard(s),
        2 => Key::Producer(s, b),
        3 => Key::Ids(s, q),
        4 => Key::Holes(s, q),
        5 => Key::Posting(s, bytes, q),
        6 => Key::BatchFloor(s),
        7 => Key::IdFloor(s),
        8 => Key::Meta(b as u8, bytes),
        9 => Key::Flush,
        10 => Key::Batch(s, q),
        11 => Key::Entry(g, LogIndex::new(b)),
        12 => Key::Vote(g),
        13 => Key::Committed(g),
        14 => Key::Purged(g),
        15 => Key::First(g),
        16 => Key::Quarantine(g),
        17 => Key::Owner(g),
        18 => Key::Retired(g),
        19 => Key::Consumer(s, b, a),
        20 => Key::Due(s, TimeUs::new(b), Sequence::new(a)),
        21 => Key::Waiting(s, TimeUs::new(b), Sequence::new(a)),
        _ => Key::BatchRecord,
    }
}

#[test]
fn each_shard_key_is_in_exactly_one_range() {
    for kind in 0..23 {
        let key = build(kind, 7, 9, b"a.b");
        let bytes = key.encode();
        let is_in = |(from, to): keys::KeyRange| from <= bytes && bytes < to;
        let ranges = keys::INDEX_OF_SHARD.iter().chain([&(keys::batches_of as fn(_) -> _)]);
        let of = |shard| ranges.clone().filter(|range| is_in(range(ShardId::new(shard)))).count();
        assert_eq!(
            (of(7), of(8)),
            (usize::from(key.shard().is_some()), 0),
            "{}",
            key.kind()
        );
    }
}

proptest! {
    #[test]
    fn keys_round_trip((kind, a, b, bytes) in any_key()) {
        let key = build(kind, a, b, &bytes);
        let encoded = key.encode();
        prop_assert_eq!(Key::decode(&encoded), Some(key));
    }

    #[test]
    fn key_decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        if let Some(key) = Key::decode(&bytes) {
            prop_assert_eq!(key.encode(), bytes);
        }
    }

    #[test]
    fn a_prefix_range_holds_exactly_its_prefix(
        prefix in proptest::collection::vec(any::<u8>(), 1..12),
        other in proptest::collection::vec(any::<u8>(), 0..16),
    ) {
        prop_assume!(prefix[0] != 0xFF);
        let (from, to) = keys::prefix_range(prefix.clone());
        let within = other >= from && other < to;
        prop_assert_eq!(within, other.starts_with(&prefix));
    }

    #[test]
    fn keys_sort_as_their_numbers(a in any::<(u64, u64)>(), b in any::<(u64, u64)>()) {
        let key = |(s, q)| Key::Batch(ShardId::new(s), Sequence::new(q)).encode();
        prop_assert_eq!(key(a).cmp(&key(b)), a.cmp(&b));
    }

    #[test]
    fn offsets_round_trip(set in proptest::collection::btree_set(0u32..5000, 0..300), dense in 0u32..300) {
        for list in [set.into_iter().collect::<Vec<_>>(), (7..7 + dense).collect()] {
            let mut out = Vec::new();
            offsets::encode(&mut out, &list);
            prop_assert_eq!(offsets::decode(&out, offsets::OFFSETS_MAX), Some(list));
        }
    }

    #[test]
    fn offsets_of_any_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        if let Some(list) = offsets::decode(&bytes, 1000) {
            prop_assert!(list.len() <= 1000);
            prop_assert!(list.windows(2).all(|w| w[0] < w[1]));
        }
    }

    #[test]
    fn varints_round_trip(n in any::<u64>()) {
        let mut out = Vec::new();
        put_varint(&mut out, n);
        let mut rest = &out[..];
        prop_assert_eq!(take_varint(&mut rest), Some(n));
        prop_assert!(rest.is_empty());
    }

    #[test]
    fn one_flipped_bit_anywhere_is_found(
        payload in proptest::collection::vec(any::<u8>(), 0..200), bit in any::<prop::sample::Index>()
    ) {
        let key = Key::Entry(GroupId::new(1), LogIndex::new(2)).encode();
        let mut value = frame(&key, payload.len(), |out| out.extend_from_slice(&payload));
        prop_assert_eq!(unframe(Area::Log, &key, &value).expect("good"), &payload[..]);
        let other = Key::Entry(GroupId::new(1), LogIndex::new(3)).encode();
        prop_assert!(unframe(Area::Log, &other, &value).is_err(), "a value is valid only for its own key");
        let bit = bit.index(value.len() * 8);
        value[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(unframe(Area::Log, &key, &value).is_err());
    }

    #[test]
    fn batches_round_trip_and_corruption_is_detected(
        base in 1u64..1 << 40, count in 1u32..2000, step in 1usize..9,
        bytes in proptest::collection::vec(any::<u8>(), 0..300), bit in any::<prop::sample::Index>()
    ) {
        let batch = StoredBatch {
            base: Sequence::new(base),
            append_time: TimeUs::new(base * 3),
            term: Term::new(base ^ 5),
            record_count: count,
            rejected: (0..count).step_by(step).collect(),
            batch: Bytes::from(bytes),
            producer: (step > 4).then_some(ProducerNumber {
                producer: base,
                epoch: u64::from(count),
                sequence: base << 20,
            }),
        };
        let key = envelope::key(ShardId::new(4), batch.base);
        let mut value = Vec::new();
        envelope::encode_into(&mut value, &key, &batch);
        prop_assert_eq!(decode_inline(&key, &value).expect("good"), batch);
        let bit = bit.index(value.len() * 8);
        value[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(decode_inline(&key, &value).is_err());
        value.truncate(bit / 8);
        prop_assert!(decode_inline(&key, &value).is_err());
    }
}

#[test]
fn batch_records_round_trip() {
    let mark = WriteMark {
        number: u64::MAX,
        digest: 3,
    };
    let key = Key::BatchRecord.encode();
    let value = encode_batch_record(&key, mark);
    let payload = unframe(Area::Log, &key, &value).expect("good");
    assert_eq!(decode_batch_record(payload), Some(mark));
}
