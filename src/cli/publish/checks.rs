//! Checks of the input that depend on the stream or on earlier records.

use std::collections::HashSet;

use super::{PubArgs, RecordSeparator};
use crate::annotations::headers_of;
use crate::client::model::instruction::KV_OPERATION;
use crate::client::model::schedule::TARGET;
use crate::client::model::subject::{texts_overlap, validate_subject};
use crate::client::proto::StreamSpec;
use crate::client::proto::partitioning::By;
use crate::client::{Client, Message};
use crate::failure::Failure;
use crate::input::{Defaults, parse_json};
use crate::output;
use crate::scheduled::{Schedule, Scheduled};
use crate::units::show_time_s;

/// Maximum number of schedule names remembered in order to warn when a record replaces an earlier schedule of the same
/// name.
const SCHEDULE_NAMES_MAX: usize = 100_000;
/// Maximum number of individual warnings about replaced schedules.
const REPLACEMENTS_REPORTED: u64 = 5;

fn target_of(message: &Message) -> Option<&str> {
    let mut headers = message.headers.iter();
    let (_, target) = headers.find(|(name, _)| name.eq_ignore_ascii_case(TARGET))?;
    std::str::from_utf8(target).ok()
}

/// Returns a notice about the schedule that this message will replace, if there is one.
pub(super) async fn schedule_replaced_by(client: &Client, stream: &str, message: &Message) -> Option<String> {
    let name = &message.subject;
    target_of(message).filter(|target| target != name)?;
    let last = client.get_last_by_subject(stream, name).await.ok()?;
    let schedule = Schedule::from_headers(headers_of(&last), last.append_time_us)?;
    let target = schedule.target.filter(|target| target != name)?;
    Some(format!(
        "replaced the schedule {name} (sequence {}), which was due at {} as {target}",
        last.sequence,
        show_time_s(schedule.next_us)
    ))
}

/// Returns whether a line is a CSV row whose last field has an opening quote but no closing quote.
fn ends_in_quoted_field(line: &[u8]) -> bool {
    if matches!(line, [b'{' | b'[', ..]) || !line.contains(&b'"') {
        return false;
    }
    let (mut is_quoted, mut previous) = (false, b',');
    for &byte in line {
        if byte == b'"' {
            // A quote opens a field, or is the second half of an escaped quote. Otherwise the line is not CSV.
            if !is_quoted && !matches!(previous, b',' | b';' | b'\t' | b'"') {
                return false;
            }
            is_quoted = !is_quoted;
        }
        previous = byte;
    }
    is_quoted
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The stream's settings. `None` if no check needs them or the request failed; the publish itself then reports any
    /// error.
    spec: Option<StreamSpec>,
    has_subject_option: bool,
    quiet: bool,
    /// The input is split into lines by default.
    checks_csv: bool,
    reported_empty: bool,
    reported_foreign: bool,
    /// Names of the schedules in the stream and in the input so far; `None` if this command does not warn about
    /// replaced schedules.
    schedule_names: Option<HashSet<String>>,
    replacements: u64,
}

impl Checks {
    pub(super) async fn new(args: &PubArgs, client: &Client) -> Result<Self, Failure> {
        let mut checks = Checks {
            has_subject_option: args.subject.is_some(),
            quiet: args.quiet,
            checks_csv: args.delimiter.is_none()
                && args.record_separator == RecordSeparator::Newline
                && args.message.as_deref().is_none_or(|message| message == "-"),
            ..Checks::default()
        };
        let possible_subject = args
            .message
            .as_deref()
            .filter(|message| args.subject.is_none() && message.contains('.') && validate_subject(message).is_ok());
        let is_single = !args.atomic && args.message.as_deref().is_some_and(|message| message != "-");
        let may_replace = !is_single && (args.jsonl || args.target().is_some());
        if (args.jsonl || may_replace || possible_subject.is_some())
            && let Ok(stream) = client.get_stream(&args.stream).await
        {
            // In a stream that is partitioned by key, schedules do not replace each other.
            let partitioning = stream.spec.as_ref().and_then(|spec| spec.partitioning.as_ref());
            if may_replace && !partitioning.is_some_and(|p| matches!(p.by, Some(By::Key(_)))) {
                checks.schedule_names = Scheduled::find(client, &stream).await.map(|scheduled| {
                    let messages = scheduled.messages.into_iter();
                    let named = messages.filter(|(name, schedule)| schedule.target.as_ref().is_some_and(|t| t != name));
                    named.map(|(name, _)| name).collect()
                });
            }
            checks.spec = stream.spec;
        }
        if let Some(message) = possible_subject
            && checks.accepts(message)
        {
            let stream = &args.stream;
            let why = format!("{message} is a subject of stream {stream}, but would be published as the payload");
            return Err(Failure::usage(why).hint(format!(
                "to use it as the subject, run `mainstem pub {stream} --subject {message}`; to publish it as the payload, \
                 also give a subject with --subject"
            )));
        }
        Ok(checks)
    }

