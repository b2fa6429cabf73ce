//! Tracks the outcome of each input record, for the progress bar, the `--acks` file and the final summary.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use serde::Serialize;

use super::{PubArgs, create};
use crate::client::{BatchReport, ClientError, RetryClass, WaitReport};
use crate::failure::Failure;
use crate::output;
use crate::units::{show_count, show_duration_us, show_size};

/// Maximum number of record ranges listed in an error message.
const RANGES_SHOWN: usize = 5;

/// A line of the `--acks` file, which describes one acknowledged batch.
#[derive(Debug, Serialize)]
pub(super) struct AckLine<'a> {
    pub(super) stream_id: &'a str,
    pub(super) shard: u32,
    pub(super) first: Option<u64>,
    pub(super) last: Option<u64>,
    pub(super) tail: u64,
    pub(super) messages: u32,
    /// Inclusive ranges of input records, counted from 0.
    pub(super) inputs: Vec<(u64, u64)>,
    pub(super) duplicates: usize,
}

#[derive(Debug)]
pub(super) struct Ledger {
    bar: ProgressBar,
    quiet: bool,
    pub(super) acked: AtomicU64,
    bytes: AtomicU64,
    duplicates: AtomicU64,
    acks: Option<(PathBuf, Mutex<File>)>,
    numbers: Mutex<RecordNumbers>,
    stored: Mutex<StoredPrefix>,
    lost: Mutex<Unacknowledged>,
    /// At least one message has no ID.
    has_message_without_id: AtomicBool,
    /// The error that the publisher is waiting on, if the stream has reached its limit of remembered message IDs.
    ids_full: Mutex<Option<ClientError>>,
    /// The value of `--retry-for`.
    retry_for: Option<Duration>,
}

/// Tracks the prefix of the input that is completely stored.
#[derive(Debug, Default)]
struct StoredPrefix {
    /// Index of the first message that is not yet known to be stored.
    before: u64,
    /// Inclusive ranges of message indexes that were stored out of order, after `before`.
    later: BinaryHeap<Reverse<(u64, u64)>>,
    /// Pairs of a message index and an input byte offset, in ascending order. The progress bar advances to the offset
    /// once all messages before the index are stored.
    checkpoints: VecDeque<(u64, u64)>,
    /// Number of input bytes that are completely stored.
    position: u64,
}

impl StoredPrefix {
    fn add(&mut self, ranges: &[(u64, u64)]) {
        self.later.extend(ranges.iter().map(|range| Reverse(*range)));
        while let Some(Reverse((first, last))) = self.later.peek().copied().filter(|next| next.0.0 <= self.before) {
            debug_assert!(first <= last, "a range");
            self.before = self.before.max(last + 1);
            self.later.pop();
        }
        while let Some((_, position)) = self.checkpoints.front().filter(|(message, _)| *message <= self.before) {
            self.position = *position;
            self.checkpoints.pop_front();
        }
    }
}

/// Maps message indexes to input record numbers. The publisher counts messages from 0. Error messages count records
/// from 1, including records that were skipped and so never became messages.
#[derive(Debug, Default)]
struct RecordNumbers {
    /// Pairs of a message index and the total number of input records skipped before that message, in ascending order.
    skipped: Vec<(u64, u64)>,
}

/// Messages that were not acknowledged.
#[derive(Debug, Default)]
struct Unacknowledged {
    /// The message indexes of the first batch that failed, and the batch's error.
    first: Option<((u64, u64), ClientError)>,
    /// Inclusive ranges of message indexes, each with a flag that is set if the messages may have been stored.
    messages: Vec<(u64, u64, bool)>,
}

impl RecordNumbers {
    /// Marks a record (counted from 1) as skipped.
    fn skip(&mut self, record: u64) {
        let before = self.skipped.last().map_or(0, |(_, count)| *count);
        let next = record - 1 - before;
        match self.skipped.last_mut() {
            Some((message, count)) if *message == next => *count += 1,
            Some(_) | None => self.skipped.push((next, before + 1)),
        }
    }

