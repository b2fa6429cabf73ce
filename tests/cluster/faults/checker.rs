//! Tests of the history checker. Each history has one defect, which the checker must detect.

use crate::harness::History;
use crate::harness::api::Read;
use crate::harness::batch::Record;
use crate::harness::copies::{Kept, MirrorHistory, Source, check_sourced_once, is_prefix, kept_after_promotion};
use crate::harness::history::{Expect, same};

const STREAM: &str = "s";

/// Returns a history of three acknowledged two-record batches from one producer, and the matching stored messages.
fn three_batches() -> (History, Vec<Read>) {
    let history = History::default();
    let line = history.producer();
    let mut stored = Vec::new();
    for n in 0..3 {
        let (number, records) = send(&history, line, 2);
        let first = stored.len() as u64 + 1;
        assert_eq!(first, 2 * n + 1);
        store(&mut stored, &records);
        history.acked(number, 0, first, first + 1);
    }
    (history, stored)
}

fn send(history: &History, line: u64, n: usize) -> (u64, Vec<Record>) {
    let mut records: Vec<Record> = (0..n).map(|i| Record::new("s.a", format!("payload {i}"))).collect();
    let number = history.sending(STREAM, 0, line, &mut records);
    (number, records)
}

fn store(stored: &mut Vec<Read>, records: &[Record]) {
    for record in records {
        stored.push(Read {
            shard: 0,
            sequence: stored.len() as u64 + 1,
            append_time_us: 1_000 + stored.len() as u64,
            record: record.clone(),
        });
    }
}

/// Assigns sequences and append times by position.
fn renumber(stored: &mut [Read]) {
    for (m, sequence) in stored.iter_mut().zip(1..) {
        m.sequence = sequence;
        m.append_time_us = 1_000 + sequence;
    }
}

#[track_caller]
fn assert_detects(history: &History, stored: &[Read], what: &str) {
    match history.check(STREAM, stored) {
        Ok(tally) => panic!("the checker found no defect: {tally:?}"),
        Err(wrong) => assert!(
            wrong.iter().any(|w| w.contains(what)),
            "{what:?} is not among {wrong:#?}"
        ),
    }
}

#[test]
fn correct_history_passes() {
    let (history, stored) = three_batches();
    let tally = history.check(STREAM, &stored).unwrap();
    assert_eq!((tally.messages, tally.acked_batches), (6, 3));
}

#[test]
fn detects_lost_batch() {
    let (history, mut stored) = three_batches();
    stored.truncate(4);
    assert_detects(&history, &stored, "acknowledged at 5, now nothing");
}

#[test]
fn detects_lost_batch_with_reused_sequences() {
    let (history, mut stored) = three_batches();
    stored.drain(2..4);
    renumber(&mut stored);
    assert_detects(&history, &stored, "acknowledged at 3, now nothing");
}

#[test]
fn detects_partial_batch() {
    let (history, mut stored) = three_batches();
    stored.truncate(5);
    assert_detects(&history, &stored, "acknowledged at 5, now 1 records at 5..=5");
}

#[test]
fn detects_duplicated_batch() {
    let (history, mut stored) = three_batches();
    let again = stored[..2].to_vec();
    stored.extend(again);
    renumber(&mut stored);
    assert_detects(&history, &stored, "acknowledged at 1, now 4 records");
}

#[test]
fn detects_duplicated_batch_with_unknown_outcome() {
    let (history, mut stored) = three_batches();
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    store(&mut stored, &records);
    store(&mut stored, &records);
    assert_detects(&history, &stored, "unknown outcome, found in part or twice");
}

#[test]
fn detects_reordered_batches() {
    let (history, mut stored) = three_batches();
    let line = history.producer();
    let (one, first) = send(&history, line, 1);
    let (two, second) = send(&history, line, 1);
    history.gave_up(one);
    history.gave_up(two);
    store(&mut stored, &second);
    store(&mut stored, &first);
    assert_detects(&history, &stored, "sent earlier, is at 8");
}

#[test]
fn detects_sequence_gap() {
    let (history, mut stored) = three_batches();
    stored.remove(2);
    assert_detects(&history, &stored, "sequence 4: expected 3");
}

#[test]
fn detects_changed_payload() {
    let (history, mut stored) = three_batches();
    stored[3].record.payload.push(0);
    assert_detects(&history, &stored, "was changed");
}

#[test]
fn detects_unknown_message() {
    let (history, mut stored) = three_batches();
    store(
        &mut stored,
        &[Record::new("s.a", "from nowhere, and long enough to have a mark")],
    );
    assert_detects(&history, &stored, "not one of ours");
}

