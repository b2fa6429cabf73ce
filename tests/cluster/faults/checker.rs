//! Tests of the history checker. Each history has one defect, which the checker must detect.

use crate::harness::History;
use crate::harness::api::Read;
use crate::harness::batch::Record;
use crate::harness::copies::{Kept, MirrorHistory, Source, gathered_once, is_prefix, kept_after_promotion};
use crate::harness::history::{Expect, same};

const STREAM: &str = "s";

/// Returns a history of three acknowledged two-record batches from one producer, and the matching stored messages.
fn three() -> (History, Vec<Read>) {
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
fn finds(history: &History, stored: &[Read], what: &str) {
    match history.check(STREAM, stored) {
        Ok(tally) => panic!("the checker found no defect: {tally:?}"),
        Err(wrong) => assert!(
            wrong.iter().any(|w| w.contains(what)),
            "{what:?} is not among {wrong:#?}"
        ),
    }
}

#[test]
fn a_right_history_passes() {
    let (history, stored) = three();
    let tally = history.check(STREAM, &stored).unwrap();
    assert_eq!((tally.messages, tally.acked_batches), (6, 3));
}

#[test]
fn a_lost_batch_is_found() {
    let (history, mut stored) = three();
    stored.truncate(4);
    finds(&history, &stored, "acknowledged at 5, now nothing");
}

#[test]
fn a_lost_batch_whose_place_was_taken_is_found() {
    let (history, mut stored) = three();
    stored.drain(2..4);
    renumber(&mut stored);
    finds(&history, &stored, "acknowledged at 3, now nothing");
}

#[test]
fn half_a_batch_is_found() {
    let (history, mut stored) = three();
    stored.truncate(5);
    finds(&history, &stored, "acknowledged at 5, now 1 records at 5..=5");
}

#[test]
fn a_doubled_batch_is_found() {
    let (history, mut stored) = three();
    let again = stored[..2].to_vec();
    stored.extend(again);
    renumber(&mut stored);
    finds(&history, &stored, "acknowledged at 1, now 4 records");
}

#[test]
fn a_doubled_batch_of_unknown_outcome_is_found() {
    let (history, mut stored) = three();
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    store(&mut stored, &records);
    store(&mut stored, &records);
    finds(&history, &stored, "unknown outcome, found in part or twice");
}

#[test]
fn reordered_batches_are_found() {
    let (history, mut stored) = three();
    let line = history.producer();
    let (one, first) = send(&history, line, 1);
    let (two, second) = send(&history, line, 1);
    history.gave_up(one);
    history.gave_up(two);
    store(&mut stored, &second);
    store(&mut stored, &first);
    finds(&history, &stored, "sent earlier, is at 8");
}

#[test]
fn a_gap_is_found() {
    let (history, mut stored) = three();
    stored.remove(2);
    finds(&history, &stored, "sequence 4: expected 3");
}

#[test]
fn changed_content_is_found() {
    let (history, mut stored) = three();
    stored[3].record.payload.push(0);
    finds(&history, &stored, "was changed");
}

#[test]
fn a_message_from_nowhere_is_found() {
    let (history, mut stored) = three();
    store(
        &mut stored,
        &[Record::new("s.a", "from nowhere, and long enough to have a mark")],
    );
    finds(&history, &stored, "not one of ours");
}

#[test]
fn a_refused_batch_that_is_there_is_found() {
    let (history, mut stored) = three();
    let (number, records) = send(&history, 0, 1);
    history.refused(number);
    store(&mut stored, &records);
    finds(&history, &stored, "Refused before, now 1 records at 7..=7");
}

#[test]
fn two_answers_for_one_batch_are_found() {
    let (history, stored) = three();
    history.acked(1, 0, 3, 4);
    finds(&history, &stored, "was at 1, and is now acknowledged at 3");
}

/// The first check resolves an unknown outcome, and later checks must agree with it.
#[test]
fn an_unknown_outcome_that_changes_is_found() {
    let (history, mut stored) = three();
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    let tally = history.check(STREAM, &stored).unwrap();
    assert_eq!(tally.unknown_absent, 1);
    store(&mut stored, &records);
    finds(&history, &stored, "Absent before, now 1 records");
}

#[test]
fn what_a_reader_saw_and_is_gone_is_found() {
    let (history, mut stored) = three();
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    store(&mut stored, &records);
    history.saw(STREAM, &stored);
    stored.pop();
    finds(&history, &stored, "a reader saw it, and it is gone");
}

#[test]
fn what_a_reader_saw_otherwise_is_found() {
    let (history, stored) = three();
    let mut other = stored[1].clone();
    other.record.payload.push(1);
    history.saw(STREAM, &[other]);
    finds(&history, &stored, "a reader saw something else there");
}

#[test]
fn a_replica_that_differs_is_found() {
    let (_, stored) = three();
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
fn a_stale_read_is_found() {
    let (history, mut stored) = three();
    let before = history.tail(STREAM, 0);
    assert_eq!(before, 7);
    history.read_to("node 1", STREAM, 0, before, 7);
    history.check(STREAM, &stored).unwrap();
    // The read misses a message that was acknowledged before it started.
    history.read_to("node 1", STREAM, 0, before, 6);
    finds(&history, &stored, "came to tail 6, after 7 was known: stale");
    // The read misses an unacknowledged message that an earlier read has returned.
    let (number, records) = send(&history, 0, 1);
    history.gave_up(number);
    store(&mut stored, &records);
    history.read_to("node 1", STREAM, 0, 7, 8);
    history.read_to("node 2", STREAM, 0, history.tail(STREAM, 0), 7);
    finds(
        &history,
        &stored,
        "a read at node 2 came to tail 7, after 8 was known: stale",
    );
}

#[test]
fn a_read_with_a_hole_is_found() {
    let (history, stored) = three();
    history.read_whole("node 1", STREAM, 0, (2, 7), &stored[1..]);
    history.read_whole("node 1", STREAM, 0, (7, 7), &[]);
    history.check(STREAM, &stored).unwrap();
    let mut given = stored.clone();
    given.remove(3);
    history.read_whole("node 1", STREAM, 0, (1, 7), &given);
    finds(
        &history,
        &stored,
        "a read at node 1 from 1 to tail 7 has given [1, 2, 3, 5, 6]",
    );
}

#[test]
fn an_expectation_that_did_not_hold_is_found() {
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
        let (history, mut stored) = three();
        let (number, records) = send(&history, 0, 1);
        history.expects(number, expect);
        store(&mut stored, &records);
        history.acked(number, 0, 7, 7);
        if holds {
            assert_eq!(history.check(STREAM, &stored).unwrap().expectations, 1);
        } else {
            finds(&history, &stored, "though it expected");
        }
    }
}

#[test]
fn an_expectation_that_was_refused_wrongly_is_found() {
    let (history, stored) = three();
    let (number, _) = send(&history, 0, 1);
    history.expects(number, Expect::Last(6));
    history.expectation_failed(number, 6, 7);
    finds(&history, &stored, "what it expected was found, and refused");
    let of_subject = Expect::OfSubject {
        subject: "s.a".into(),
        last: 6,
    };
    for expect in [Expect::Last(6), of_subject] {
        let (history, stored) = three();
        let (number, _) = send(&history, 0, 1);
        history.expects(number, expect);
        history.expectation_failed(number, 4, 7);
        finds(
            &history,
            &stored,
            "refused because of sequence 4, when 6 was acknowledged",
        );
    }
}

// ---- Mirrors, sources and promotions

#[track_caller]
fn tells<T: std::fmt::Debug>(checked: Result<T, Vec<String>>, what: &str) {
    let wrong = checked.expect_err("the checker found no defect");
    assert!(
        wrong.iter().any(|w| w.contains(what)),
        "{what:?} is not among {wrong:#?}"
    );
}

#[test]
fn every_prefix_of_an_origin_passes_as_its_mirror() {
    let (_, mut origin) = three();
    for n in 0..=origin.len() {
        assert_eq!(is_prefix(&origin[..n], &origin), Ok(()));
    }
    // Shards are checked independently.
    origin[3..].iter_mut().for_each(|m| m.shard = 1);
    assert_eq!(is_prefix(&[origin[3].clone(), origin[0].clone()], &origin), Ok(()));
}

#[test]
fn a_mirror_that_differs_in_anything_is_found() {
    let (_, origin) = three();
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
        tells(is_prefix(&mirror, &origin), "where the origin has sequence 3");
    }
}