    /// Converts ranges of messages to ranges of records, counted from 0.
    fn records(&self, messages: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let mut records = Vec::with_capacity(messages.len());
        for &(mut first, last) in messages {
            loop {
                let index = self.skipped.partition_point(|(message, _)| *message <= first);
                let skipped = index.checked_sub(1).map_or(0, |before| self.skipped[before].1);
                let end = self.skipped.get(index).map_or(last, |(next, _)| last.min(next - 1));
                records.push((first + skipped, end + skipped));
                if end == last {
                    break;
                }
                first = end + 1;
            }
        }
        records
    }

    /// Returns the record number (counted from 1) of a message.
    fn record(&self, message: u64) -> u64 {
        self.records(&[(message, message)])[0].0 + 1
    }

    fn name(&self, (first, last): (u64, u64)) -> String {
        match (self.record(first), self.record(last)) {
            (first, last) if first == last => format!("{first}"),
            (first, last) => format!("{first} to {last}"),
        }
    }

    fn names(&self, ranges: &[(u64, u64)]) -> String {
        let named: Vec<_> = ranges
            .iter()
            .take(RANGES_SHOWN)
            .map(|range| self.name(*range))
            .collect();
        match ranges.len().saturating_sub(RANGES_SHOWN) {
            0 => named.join(", "),
            more => format!("{} and {} more ranges", named.join(", "), show_count(more as u64)),
        }
    }
}

impl Unacknowledged {
    /// Returns the sorted, merged ranges of messages that may have been stored, or of those that certainly were not.
    fn ranges(&self, may_be_stored: bool) -> Vec<(u64, u64)> {
        let of_kind = self.messages.iter().filter(|(_, _, may)| *may == may_be_stored);
        let mut all: Vec<_> = of_kind.map(|&(first, last, _)| (first, last)).collect();
        all.sort_unstable();
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for (first, last) in all {
            match ranges.last_mut() {
                Some((_, end)) if *end + 1 == first => *end = last,
                Some(_) | None => ranges.push((first, last)),
            }
        }
        ranges
    }

    /// Builds the failure of an import that stopped early: the cause, which records are stored, and how to continue.
    /// `taken` is the number of messages that the publisher accepted, and `again` is the advice on publishing again.
    fn failure(&self, numbers: &RecordNumbers, taken: u64, again: &str) -> Option<Failure> {
        let (at, why) = self.first.as_ref()?;
        let failure = Failure::from(why.clone());
        let (gone, unknown) = (self.ranges(false), self.ranges(true));
        let mut failure = if at.0 == at.1 {
            failure.context(format!("record {}", numbers.name(*at)))
        } else {
            failure.context(format!("records {}", numbers.name(*at)))
        };
        if let ([(first, last)], []) = (&gone[..], &unknown[..])
            && *last + 1 == taken
        {
            let mut failure = stopped(failure, numbers.record(*first), *first > 0);
            if at.0 != *first && *first > 0 {
                // With several shards, the rejected record is not necessarily the first missing one.
                let record = numbers.record(*first);
                failure.outcome =
                    format!("the records before record {record} are stored; that record and all later ones are not")
                        .into();
            }
            return Some(failure);
        }
        let mut outcome = Vec::new();
        if !gone.is_empty() {
            outcome.push(format!("records {} are not stored", numbers.names(&gone)));
        }
        if !unknown.is_empty() {
            outcome.push(format!("records {} may or may not be stored", numbers.names(&unknown)));
        }
        let last = numbers.record(taken.saturating_sub(1));
        outcome.push(format!("all others up to {last} are stored, and no later ones"));
        failure.outcome = outcome.join("; ").into();
        let hint = match failure.hint.take() {
            Some(hint) => format!("{hint}; then {again}"),
            None => again.to_owned(),
        };
        Some(failure.hint(hint))
    }
}