#[test]
fn detects_stored_batch_that_was_rejected() {
    let (history, mut stored) = three_batches();
    let (number, records) = send(&history, 0, 1);
    history.refused(number);
    store(&mut stored, &records);
    assert_detects(&history, &stored, "Rejected before, now 1 records at 7..=7");
}

#[test]
fn detects_conflicting_acks() {
    let (history, stored) = three_batches();
    history.acked(1, 0, 3, 4);
    assert_detects(&history, &stored, "was at 1, and is now acknowledged at 3");
}

/// The first check resolves an unknown outcome, and later checks must agree with it.
#[test]
fn detects_changed_resolution_of_unknown_outcome() {
    let (history, mut stored) = three_batches();
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    let tally = history.check(STREAM, &stored).unwrap();
    assert_eq!(tally.unknown_absent, 1);
    store(&mut stored, &records);
    assert_detects(&history, &stored, "Absent before, now 1 records");
}

#[test]
fn detects_loss_of_a_message_that_was_read() {
    let (history, mut stored) = three_batches();
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    store(&mut stored, &records);
    history.saw(STREAM, &stored);
    stored.pop();
    assert_detects(&history, &stored, "a reader saw it, and it is gone");
}

#[test]
fn detects_read_that_differs_from_storage() {
    let (history, stored) = three_batches();
    let mut other = stored[1].clone();
    other.record.payload.push(1);
    history.saw(STREAM, &[other]);
    assert_detects(&history, &stored, "a reader saw something else there");
}

#[test]
fn detects_diverged_replica() {
    let (_, stored) = three_batches();
    same(STREAM, ("node 0", &stored), ("node 1", &stored)).unwrap();
    let mut other = stored.clone();
    other[2].record.payload[0] ^= 1;
    let wrong = same(STREAM, ("node 0", &stored), ("node 1", &other)).unwrap_err();
    assert!(wrong.contains("sequence 3"), "{wrong}");
    let mut other = stored.clone();
    other[4].append_time_us += 1;
    let wrong = same(STREAM, ("node 0", &stored), ("node 1", &other)).unwrap_err();
    assert!(wrong.contains("sequence 5"), "{wrong}");
    let wrong = same(STREAM, ("node 0", &stored), ("node 1", &stored[..5])).unwrap_err();
    assert!(wrong.contains("6 messages at node 0, 5 at node 1"), "{wrong}");
}

#[test]
fn detects_stale_read() {
    let (history, mut stored) = three_batches();
    let before = history.tail(STREAM, 0);
    assert_eq!(before, 7);
    history.read_to("node 1", STREAM, 0, before, 7);
    history.check(STREAM, &stored).unwrap();
    // The read misses a message that was acknowledged before it started.
    history.read_to("node 1", STREAM, 0, before, 6);
    assert_detects(&history, &stored, "came to tail 6, after 7 was known: stale");
    // The read misses an unacknowledged message that an earlier read has returned.
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    store(&mut stored, &records);
    history.read_to("node 1", STREAM, 0, 7, 8);
    history.read_to("node 2", STREAM, 0, history.tail(STREAM, 0), 7);
    assert_detects(
        &history,
        &stored,
        "a read at node 2 came to tail 7, after 8 was known: stale",
    );
}

#[test]
fn detects_read_with_a_gap() {
    let (history, stored) = three_batches();
    history.read_whole("node 1", STREAM, 0, (2, 7), &stored[1..]);
    history.read_whole("node 1", STREAM, 0, (7, 7), &[]);
    history.check(STREAM, &stored).unwrap();
    let mut given = stored.clone();
    given.remove(3);
    history.read_whole("node 1", STREAM, 0, (1, 7), &given);
    assert_detects(
        &history,
        &stored,
        "a read at node 1 from 1 to tail 7 has given [1, 2, 3, 5, 6]",
    );
}

#[test]
fn detects_violated_publish_condition() {
    for (expect, holds) in [
        (Expect::Last(6), true),
        (Expect::Last(5), false),
        (
            Expect::OfSubject {
                subject: "s.a".into(),
                last: 6,
            },
            true,
        ),
        (
            Expect::OfSubject {
                subject: "s.a".into(),
                last: 4,
            },
            false,
        ),
        (
            Expect::OfSubject {
                subject: "s.b".into(),
                last: 0,
            },
            true,
        ),
    ] {
        let (history, mut stored) = three_batches();
        let (number, records) = send(&history, 0, 1);
        history.expects(number, expect);
        store(&mut stored, &records);
        history.acked(number, 0, 7, 7);
        if holds {
            assert_eq!(history.check(STREAM, &stored).unwrap().expectations, 1);
        } else {
            assert_detects(&history, &stored, "though it expected");
        }
    }
}

