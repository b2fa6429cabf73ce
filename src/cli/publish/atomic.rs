//! `mainstem pub --atomic`: stores either the whole input or none of it.

use std::io::Cursor;
use std::sync::Arc;

use tokio::task::spawn_blocking;

use super::checks::Checks;
use super::{PubArgs, Templates};
use crate::client::model::limits::{GRPC_MESSAGE_BYTES_MAX, MIB};
use crate::client::{Client, Expectations, Message};
use crate::failure::{Exit, Failure};
use crate::input::encoding::Input;
use crate::input::{CarriageReturnLines, Records, Separator};
use crate::output;
use crate::units::show_count;

/// The server's limit on the size of an atomic batch.
const MESSAGES_MAX: usize = 1_000;

/// Parses `SUBJECT=SEQ`.
pub(super) fn expectation(text: &str) -> Result<(String, u64), String> {
    let parts = text.rsplit_once('=').filter(|(subject, _)| !subject.is_empty());
    parts
        .and_then(|(subject, sequence)| Some((subject.to_owned(), sequence.parse().ok()?)))
        .ok_or_else(|| format!("expected SUBJECT=SEQ, got `{text}`"))
}

/// Returns the bytes in the fields of a message.
fn size(message: &Message) -> usize {
    let headers = message.headers.iter().map(|(name, value)| name.len() + value.len());
    let key = message.key.as_ref().map_or(0, |key| key.len());
    let id = message.message_id.as_ref().map_or(0, String::len);
    message.subject.len() + message.payload.len() + key + id + headers.sum::<usize>()
}

impl PubArgs {
    pub(super) async fn publish_atomic(self: Arc<Self>, client: &Client, checks: Checks) -> Result<(), Failure> {
        let args = Arc::clone(&self);
        let read = spawn_blocking(move || args.read_messages(checks)).await;
        let messages = read.map_err(|e| Failure::new(Exit::Failed, format!("cannot read the input: {e}")))??;
        if messages.is_empty() {
            return Err(Failure::usage("the input has no messages"));
        }
        let mut expect = Expectations::new();
        if let Some(sequence) = self.expect_last_sequence {
            expect = expect.last_sequence(sequence);
        }
        if let Some(sequence) = self.expect_last_subject_sequence {
            expect = expect.subject(Templates::from_args(&self).render(1).subject, sequence);
        }
        for (subject, sequence) in &self.expect_subject {
            expect = expect.subject(subject, *sequence);
        }
        let acks = client.publish_atomic(&self.stream, messages, expect).await?;
        let (Some(first), Some(last)) = (acks.first(), acks.last()) else {
            return Err(Failure::new(Exit::Failed, "the server sent no ack"));
        };
        if self.quiet && !first.duplicate {
            return Ok(());
        }
        let count = show_count(acks.len() as u64);
        output::status(match (first.duplicate, first.sequence, last.sequence) {
            (false, Some(from), Some(to)) => {
                format!(
                    "stored {count} messages: shard {}, sequences {from} to {to}",
                    first.shard
                )
            }
            _ => format!(
                "duplicates: the {count} messages were already stored in shard {}",
                first.shard
            ),
        });
        Ok(())
    }

    /// Reads all messages of the input.
    fn read_messages(&self, mut checks: Checks) -> Result<Vec<Message>, Failure> {
        let (input, separator) = match &self.message {
            Some(message) if message != "-" => {
                let input: Input = Box::new(Cursor::new(message.clone().into_bytes()));
                (input, Separator::Bytes(Vec::new()))
            }
            Some(_) | None => self.separated(self.input()?.0)?,
        };
        let mut records = Records::new(input, separator);
        let mut templates = Templates::from_args(self);
        let (mut messages, mut bytes) = (Vec::new(), 0);
        loop {
            let record = records
                .next()
                .map_err(|e| match CarriageReturnLines::from_io_error(&e) {
                    Some(old) => Failure::usage(old.to_string()).hint(old.advice()),
                    None => e.into(),
                })?;
            let Some(record) = record else { return Ok(messages) };
            if self.jsonl && record.iter().all(u8::is_ascii_whitespace) {
                continue;
            }
            if messages.len() == MESSAGES_MAX {
                let what = format!("the input has more than {MESSAGES_MAX} messages, which is the limit for --atomic");
                return Err(Failure::usage(what));
            }
            let n = messages.len() as u64 + 1;
            let defaults = templates.render(n);
            if !self.jsonl {
                checks
                    .check_line(record)
                    .map_err(|failure| failure.context(format!("record {n}")))?;
                checks.note_schedule(n, defaults.subject, self.target());
            }
            let message = if self.jsonl {
                checks
                    .parse(n, record, &defaults)
                    .map_err(|e| Failure::usage(format!("record {n}: {e}")))?
            } else {
                Message {
                    subject: defaults.subject.to_owned(),
                    payload: record.to_vec().into(),
                    key: defaults.key.map(|key| key.to_owned().into()),
                    message_id: defaults.message_id.map(str::to_owned),
                    headers: self.header.iter().map(|(n, v)| (n.clone(), v.clone().into())).collect(),
                    event_time_us: None,
                }
            };
            bytes += size(&message);
            if bytes > GRPC_MESSAGE_BYTES_MAX {
                let what = format!(
                    "the messages exceed {} MiB, which is the limit of a request",
                    GRPC_MESSAGE_BYTES_MAX / MIB
                );
                return Err(Failure::usage(what).hint("split the input, or omit --atomic"));
            }
            messages.push(message);
        }
    }
}
