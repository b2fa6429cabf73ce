#![allow(clippy::unwrap_used)]
use std::io::Write;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::compression::XERIAL_HEADER;
use super::*;

/// Compresses a batch. Codec 5 stands for Snappy with framing.
pub fn compressed(plain: &[u8], codec: u8) -> Vec<u8> {
    let (mut out, body) = (Vec::new(), &plain[HEADER_BYTES..]);
    let snappy = |block| snap::raw::Encoder::new().compress_vec(block).unwrap();
    match codec {
        0 => out.extend(body),
        1 => flate2::write::GzEncoder::new(&mut out, Default::default())
            .write_all(body)
            .unwrap(),
        2 => out.extend(snappy(body)),
        3 => lz4_flex::frame::FrameEncoder::new(&mut out)
            .auto_finish()
            .write_all(body)
            .unwrap(),
        4 => out.extend(zstd::encode_all(body, 1).unwrap()),
        _ => {
            out.extend(XERIAL_HEADER);
            for block in body.chunks(100).map(snappy) {
                out.extend([&(block.len() as u32).to_be_bytes(), &block[..]].concat());
            }
        }
    }
    with_body(plain, if codec == 5 { 2 } else { codec }, &out)
}

/// Replaces the records of a batch.
fn with_body(plain: &[u8], codec: u8, body: &[u8]) -> Vec<u8> {
    let mut out = [&plain[..HEADER_BYTES], body].concat();
    let length = (out.len() - LENGTH_FROM) as u32;
    out[8..LENGTH_FROM].copy_from_slice(&length.to_be_bytes());
    out[CHECKSUM_FROM + 1] = codec;
    seal(&mut out);
    out
}

pub fn encode(records: &[Record<'_>]) -> Vec<u8> {
    let mut encoder = Encoder::default();
    for (offset, record) in (0..).zip(records) {
        encoder.push(offset, record);
    }
    encoder.finish(records.len() as i64 - 1)
}

fn decode(encoded: &[u8], mut each: impl FnMut(&Record<'_>)) -> Result<u32> {
    let batch = Batch::parse(encoded)?;
    let visited = batch.visit(&batch.body(10_000)?, |record| {
        each(record);
        Ok(())
    });
    visited.map(|()| batch.count)
}

fn field() -> impl Strategy<Value = Option<Vec<u8>>> {
    option::of(vec(any::<u8>(), 0..100))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn records_survive_every_codec_and_damage_never_panics(
        fields in vec((0..i64::MAX, field(), field(), vec(("[aé]{0,2}", field()), 0..4)), 1..6),
        codec in 0..6u8,
        damage in vec((any::<usize>(), 1..=255u8), 20),
    ) {
        let records = Vec::from_iter(fields.iter().map(|(time, key, value, headers)| Record {
            timestamp_ms: *time,
            timestamp_type: TimestampType::Create,
            key: key.as_deref(),
            value: value.as_deref(),
            headers: headers.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect(),
        }));
        let (encoded, mut expected) = (compressed(&encode(&records), codec), records.iter());
        prop_assert_eq!(decode(&encoded, |record| assert_eq!(Some(record), expected.next())), Ok(records.len() as u32));
        for (at, bits) in damage {
            let (mut damaged, at, mut seen) = (encoded.clone(), at % encoded.len(), 0);
            damaged[at] ^= bits;
            prop_assert!(at < CHECKSUM_FROM || decode(&damaged, |_| ()).is_err());
            prop_assert!(decode(&encoded[..at], |_| ()).is_err());
            seal(&mut damaged);
            let count = decode(&damaged, |_| seen += 1);
            prop_assert!(count.is_err() || count == Ok(seen));
        }
    }
}

#[test]
fn decompression_stops_at_the_limit() {
    let plain = encode(&[Record {
        value: Some(&[0; 50_000]),
        ..Record::default()
    }]);
    for codec in 1..6 {
        assert_eq!(
            decode(&compressed(&plain, codec), |_| ()),
            Err(RecordError::TooLarge(10_000))
        );
    }
}

#[test]
fn gap_beyond_the_range_of_deltas_starts_another_batch() {
    let mut encoder = Encoder::default();
    let first = encoder.push(0, &Record::default());
    let encoded = encoder.finish(1 << 40);
    assert_eq!(decode(&encoded[..first], |_| ()), Ok(1));
    assert_eq!(encoded[first..][..8], (1i64 << 40).to_be_bytes());
}

#[test]
fn batches_that_some_client_rejects_are_unusual() {
    use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};

    let plain = encode(&[Record {
        timestamp_ms: 5,
        value: Some(b"value"),
        ..Record::default()
    }]);
    let is_usual = |codec, body: &[u8]| {
        let encoded = with_body(&plain, codec, body);
        let batch = Batch::parse(&encoded).unwrap();
        let body = batch.body(100).ok()?;
        assert_eq!(
            decode(&encoded, |record| assert_eq!(record.value.unwrap(), b"value")),
            Ok(1)
        );
        Some(batch.check_usual(&body, |_| true).is_some())
    };
    let record = &plain[HEADER_BYTES..];
    let frame = |codec, body: &[u8]| compressed(&with_body(&plain, 0, body), codec).split_off(HEADER_BYTES);
    let lz4 = |info: FrameInfo| {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(record).unwrap();
        encoder.finish().unwrap()
    };
    for codec in 0..5 {
        assert_eq!(is_usual(codec, &frame(codec, record)), Some(true), "codec {codec}");
    }
    assert_eq!(is_usual(2, &frame(5, record)), Some(true));
    let checked = FrameInfo::new().block_checksums(true).content_checksum(true);
    assert_eq!(
        is_usual(3, &lz4(checked.content_size(Some(record.len() as u64)))),
        Some(true)
    );

    let (length, after_deltas) = (record[0], &record[4..]);
    let halves = |codec| [frame(codec, &record[..3]), frame(codec, &record[3..])].concat();
    let mut other_xerial_version = frame(5, record);
    other_xerial_version[11] = 0;
    let one_frame = frame(3, record);
    let without_end_mark = &one_frame[..one_frame.len() - 4];
    assert_eq!(is_usual(3, without_end_mark), None);
    for (name, codec, body) in [
        ("attributes", 0, [&[length, 0x80, 0, 0], after_deltas].concat()),
        ("offset delta", 0, [&[length, 0, 0, 2], after_deltas].concat()),
        ("negative timestamp", 0, [&[length, 0, 11, 0], after_deltas].concat()),
        (
            "padded number",
            0,
            [&[length + 2, 0, 0x80, 0, 0], after_deltas].concat(),
        ),
        ("padded length", 0, [&[length | 0x80, 0], &record[1..]].concat()),
        ("gzip members", 1, halves(1)),
        ("Snappy version", 2, other_xerial_version),
        (
            "linked LZ4 blocks",
            3,
            lz4(FrameInfo::new().block_mode(BlockMode::Linked)),
        ),
        ("LZ4 frames", 3, one_frame.repeat(2)),
        ("zstd frames", 4, halves(4)),
    ] {
        assert_eq!(is_usual(codec, &body), Some(false), "{name}");
    }
}