#[test]
fn detects_wrongly_failed_publish_condition() {
    let (history, stored) = three_batches();
    let (number, _) = send(&history, 0, 1);
    history.expects(number, Expect::Last(6));
    history.expectation_failed(number, 6, 7);
    assert_detects(&history, &stored, "what it expected was found, and refused");
    let of_subject = Expect::OfSubject {
        subject: "s.a".into(),
        last: 6,
    };
    for expect in [Expect::Last(6), of_subject] {
        let (history, stored) = three_batches();
        let (number, _) = send(&history, 0, 1);
        history.expects(number, expect);
        history.expectation_failed(number, 4, 7);
        assert_detects(
            &history,
            &stored,
            "refused because of sequence 4, when 6 was acknowledged",
        );
    }
}

// ---- Mirrors, sources and promotions

#[track_caller]
fn assert_reports<T: std::fmt::Debug>(checked: Result<T, Vec<String>>, what: &str) {
    let wrong = checked.expect_err("the checker found no defect");
    assert!(
        wrong.iter().any(|w| w.contains(what)),
        "{what:?} is not among {wrong:#?}"
    );
}

#[test]
fn every_prefix_of_an_origin_passes_as_its_mirror() {
    let (_, mut origin) = three_batches();
    for n in 0..=origin.len() {
        assert_eq!(is_prefix(&origin[..n], &origin), Ok(()));
    }
    // Shards are checked independently.
    origin[3..].iter_mut().for_each(|m| m.shard = 1);
    assert_eq!(is_prefix(&[origin[3].clone(), origin[0].clone()], &origin), Ok(()));
}

#[test]
fn detects_any_difference_in_a_mirror() {
    let (_, origin) = three_batches();
    let changes: [fn(&mut Read); 8] = [
        |m| m.sequence += 1,
        |m| m.append_time_us += 1,
        |m| m.record.payload[20] ^= 1,
        |m| m.record.subject.push('x'),
        |m| m.record.headers.push(("h".into(), Vec::new())),
        |m| m.record.key = Some(Vec::new()),
        |m| m.record.message_id = Some("id".into()),
        |m| m.record.event_time_us = Some(0),
    ];
    for change in changes {
        let mut mirror = origin[..3].to_vec();
        change(&mut mirror[2]);
        assert_reports(is_prefix(&mirror, &origin), "where the origin has sequence 3");
    }
}

#[test]
fn detects_mirror_with_gap_or_extra_messages() {
    let (_, origin) = three_batches();
    assert_reports(is_prefix(&origin[1..], &origin), "where the origin has sequence 1");
    let gap = [&origin[..2], &origin[3..]].concat();
    assert_reports(is_prefix(&gap, &origin), "where the origin has sequence 3");
    assert_reports(is_prefix(&origin, &origin[..5]), "sequence 6, which the origin lacks");
    assert_reports(is_prefix(&origin, &[]), "sequence 1, which the origin lacks");
}

#[test]
fn detects_temporarily_wrong_mirror() {
    let (_, origin) = three_batches();
    let check = |reads: &[&[Read]]| {
        let mut history = MirrorHistory::default();
        reads.iter().for_each(|read| history.saw(read.to_vec()));
        history.check(&origin)
    };
    assert_eq!(check(&[&[], &origin[..2], &origin[..2], &origin]), Ok(4));
    let mut changed = origin[..2].to_vec();
    changed[1].append_time_us += 1;
    assert_reports(check(&[&changed, &origin]), "read 2 lacks or changes");
    assert_reports(check(&[&origin[..4], &origin[..2], &origin]), "read 2 lacks or changes");
    assert_reports(check(&[&changed]), "where the origin has sequence 2");

    let mut ahead = MirrorHistory::default();
    ahead.saw(origin[..4].to_vec());
    ahead.saw_origin(&origin[..3]);
    assert_reports(ahead.check(&origin), "which the origin lacks");
}