#[test]
fn a_mirror_with_a_gap_or_with_more_than_its_origin_is_found() {
    let (_, origin) = three();
    tells(is_prefix(&origin[1..], &origin), "where the origin has sequence 1");
    let gap = [&origin[..2], &origin[3..]].concat();
    tells(is_prefix(&gap, &origin), "where the origin has sequence 3");
    tells(is_prefix(&origin, &origin[..5]), "sequence 6, which the origin lacks");
    tells(is_prefix(&origin, &[]), "sequence 1, which the origin lacks");
}

#[test]
fn a_mirror_that_was_wrong_only_for_a_while_is_found() {
    let (_, origin) = three();
    let check = |reads: &[&[Read]]| {
        let mut history = MirrorHistory::default();
        reads.iter().for_each(|read| history.saw(read.to_vec()));
        history.check(&origin)
    };
    assert_eq!(check(&[&[], &origin[..2], &origin[..2], &origin]), Ok(4));
    let mut changed = origin[..2].to_vec();
    changed[1].append_time_us += 1;
    tells(check(&[&changed, &origin]), "read 2 lacks or changes");
    tells(check(&[&origin[..4], &origin[..2], &origin]), "read 2 lacks or changes");
    tells(check(&[&changed]), "where the origin has sequence 2");

    let mut ahead = MirrorHistory::default();
    ahead.saw(origin[..4].to_vec());
    ahead.saw_origin(&origin[..3]);
    tells(ahead.check(&origin), "which the origin lacks");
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
fn a_source_message_that_is_not_gathered_exactly_once_is_found() {
    let (sources, stored) = two_sources();
    assert_eq!(gathered_once(&sources, &stored), Ok(4));
    let missing = "source one shard 0 sequence 3 was not gathered";
    tells(gathered_once(&sources, &stored[..3]), missing);
    let twice = [&stored[..], &stored[..1]].concat();
    tells(gathered_once(&sources, &twice), "gathered once too often");
    // The total count is correct, but one message is duplicated and one is missing.
    let instead = [&stored[..3], &stored[2..3]].concat();
    tells(gathered_once(&sources, &instead), missing);
    tells(gathered_once(&sources, &instead), "gathered once too often");
}

#[test]
fn a_gathered_message_that_no_source_has_is_found() {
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
        tells(gathered_once(&sources, &stored), "sequence 1 is from no source");
    }
}

