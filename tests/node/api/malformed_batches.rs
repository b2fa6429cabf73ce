//! Malformed and corrupt batches are rejected, and nothing from them is stored.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::validation::{assert_rejected, node_with_stream};
use crate::harness;
use crate::harness::batch::{self, Codec, Record};

/// Returns malformed batches, each with a description of the rule that it violates.
fn broken_batches() -> Vec<(String, Vec<u8>)> {
    let records: Vec<Record> = (0..5).map(|i| Record::new("s.a", vec![i; 100])).collect();
    let good = batch::encode(&records, Codec::None).to_vec();
    let contents: Vec<Vec<u8>> = records.iter().map(Record::content).collect();
    let plain = batch::body(&contents);
    let len = plain.len() as u32;
    let mut all: Vec<(String, Vec<u8>)> = Vec::new();
    let mut add = |what: &str, bytes: Vec<u8>| all.push((what.into(), bytes));

    add("empty", Vec::new());
    add("not a batch at all", b"hello, world, this is no batch at all".to_vec());
    for n in [1, 4, 23, 24, 25, good.len() / 2, good.len() - 1] {
        add(&format!("cut to {n} bytes"), good[..n].to_vec());
    }
    let mut more = good.clone();
    more.push(0);
    add("a byte too many", more);
    for (what, at, value) in [
        ("another magic", 0, 0x4e),
        ("version 0", 2, 0),
        ("version 2", 2, 2),
        ("codec 3", 3, 3),
        ("codec 255", 3, 255),
        ("a flag", 16, 1),
    ] {
        let mut bytes = good.clone();
        bytes[at] = value;
        add(&format!("{what}, CRC unchanged"), bytes.clone());
        add(&format!("{what}, CRC correct"), batch::fix_crc(&bytes));
    }
    for (what, at) in [
        ("header", 5),
        ("CRC", 21),
        ("record length", 24),
        ("record CRC", 29),
        ("content", 60),
    ] {
        let mut bytes = good.clone();
        bytes[at] ^= 0x10;
        add(&format!("a flipped bit in the {what}"), bytes);
    }
    let mut bytes = good.clone();
    bytes[60] ^= 1;
    add(
        "a flipped bit in a record, the batch's CRC correct",
        batch::fix_crc(&bytes),
    );
    for count in [0, 4, 6, 100_001, u32::MAX] {
        add(
            &format!("5 records, declared as {count}"),
            batch::seal(0, count, &plain, len, 0),
        );
    }
    for declared in [0, len - 1, len + 1, u32::MAX] {
        add(
            &format!("a body of {len} bytes, declared as {declared}"),
            batch::seal(0, 5, &plain, declared, 0),
        );
    }
    let lz4 = lz4_flex::block::compress(&plain);
    let zstd = zstd::bulk::compress(&plain, 1).unwrap();
    for (codec, name, body) in [(1, "lz4", &lz4), (2, "zstd", &zstd)] {
        for declared in [0, len - 1, len + 1, 17 << 20, u32::MAX] {
            add(
                &format!("{name}: {len} bytes, declared as {declared}"),
                batch::seal(codec, 5, body, declared, 0),
            );
        }
        add(
            &format!("{name}: not compressed"),
            batch::seal(codec, 5, &plain, len, 0),
        );
        add(
            &format!("{name}: cut"),
            batch::seal(codec, 5, &body[..body.len() / 2], len, 0),
        );
        let mut junk = body.clone();
        junk.extend([1, 2, 3, 4]);
        add(
            &format!("{name}: followed by junk"),
            batch::seal(codec, 5, &junk, len, 0),
        );
    }
    // 16 MiB plus one byte of zeros, compressed to a few kilobytes.
    let bomb = zstd::bulk::compress(&vec![0; (16 << 20) + 1], 1).unwrap();
    add(
        "zstd: more than 16 MiB when decompressed",
        batch::seal(2, 1, &bomb, (16 << 20) + 1, 0),
    );
    add(
        "zstd: larger than declared when decompressed",
        batch::seal(2, 1, &bomb, 100, 0),
    );

    let mut content = |what: &str, c: Vec<u8>| {
        let body = batch::body(&[c]);
        all.push((
            format!("a record with {what}"),
            batch::seal(0, 1, &body, body.len() as u32, 0),
        ));
    };
    let with = |mut r: Record, change: &dyn Fn(&mut Record)| {
        change(&mut r);
        r.content()
    };
    let one = || Record::new("s.a", "x");
    content("no content", Vec::new());
    content("only flags", vec![0]);
    content("a flag that is not known", {
        let mut c = one().content();
        c[0] = 16;
        c
    });
    content("a subject that runs past its end", vec![0, 200, b's']);
    content("no subject", vec![0, 0, b'x']);
    content("a subject that is not UTF-8", vec![0, 3, b's', 0xff, 0xfe, b'x']);
    content("a key that runs past its end", {
        let mut c = vec![1, 1, b's'];
        c.extend([0xff, 0xff]);
        c
    });
    content("an empty key", {
        let mut c = vec![1, 1, b's'];
        c.extend([0, 0]);
        c
    });
    content("a key of 1,025 bytes", with(one(), &|r| r.key = Some(vec![1; 1025])));
    content(
        "an empty message id",
        with(one(), &|r| r.message_id = Some(String::new())),
    );
    content("a message id that is not UTF-8", vec![2, 1, b's', 2, 0xff, 0xfe]);
    content("an event time that is cut", vec![4, 1, b's', 1, 2, 3]);
    content("headers that are flagged but missing", vec![8, 1, b's']);
    content("no headers, flagged", {
        let mut c = vec![8, 1, b's'];
        c.extend([0, 0]);
        c
    });
    content(
        "65 headers",
        with(one(), &|r| r.headers = vec![("h".into(), vec![]); 65]),
    );
    content(
        "a header without a name",
        with(one(), &|r| r.headers = vec![(String::new(), vec![1])]),
    );
    content("a header value that runs past its end", {
        let mut c = vec![8, 1, b's', 1, 0, 1, b'h'];
        c.extend(u32::MAX.to_le_bytes());
        c
    });
    // A record's length field can be wrong too.
    for declared in [0u32, 1, 1_000_000, u32::MAX] {
        let c = one().content();
        let mut body = declared.to_le_bytes().to_vec();
        body.extend(crc32fast::hash(&c).to_le_bytes());
        body.extend(&c);
        let sealed = batch::seal(0, 1, &body, body.len() as u32, 0);
        all.push((format!("a record of {} bytes, declared as {declared}", c.len()), sealed));
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_batches_are_rejected_and_consume_their_sequence() {
    let (_node, api) = node_with_stream().await;
    let mut session = api.session_on("s").await.unwrap();
    let mut sequence = 0;
    let mut good = 0;
    for (what, bytes) in broken_batches() {
        sequence += 1;
        assert_rejected(&what, session.ask(sequence, bytes).await, "BAD_BATCH");
        sequence += 1;
        let ack = session
            .ask(sequence, batch::encode(&[Record::new("s", what.clone())], Codec::None))
            .await
            .unwrap();
        good += 1;
        assert_eq!(
            (ack.first, ack.last),
            (Some(good), Some(good)),
            "nothing else was stored, after: {what}"
        );
    }
    assert!(good > 60);
    assert_eq!(api.read_all("s").await.unwrap().len() as u64, good);
}

/// A randomly corrupted batch is either rejected or, if it is still valid, stored as sent. The server never crashes.
#[tokio::test(flavor = "multi_thread")]
async fn randomly_corrupted_batches_are_rejected() {
    let seed = harness::seed("randomly_corrupted_batches_are_rejected");
    let mut rng = StdRng::seed_from_u64(seed);
    let (_node, api) = node_with_stream().await;
    let mut session = api.session_on("s").await.unwrap();
    for i in 1..=1_000u64 {
        let codec = [Codec::None, Codec::Lz4, Codec::Zstd][rng.random_range(0..3)];
        let records: Vec<Record> = (0..rng.random_range(1..20))
            .map(|j| Record::new("s.x", vec![j; rng.random_range(0..300)]))
            .collect();
        let good = batch::encode(&records, codec).to_vec();
        let mut bad = good.clone();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(0..bad.len());
            match rng.random_range(0..4) {
                0 => bad[at] ^= 1 << rng.random_range(0..8),
                1 => bad[at] = rng.random(),
                2 => bad.truncate(at.max(1)),
                _ => bad.insert(at, rng.random()),
            }
        }
        // Fix the outer CRC for half of the batches, so that their contents are validated.
        if bad.len() > batch::HEADER && rng.random_bool(0.5) {
            bad = batch::fix_crc(&bad);
        }
        match session.ask(i, bad.clone()).await {
            Err(e) => assert_eq!(e.retry, "cannot_work", "SEED={seed}, batch {i}: {e:?}"),
            // The batch was accepted, so the harness's own decoder must accept it too.
            Ok(_) => drop(batch::decode(&bad).unwrap_or_else(|e| panic!("SEED={seed}, batch {i} was accepted: {e}"))),
        }
    }
    api.read_all("s").await.unwrap();
}