/// Adds the outcome and a hint to the failure of an import that stopped at `record`, with all earlier records stored.
fn stopped(mut failure: Failure, record: u64, has_stored: bool) -> Failure {
    failure.outcome = if has_stored {
        "the earlier records are stored; this record and all later ones are not".into()
    } else {
        "nothing was stored".into()
    };
    let advice = format!("resume with --from-record {record}");
    let hint = match failure.hint.take() {
        Some(hint) => format!("{hint}; then {advice}"),
        None => format!("fix the cause, then {advice}"),
    };
    failure.hint(hint)
}

impl Ledger {
    pub(super) fn new(args: &PubArgs, size: Option<u64>) -> Result<Self, Failure> {
        let bar = match size {
            _ if args.quiet => ProgressBar::hidden(),
            Some(size) => ProgressBar::new(size).with_style(
                ProgressStyle::with_template("{bar:30} {bytes}/{total_bytes} {msg} {eta} left")
                    .expect("the template is valid"),
            ),
            None => ProgressBar::no_length()
                .with_style(ProgressStyle::with_template("{spinner} {bytes} {msg}").expect("the template is valid")),
        };
        let acks = args
            .acks
            .as_ref()
            .map(|path| Ok::<_, Failure>((path.clone(), Mutex::new(create(path)?))));
        let acks = acks.transpose()?;
        Ok(Ledger {
            bar,
            quiet: args.quiet,
            acked: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            acks,
            numbers: Mutex::default(),
            stored: Mutex::default(),
            lost: Mutex::default(),
            has_message_without_id: AtomicBool::new(false),
            ids_full: Mutex::default(),
            retry_for: args.retry_for,
        })
    }

    /// Records that the input up to `position` is complete once all messages before `message` are stored.
    pub(super) fn checkpoint(&self, message: u64, position: u64) {
        self.stored.lock().checkpoints.push_back((message, position));
    }

    /// Records that a message has no ID, so publishing it again would store a duplicate.
    pub(super) fn note_message_without_id(&self) {
        self.has_message_without_id.store(true, Ordering::Relaxed);
    }

    /// Returns advice on completing an import that has gaps, where `--from-record` cannot resume it.
    pub(super) fn republish_advice(&self) -> String {
        if !self.has_message_without_id.load(Ordering::Relaxed) {
            return "publish the whole input again with the same message ids: stored messages are dropped as \
                duplicates within the stream's duplicate window (default 2m)"
                .to_owned();
        }
        let missing = match &self.acks {
            Some((path, _)) => format!(
                "publish only the missing records ({} lists the stored ones)",
                path.display()
            ),
            None => "publish only the missing records".to_owned(),
        };
        format!(
            "{missing}. Some messages have no id, so publishing the whole input again would store them twice. If the \
             stream holds nothing else, you can instead purge it and publish everything again"
        )
    }

    /// Returns the error that blocks publishing, if the stream's message ID limit is reached.
    pub(super) fn ids_full(&self) -> Option<ClientError> {
        self.ids_full.lock().clone()
    }

    /// Adds the outcome and a hint to the failure of an interrupted import. `taken` is the number of messages that the
    /// publisher accepted, and `from` is the value of `--from-record`.
    pub(super) fn interrupted(&self, mut failure: Failure, taken: u64, from: u64) -> Failure {
        let numbers = self.numbers.lock();
        let record_after = |message: u64| message.checked_sub(1).map_or(from, |last| numbers.record(last) + 1);
        let before = self.stored.lock().before;
        let (next, end) = (record_after(before), record_after(taken));
        let known = format!("the records before {next} are stored");
        let advice = if before >= taken {
            failure.outcome = match taken {
                0 => "nothing was stored".into(),
                _ => format!("{known}; the others are not").into(),
            };
            format!("resume with --from-record {next}")
        } else {
            let rest = format!(
                "records {next} to {} may or may not be stored, and no later ones are",
                end - 1
            );
            failure.outcome = match before {
                0 => rest.into(),
                _ => format!("{known}; {rest}").into(),
            };
            if self.has_message_without_id.load(Ordering::Relaxed) {
                format!(
                    "check with `mainstem sub` which of them are stored, and resume after those; they have no \
                     message ids, so --from-record {next} could store them twice"
                )
            } else {
                format!("resume with --from-record {next} and the same message ids, so that nothing is stored twice")
            }
        };
        let hint = match failure.hint.take() {
            Some(hint) => format!("{hint}; then {advice}"),
            None => advice,
        };
        failure.hint(hint)
    }

