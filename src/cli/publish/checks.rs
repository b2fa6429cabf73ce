//! Checks of the input that depend on the stream or on earlier records.

use super::PubArgs;
use crate::cli::input::{Defaults, parse_json};
use crate::cli::output;
use crate::cli::units::overlap;
use crate::client::model::subject::validate_subject;
use crate::client::proto::StreamSpec;
use crate::client::{Client, Message};

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// Absent if no check needs it, or if it could not be fetched; in that case the publish reports the error.
    spec: Option<StreamSpec>,
    has_subject_option: bool,
    quiet: bool,
    reported_empty: bool,
    reported_foreign: bool,
}

impl Checks {
    pub(super) async fn new(args: &PubArgs, client: &Client) -> Self {
        let mut checks = Checks {
            has_subject_option: args.subject.is_some(),
            quiet: args.quiet,
            ..Checks::default()
        };
        let possible_subject = args
            .message
            .as_deref()
            .filter(|message| args.subject.is_none() && message.contains('.') && validate_subject(message).is_ok());
        if (args.jsonl || possible_subject.is_some())
            && let Ok(stream) = client.get_stream(&args.stream).await
        {
            checks.spec = stream.spec;
        }
        if let Some(message) = possible_subject.filter(|message| checks.accepts(message)) {
            let stream = &args.stream;
            output::warning(format!(
                "{message} is a subject of stream {stream}, but it is published as the payload, and the standard input is \
                 not read; to use it as the subject, run `mainstem pub {stream} --subject {message}`"
            ));
        }
        checks
    }

    /// Parses record number `record` of `--jsonl` input.
    pub(super) fn parse(&mut self, record: u64, line: &[u8], defaults: &Defaults<'_>) -> Result<Message, String> {
        let parsed = parse_json(line, defaults)?;
        let mut message = parsed.message;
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
        Ok(message)
    }

    fn accepts(&self, subject: &str) -> bool {
        let mut filters = self.spec.iter().flat_map(|spec| &spec.subjects);
        filters.any(|filter| overlap(filter, subject))
    }

    /// A new subject for a message that was read from another stream. The subjects of two streams never overlap, so the
    /// server would reject every such message, after `consume --ack` has already removed it from its queue.
    fn subject_for_foreign(&self, subject: &str, default: &str) -> Option<String> {
        let spec = self.spec.as_ref().filter(|_| !self.accepts(subject))?;
        if self.has_subject_option {
            return Some(default.to_owned());
        }
        // Distinct subjects stay distinct, which matters for --max-per-subject and for the choice of the shard.
        let prefixes = spec.subjects.iter().filter_map(|filter| filter.strip_suffix(".>"));
        let mut prefixes = std::iter::once(spec.name.as_str()).chain(prefixes.filter(|prefix| !prefix.contains('*')));
        prefixes.find_map(|prefix| Some(format!("{prefix}.{subject}")).filter(|subject| self.accepts(subject)))
    }
}