/// Returns two sources with identical messages, whose subject `s.a` is copied as `all.a`, and the matching stored
/// messages.
fn two_sources() -> ([Source; 2], Vec<Read>) {
    let mut messages = Vec::new();
    let records = [("s.a", "1"), ("s.b", "2"), ("s.a", "3")].map(|(subject, id)| Record::new(subject, "x").id(id));
    store(&mut messages, &records);
    let sources = ["one", "two"].map(|id| Source {
        stream_id: id.into(),
        messages: messages.clone(),
        subject: |subject| (subject == "s.a").then(|| "all.a".to_owned()),
    });
    let records = [("one", "1"), ("two", "1"), ("two", "3"), ("one", "3")].map(|(via, id)| Record {
        headers: vec![
            ("mainstem-via".into(), via.into()),
            ("mainstem-message-id".into(), id.into()),
        ],
        ..Record::new("all.a", "x")
    });
    let mut stored = Vec::new();
    store(&mut stored, &records);
    (sources, stored)
}

#[test]
fn detects_missing_or_duplicated_source_message() {
    let (sources, stored) = two_sources();
    assert_eq!(check_sourced_once(&sources, &stored), Ok(4));
    let missing = "source one shard 0 sequence 3 was not gathered";
    assert_reports(check_sourced_once(&sources, &stored[..3]), missing);
    let twice = [&stored[..], &stored[..1]].concat();
    assert_reports(check_sourced_once(&sources, &twice), "gathered once too often");
    // The total count is correct, but one message is duplicated and one is missing.
    let instead = [&stored[..3], &stored[2..3]].concat();
    assert_reports(check_sourced_once(&sources, &instead), missing);
    assert_reports(check_sourced_once(&sources, &instead), "gathered once too often");
}

#[test]
fn detects_message_from_no_source() {
    let changes: [fn(&mut Record); 4] = [
        |record| record.payload.push(0),
        |record| record.subject = "s.a".into(),
        |record| record.headers[0].1 = "three".into(),
        // The filter excludes this message.
        |record| record.headers[1].1 = "2".into(),
    ];
    for change in changes {
        let (sources, mut stored) = two_sources();
        change(&mut stored[0].record);
        assert_reports(check_sourced_once(&sources, &stored), "sequence 1 is from no source");
    }
}

/// Simulates a mirror that was promoted with four of six messages and then accepted three more. Returns the history,
/// the stream's messages and the quarantined messages.
fn promoted() -> (History, Vec<Read>, Vec<Read>) {
    let (history, aside) = three_batches();
    let mut stored = aside[..4].to_vec();
    let (number, records) = send(&history, 0, 3);
    store(&mut stored, &records);
    history.acked(number, 0, 5, 7);
    (history, stored, aside)
}

#[test]
fn lossless_promotion_passes() {
    let (history, stored, aside) = promoted();
    let kept = Kept {
        in_stream: 7,
        only_aside: 2,
    };
    assert_eq!(kept_after_promotion(&history, STREAM, &stored, &aside), Ok(kept));
    assert_eq!(kept_after_promotion(&history, STREAM, &stored, &aside[4..]), Ok(kept));
}

#[test]
fn detects_messages_lost_in_a_promotion() {
    let (history, stored, aside) = promoted();
    let check = |stored: &[Read], aside: &[Read]| kept_after_promotion(&history, STREAM, stored, aside);
    assert_reports(check(&stored, &[]), "batch 3, acknowledged at 5, is neither");
    assert_reports(check(&stored, &aside[..5]), "batch 3, acknowledged at 5, is neither");
    assert_reports(check(&aside, &aside), "batch 4, acknowledged at 5, is neither");
    let mut changed = aside.clone();
    changed[5].record.payload[20] ^= 1;
    assert_reports(check(&stored, &changed), "batch 3, acknowledged at 5, is neither");
    // Two histories were merged.
    let mut merged = [&stored[..], &aside[4..]].concat();
    renumber(&mut merged);
    assert_reports(check(&merged, &[]), "batch 3, acknowledged at 5, is neither");
    // Quarantined messages do not excuse a gap in the stream.
    assert_reports(check(&stored[2..], &aside), "sequence 3: expected 1");
}

#[test]
fn detects_messages_added_in_a_promotion() {
    let (history, stored, aside) = promoted();
    let (number, refused) = send(&history, 0, 1);
    history.refused(number);
    for (record, what) in [
        (stored[0].record.clone(), "is there twice"),
        (refused[0].clone(), "was refused"),
        (Record::new("s.a", "foreign"), "was never sent"),
    ] {
        let mut stored = stored.clone();
        store(&mut stored, &[record]);
        assert_reports(kept_after_promotion(&history, STREAM, &stored, &aside), what);
    }
}