    /// Parses record number `record` of `--jsonl` input.
    pub(super) fn parse(&mut self, record: u64, line: &[u8], defaults: &Defaults<'_>) -> Result<Message, String> {
        let parsed = parse_json(line, defaults)?;
        let mut message = parsed.message;
        // As in Kafka, a null value deletes its key.
        if parsed.has_null_payload && self.spec.as_ref().is_some_and(|spec| spec.compact_after_us.is_some()) {
            message.payload.clear();
            if !message.headers.iter().any(|(name, _)| name == KV_OPERATION) {
                message = message.with_header(KV_OPERATION, "DEL");
            }
        }
        if parsed.has_no_content && !self.quiet && !std::mem::replace(&mut self.reported_empty, true) {
            output::warning(format!(
                "record {record} has no `payload`; it and any others without one are stored as empty messages"
            ));
        }
        if parsed.is_exported
            && parsed.has_subject
            && let Some(subject) = self.subject_for_foreign(&message.subject, defaults.subject)
        {
            if !self.quiet && !std::mem::replace(&mut self.reported_foreign, true) {
                output::status(format!(
                    "record {record} has the subject {} of another stream, and is stored under {subject}; later records are \
                     treated alike",
                    message.subject
                ));
            }
            message.subject = subject;
        }
        let target = target_of(&message);
        if !parsed.has_subject && !self.has_subject_option && target.is_some_and(|target| target != message.subject) {
            return Err("a scheduled message with a target needs a `subject`, which names the schedule".to_owned());
        }
        self.note_schedule(record, &message.subject, target);
        Ok(message)
    }

    /// Rejects a CSV row that would be split at a quoted line break.
    pub(super) fn check_line(&self, line: &[u8]) -> Result<(), Failure> {
        if !self.checks_csv || !ends_in_quoted_field(line) {
            return Ok(());
        }
        let why = "the line looks like the start of a CSV row with a quoted line break, which would be split";
        Err(Failure::usage(why).hint(
            "convert the rows for --jsonl, or pass the row separator with --delimiter; `--delimiter '\\n'` publishes each line",
        ))
    }

    /// Reports a record that replaces a schedule.
    pub(super) fn note_schedule(&mut self, record: u64, subject: &str, target: Option<&str>) {
        if target.is_none_or(|target| target == subject) {
            return;
        }
        let Some(names) = &mut self.schedule_names else {
            return;
        };
        if !names.contains(subject) {
            if names.len() < SCHEDULE_NAMES_MAX {
                names.insert(subject.to_owned());
            }
            return;
        }
        self.replacements += 1;
        if self.replacements <= REPLACEMENTS_REPORTED {
            output::status(format!("record {record} replaces the schedule {subject}"));
        } else if self.replacements == REPLACEMENTS_REPORTED + 1 {
            output::status("more records replace schedules; they are not listed");
        }
    }

    fn accepts(&self, subject: &str) -> bool {
        let mut filters = self.spec.iter().flat_map(|spec| &spec.subjects);
        filters.any(|filter| texts_overlap(filter, subject))
    }

    /// Returns a replacement subject for a message that was exported from another stream, or `None` if this stream
    /// accepts the original subject.
    ///
    /// Two streams never share a subject, so the server would reject the message under its original subject. In a pipe
    /// from `consume --ack`, the message would then be lost, because it is already acknowledged in the source stream.
    fn subject_for_foreign(&self, subject: &str, default: &str) -> Option<String> {
        let spec = self.spec.as_ref()?;
        if self.accepts(subject) {
            return None;
        }
        if self.has_subject_option {
            return Some(default.to_owned());
        }
        // Add a prefix, so that distinct subjects stay distinct. That matters for --max-per-subject and for the choice
        // of the shard.
        let prefixes = spec.subjects.iter().filter_map(|filter| filter.strip_suffix(".>"));
        let mut prefixes = std::iter::once(spec.name.as_str()).chain(prefixes.filter(|prefix| !prefix.contains('*')));
        prefixes.find_map(|prefix| Some(format!("{prefix}.{subject}")).filter(|subject| self.accepts(subject)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn null_payload_is_a_delete_marker_in_a_compacted_stream() {
        let parse = |compact_after_us, payload: &str| {
            let mut checks = Checks {
                spec: Some(StreamSpec {
                    compact_after_us,
                    ..StreamSpec::default()
                }),
                ..Checks::default()
            };
            let line = format!(r#"{{"key": "a", "payload": {payload} }}"#);
            let message = checks.parse(1, line.as_bytes(), &Defaults::default()).unwrap();
            (message.payload, message.headers)
        };
        assert_eq!(
            parse(Some(1), "null"),
            ("".into(), vec![(KV_OPERATION.into(), "DEL".into())])
        );
        assert_eq!(parse(Some(1), r#""null""#), ("null".into(), vec![]));
        assert_eq!(parse(None, "null"), ("null".into(), vec![]));
    }
}