    /// Marks a record (counted from 1) as skipped.
    pub(super) fn skip(&self, record: u64) {
        self.numbers.lock().skip(record);
    }

    /// Builds the failure for a record (counted from 1) that could not be passed to the publisher.
    pub(super) fn stopped_at(&self, record: u64, failure: Failure) -> Failure {
        let before = self.numbers.lock().skipped.last().map_or(0, |(_, count)| *count);
        stopped(failure.context(format!("record {record}")), record, record - 1 > before)
    }

    /// Returns the failure of the import if a message that the publisher accepted was not acknowledged.
    pub(super) fn failure(&self, taken: u64) -> Option<Failure> {
        self.lost
            .lock()
            .failure(&self.numbers.lock(), taken, &self.republish_advice())
    }

    pub(super) fn record_batch(&self, report: &BatchReport<'_>) {
        let receipt = match report.outcome {
            Ok(receipt) => receipt,
            Err(e) => {
                let mut lost = self.lost.lock();
                let may_be_stored = e.retry == RetryClass::MayHaveHappened;
                let ranges = report.ordinals.iter();
                lost.messages
                    .extend(ranges.map(|&(first, last)| (first, last, may_be_stored)));
                if let (Some((first, _)), Some((_, last))) = (report.ordinals.first(), report.ordinals.last()) {
                    lost.first.get_or_insert_with(|| ((*first, *last), e.clone()));
                }
                return;
            }
        };
        if let Some((_, file)) = &self.acks {
            let line = output::json_text(&AckLine {
                stream_id: &receipt.stream_id,
                shard: receipt.shard,
                first: receipt.first,
                last: receipt.last,
                tail: receipt.tail,
                messages: report.messages,
                inputs: self.numbers.lock().records(report.ordinals),
                duplicates: receipt.duplicates.len(),
            });
            // One unbuffered write for the whole line, so that the file has every ack after a crash.
            if let Err(e) = file.lock().write_all(format!("{line}\n").as_bytes()) {
                output::status(format!("cannot write the --acks file: {e}"));
            }
        }
        self.duplicates
            .fetch_add(receipt.duplicates.len() as u64, Ordering::Relaxed);
        self.bytes.fetch_add(report.bytes as u64, Ordering::Relaxed);
        let acked = self.acked.fetch_add(u64::from(report.messages), Ordering::Relaxed) + u64::from(report.messages);
        let position = {
            let mut stored = self.stored.lock();
            stored.add(report.ordinals);
            stored.position
        };
        self.bar.set_position(position);
        self.bar.set_message(format!("{} stored", show_count(acked)));
    }

    /// Prints the reason why the publisher is waiting.
    pub(super) fn report_wait(&self, report: &WaitReport<'_>) {
        let is_full = report.reason.reason == "MESSAGE_IDS_FULL";
        *self.ids_full.lock() = is_full.then(|| report.reason.clone());
        if self.quiet {
            return;
        }
        let bound = match self.retry_for {
            Some(retry_for) if is_full => retry_for,
            Some(_) | None => report.timeout,
        };
        let timeout = show_duration_us(report.timeout.min(bound).as_millis() as u64 * 1_000);
        self.bar.suspend(|| {
            output::status(format!("waiting up to {timeout}: {}", report.reason.message));
            // Hints about an unknown outcome are given only at the end, if the outcome is still unknown.
            let hint = Failure::from(report.reason.clone()).hint;
            if report.reason.retry == RetryClass::DidNotHappen
                && let Some(hint) = hint
            {
                output::status(format!("  next: {hint}"));
            }
        });
    }

