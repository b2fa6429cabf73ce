#![allow(clippy::unwrap_used)]

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::model::batch::{BatchBuilder, BatchView, RecordFields, select_few};
use crate::records::tests::{compressed, encode};
use crate::records::{Batch, Record};

const SUBJECT: &str = "orders";

fn keep(produced: &[u8]) -> Option<Bytes> {
    let batch = Batch::parse(produced).ok()?;
    KafkaBatch::encode(SUBJECT, &batch, &batch.body(1 << 20).ok()?)
}

fn native(records: &[Record<'_>]) -> Bytes {
    let mut builder = BatchBuilder::new();
    for record in records {
        let headers = Vec::from_iter(record.headers.iter().map(|(name, value)| (*name, value.unwrap())));
        let fields = RecordFields {
            subject: SUBJECT,
            key: record.key,
            event_time: Some(TimeUs::new(record.timestamp_ms as u64 * 1_000)),
            headers: &headers,
            payload: record.value.unwrap(),
            ..RecordFields::default()
        };
        builder.push(&fields).unwrap();
    }
    builder.build(Codec::None).unwrap()
}

fn bytes(length: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), length)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn both_forms_have_the_same_messages_and_damage_never_panics(
        fields in vec((0..1i64 << 50, option::of(bytes(1..9)), bytes(0..200), vec(("[aé]{1,2}", bytes(0..9)), 0..3)), 1..6),
        codec in 0..6u8,
        damage in vec((any::<usize>(), 1..=255u8), 20),
    ) {
        let records = Vec::from_iter(fields.iter().map(|(time, key, value, headers)| Record {
            timestamp_ms: *time,
            key: key.as_deref(),
            value: Some(value),
            headers: headers.iter().map(|(name, value)| (name.as_str(), Some(&value[..]))).collect(),
            ..Record::default()
        }));
        let produced = compressed(&encode(&records), codec);
        let (kept, expected) = (keep(&produced).unwrap(), BatchView::parse(native(&records)).unwrap());
        let view = BatchView::trusted(kept.clone()).unwrap();
        let kafka = view.kafka().unwrap();
        prop_assert_eq!(kafka.records, &produced[..]);
        prop_assert_eq!(&kafka.to_native(Codec::None).unwrap(), expected.encoded());
        let compact = BatchView::parse(kafka.to_compact_native().unwrap()).unwrap();
        for form in [&view, &compact] {
            prop_assert!(form.records().eq(expected.records()));
            prop_assert!(form.briefs().eq(expected.briefs()));
            prop_assert_eq!(form.highest_event_time(), expected.highest_event_time());
            prop_assert_eq!(form.message_bytes(), expected.message_bytes());
            prop_assert_eq!(form.erase([0], usize::MAX), expected.erase([0], usize::MAX));
            prop_assert_eq!(form.skeleton(), expected.skeleton());
        }
        prop_assert_eq!(select_few(&kept, |_, subject| subject == b"other"), Ok(Some(Bytes::new())));
        prop_assert_eq!(select_few(&kept, |_, subject| subject == b"orders"), Ok(None));
        for (at, bits) in damage {
            let mut damaged = kept.to_vec();
            damaged[at % kept.len()] ^= bits;
            if let Ok(view) = BatchView::trusted(damaged.into()) {
                prop_assert!(view.records().count().max(view.briefs().count()) <= view.len() as usize + 1);
            }
        }
    }
}

fn plain() -> Record<'static> {
    Record {
        timestamp_ms: 7,
        key: Some(b"k"),
        value: Some(b"v"),
        headers: vec![("h", Some(b"1"))],
        ..Record::default()
    }
}

#[test]
fn records_that_need_a_mapping_are_not_kept() {
    let header = |name, value| Record {
        headers: vec![(name, value)],
        ..plain()
    };
    let key = |key| Record { key, ..plain() };
    let long_name = "n".repeat(256);
    let many_headers = Record {
        headers: vec![("h", Some(b"")); 65],
        ..plain()
    };
    assert!(keep(&encode(&[plain(), key(None)])).is_some());
    for record in [
        Record { value: None, ..plain() },
        key(Some(b"")),
        key(Some(&[0; 1_025])),
        header("h", None),
        header("", Some(b"1")),
        header(&long_name, Some(b"1")),
        header("mainstem-ttl", Some(b"1s")),
        header("KV-Operation", Some(b"DEL")),
        many_headers,
    ] {
        assert_eq!(keep(&encode(&[plain(), record.clone()])), None, "{record:?}");
    }
}

#[test]
fn header_is_corrected_and_names_no_producer() {
    let clean = encode(&[plain(), plain()]);
    let mut produced = clean.clone();
    // The offset, the leader epoch, the timestamp type, the last offset, the highest timestamp and the producer.
    for (range, byte) in [
        (7..8, 9),
        (12..16, 0),
        (22..23, 8),
        (23..27, 0),
        (35..43, 0xff),
        (43..57, 1),
    ] {
        produced[range].fill(byte);
    }
    crate::records::seal(&mut produced);
    assert_eq!(KafkaBatch::of(&keep(&produced).unwrap()).unwrap().records, clean);
}

#[test]
fn clients_cannot_publish_the_form() {
    let kept = keep(&encode(&[plain()])).unwrap();
    assert_eq!(BatchView::parse(kept).unwrap_err(), BatchError::Flags { found: 1 });
}

/// Replicas and stored data depend on these bytes.
#[test]
fn format_and_conversion_never_change() {
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let kept = keep(&encode(&[plain()])).unwrap();
    let converted = KafkaBatch::of(&kept).unwrap().to_native(Codec::None).unwrap();
    assert_eq!(
        format!("{}\n{}\n", hex(&kept), hex(&converted)),
        include_str!("golden.hex")
    );
}
