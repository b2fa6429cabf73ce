//! Reading single records from a payload file gives the same result as scanning whole batches.

use std::collections::BTreeMap;

use mainstem::model::FilterSet;
use mainstem::model::batch::{BatchBuilder, BatchView, Codec, RecordFields};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// The subject and payload of each message, by sequence.
type Messages = BTreeMap<u64, (String, Bytes)>;

/// Stores one batch with its postings. A record is a subject, a payload size, and whether it was rejected.
fn store(replica: &Replica, index: u64, records: &[(String, usize, bool)], codec: Codec, all: &mut Messages) {
    let base = all.len() as u64 + 1;
    let (mut builder, mut stored) = (BatchBuilder::new(), batch(1, base));
    let mut postings: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for (position, (subject, size, is_rejected)) in (0..).zip(records) {
        let payload = Bytes::from(format!("{index:04}{position:04}").repeat(size / 8));
        builder
            .push(&RecordFields {
                subject,
                payload: &payload,
                ..RecordFields::default()
            })
            .unwrap();
        if *is_rejected {
            stored.rejected.push(position);
        } else {
            postings
                .entry(subject)
                .or_default()
                .push(position - stored.rejected.len() as u32);
            all.insert(all.len() as u64 + 1, (subject.clone(), payload));
        }
    }
    (stored.record_count, stored.batch) = (builder.len(), builder.build(codec).unwrap());
    replica.append(1, index, stored.batch.clone()).unwrap();
    let mut writes = replica.prepare(1, index, &stored);
    for (subject, offsets) in postings {
        writes.put_posting(s(1), subject, stored.base, &offsets);
    }
    replica.0.state().write(writes).unwrap();
}

/// Returns the matching messages and the number of bytes scanned.
fn select(replica: &Replica, filters: &FilterSet) -> Result<(Messages, usize), StorageError> {
    let (mut found, mut scanned) = (Messages::new(), 0);
    for selected in replica
        .0
        .state()
        .select_batches(s(1), q(0)..q(u64::MAX), filters, usize::MAX)?
    {
        scanned += selected.scanned_bytes;
        if selected.batch.batch.is_empty() {
            continue;
        }
        let view = BatchView::parse(selected.batch.batch.clone()).unwrap();
        for record in view.records().map(Result::unwrap) {
            let sequence = match &selected.offsets {
                Some(offsets) => Some(selected.batch.base.plus(offsets[record.position as usize].into())),
                None if filters.matches(record.subject) => selected.batch.sequence_of(record.position),
                None => None,
            };
            let message = (record.subject.to_owned(), Bytes::copy_from_slice(record.payload));
            found.extend(sequence.map(|sequence| (sequence.get(), message)));
        }
    }
    Ok((found, scanned))
}

fn get(replica: &Replica, sequence: u64) -> Result<Option<(String, Bytes)>, StorageError> {
    Ok(replica.0.state().lookups(s(1)).record(q(sequence))?.map(|stored| {
        let view = BatchView::parse(stored.batch).unwrap();
        let record = view.records_from(stored.position).next().unwrap().unwrap();
        (record.subject.to_owned(), Bytes::copy_from_slice(record.payload))
    }))
}

#[test]
fn indexed_reads_agree_with_scans() {
    for seed in 0..12 {
        let (dir, mut rng) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed));
        let (replica, mut all) = (Replica::open(dir.path()), Messages::new());
        let subjects = [3, 60, 900][seed as usize % 3];
        let mut floor = 0;
        for index in 1..=8 {
            let count = [1, 5, 300, 900][rng.random_range(0..4)];
            let record = |position| {
                let size = if rng.random_bool(0.01) {
                    70_000
                } else {
                    rng.random_range(0..300)
                };
                let is_rejected = position != count / 2 && rng.random_bool(0.2);
                (format!("s.{}", rng.random_range(0..subjects)), size, is_rejected)
            };
            let records: Vec<_> = (0..count).map(record).collect();
            let codec = if rng.random_bool(0.2) { Codec::Lz4 } else { Codec::None };
            store(&replica, index, &records, codec, &mut all);
            if index == seed % 4 {
                floor = all.len() as u64 + 1;
            }
        }
        let tail = all.len() as u64 + 1;
        replica.trim(1, floor).unwrap();
        let all = all.split_off(&floor);
        for count in [1, 1, 1, 2, 5] {
            let mut names: Vec<_> = (0..count)
                .map(|_| format!("s.{}", rng.random_range(0..=subjects)))
                .collect();
            let mut expected = all.clone();
            expected.retain(|_, (subject, _)| names.contains(subject));
            // A wildcard forces a scan.
            for unmatched in ["t.x", "t.*"] {
                names.push(unmatched.into());
                let filters = FilterSet::parse(names.iter().map(String::as_str)).unwrap();
                assert!(
                    select(&replica, &filters).unwrap().0 == expected,
                    "seed {seed}: {names:?}"
                );
            }
        }
        for sequence in (0..100)
            .map(|_| rng.random_range(0..tail))
            .chain([floor, tail - 1, tail])
        {
            assert!(
                get(&replica, sequence).unwrap().as_ref() == all.get(&sequence),
                "seed {seed}: {sequence}"
            );
        }
    }
}

#[test]
fn only_the_matching_block_is_read_and_any_flip_in_it_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (replica, mut all) = (Replica::open(dir.path()), Messages::new());
    let records: Vec<_> = (1..=200).map(|n| (format!("s.{n}"), 128, false)).collect();
    store(&replica, 1, &records, Codec::None, &mut all);
    let (filters, file) = (FilterSet::parse(["s.100"]).unwrap(), files(dir.path()).remove(0));
    let (expected, scanned) = select(&replica, &filters).unwrap();
    assert!(expected.len() == 1 && scanned < 4_300, "{scanned}");
    const STEP: usize = 37;
    let mut reported = 0usize;
    for at in (0..file.metadata().unwrap().len() as usize).step_by(STEP) {
        damage::flip(&file, at);
        match (select(&replica, &filters), get(&replica, 100)) {
            (Ok((found, _)), Ok(one)) => assert!(found == expected && one.as_ref() == all.get(&100)),
            (Err(StorageError::Corrupt { .. }), Err(StorageError::Corrupt { .. })) => reported += 1,
            other => panic!("{at}: {other:?}"),
        }
        damage::flip(&file, at);
    }
    assert!(reported.abs_diff(scanned / STEP) <= 1, "{reported}");
}