    pub(super) fn summary(&self, took: Duration, taken: u64) {
        self.bar.finish_and_clear();
        let acked = self.acked.load(Ordering::Relaxed);
        let duplicates = match self.duplicates.load(Ordering::Relaxed) {
            0 => String::new(),
            n => format!(
                ", {} of them duplicates (not stored, because their message ids were already used)",
                show_count(n)
            ),
        };
        if self.quiet {
            // Always report duplicates, because they may be new messages that reuse a message ID by mistake.
            if !duplicates.is_empty() {
                output::status(format!("acknowledged {} messages{duplicates}", show_count(acked)));
            }
            return;
        }
        let bytes = self.bytes.load(Ordering::Relaxed);
        let seconds = took.as_secs_f64().max(1e-6);
        let of = if acked == taken {
            String::new()
        } else {
            format!(" of {}", show_count(taken))
        };
        output::status(format!(
            "acknowledged {}{of} messages, {} in batches, in {seconds:.2} s: {} messages/s{duplicates}",
            show_count(acked),
            show_size(bytes),
            show_count((acked as f64 / seconds) as u64),
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records 1 to 4 are skipped by `--from-record`; 7 and 8 are empty lines.
    #[test]
    fn message_numbers_map_to_record_numbers() {
        let mut numbers = RecordNumbers::default();
        for record in [1, 2, 3, 4, 7, 8] {
            numbers.skip(record);
        }
        assert_eq!([0, 1, 2, 9].map(|message| numbers.record(message)), [5, 6, 9, 16]);
        assert_eq!(numbers.records(&[(0, 0), (1, 3)]), [(4, 4), (5, 5), (8, 9)]);
    }

    #[test]
    fn position_advances_with_the_stored_prefix() {
        let mut stored = StoredPrefix::default();
        stored.checkpoints.extend([(0, 5), (3, 100), (8, 200)]);
        let mut after = |ranges: &[(u64, u64)]| {
            stored.add(ranges);
            (stored.before, stored.position)
        };
        assert_eq!(after(&[(2, 2), (5, 6)]), (0, 5), "the first message is missing");
        assert_eq!(after(&[(0, 1)]), (3, 100));
        assert_eq!(after(&[(3, 4), (7, 9)]), (10, 200));
    }

    fn error(retry: RetryClass) -> ClientError {
        let mut error = ClientError::from(tonic::Status::resource_exhausted(""));
        (error.reason, error.retry) = ("STREAM_FULL".into(), retry);
        error.message = "the stream is full".into();
        error
    }

    #[test]
    fn failure_reports_which_records_are_stored() {
        let failure_text = |messages: &[(u64, u64, bool)], taken| {
            let (first, last, _) = messages[0];
            let lost = Unacknowledged {
                first: Some(((first, last), error(RetryClass::DidNotHappen))),
                messages: messages.to_vec(),
            };
            let failure = lost
                .failure(&RecordNumbers::default(), taken, "again")
                .expect("something is lost");
            format!(
                "{}\n{}\n{}",
                failure.message,
                failure.outcome,
                failure.hint.unwrap_or_default()
            )
        };
        let rest = failure_text(&[(1_000, 1_000, false), (1_001, 2_999, false)], 3_000);
        assert!(rest.starts_with("record 1001: the stream is full"), "{rest}");
        assert!(
            rest.contains("the earlier records are stored; this record and all later ones are not"),
            "{rest}"
        );
        assert!(rest.contains("--from-record 1001"), "{rest}");
        assert!(failure_text(&[(0, 9, false)], 10).contains("nothing was stored"));
        let some = failure_text(&[(5, 9, false), (12, 12, false), (20, 29, true)], 40);
        assert!(
            some.contains("records 6 to 10, 13 are not stored; records 21 to 30 may or may not be stored"),
            "{some}"
        );
        assert!(
            some.contains("all others up to 40 are stored, and no later ones"),
            "{some}"
        );
    }
}