/// Simulates a mirror that was promoted with four of six messages and then accepted three more. Returns the history,
/// the stream's messages and the quarantined messages.
fn promoted() -> (History, Vec<Read>, Vec<Read>) {
    let (history, aside) = three();
    let mut stored = aside[..4].to_vec();
    let (number, records) = send(&history, 0, 3);
    store(&mut stored, &records);
    history.acked(number, 0, 5, 7);
    (history, stored, aside)
}

#[test]
fn a_promotion_that_keeps_everything_passes() {
    let (history, stored, aside) = promoted();
    let kept = Kept {
        in_stream: 7,
        only_aside: 2,
    };
    assert_eq!(kept_after_promotion(&history, STREAM, &stored, &aside), Ok(kept));
    assert_eq!(kept_after_promotion(&history, STREAM, &stored, &aside[4..]), Ok(kept));
}

#[test]
fn what_a_promotion_has_lost_is_found() {
    let (history, stored, aside) = promoted();
    let check = |stored: &[Read], aside: &[Read]| kept_after_promotion(&history, STREAM, stored, aside);
    tells(check(&stored, &[]), "batch 3, acknowledged at 5, is neither");
    tells(check(&stored, &aside[..5]), "batch 3, acknowledged at 5, is neither");
    tells(check(&aside, &aside), "batch 4, acknowledged at 5, is neither");
    let mut changed = aside.clone();
    changed[5].record.payload[20] ^= 1;
    tells(check(&stored, &changed), "batch 3, acknowledged at 5, is neither");
    // Two histories were merged.
    let mut merged = [&stored[..], &aside[4..]].concat();
    renumber(&mut merged);
    tells(check(&merged, &[]), "batch 3, acknowledged at 5, is neither");
    // Quarantined messages do not excuse a gap in the stream.
    tells(check(&stored[2..], &aside), "sequence 3: expected 1");
}

#[test]
fn what_a_promotion_has_added_is_found() {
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
        tells(kept_after_promotion(&history, STREAM, &stored, &aside), what);
    }
}
