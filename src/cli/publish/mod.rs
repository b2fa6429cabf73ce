//! `mainstem pub`.

mod atomic;
mod checks;
mod ledger;
mod rollup;
mod schedule;
mod source;
mod stop;

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;

use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use self::checks::{Checks, schedule_replaced_by};
use self::ledger::{AckLine, Ledger};
use self::stop::StopWatcher;
use super::access::{self, Traffic};
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::input::encoding::Input;
use super::input::{CarriageReturnLines, Defaults, Records};
use super::units::{self, show_count};
use super::{output, suggest};
use crate::client::{Client, Codec, Expect, Message, Publisher, RecordFields};

/// Default for `--retry-for`.
const DEFAULT_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Memory limit for unacknowledged messages, unless a large batch size raises it. The limit is small because an
/// interrupted import must wait for the acks of all these messages.
const IN_FLIGHT_BYTES: usize = 16 << 20;
/// The progress bar advances in steps of this many input bytes.
const CHECKPOINT_BYTES: u64 = 64 << 10;

/// With MESSAGE, publishes that message and prints its shard and sequence. Otherwise, publishes each record of --file
/// or standard input, and prints how many were acknowledged as durable. It stops at the first record that cannot be
/// stored and prints its number: all earlier records are stored, and no later one is.
#[derive(Debug, Args)]
pub struct PubArgs {
    /// Stream name, or a subject with dots, which selects the stream that accepts it
    stream: String,

    /// Message payload; if it is `-` or omitted, messages are read from standard input
    #[arg(allow_negative_numbers = true)]
    message: Option<String>,

    #[arg(help = escape_placeholder("Subject; `{n}` is replaced by the message number, starting at 1 [default: the stream's name]"), long)]
    subject: Option<String>,

    #[arg(help = escape_placeholder("Partition key; `{n}` as in --subject"), long)]
    key: Option<String>,

    #[arg(
        help = escape_placeholder(
            "Header as NAME:VALUE (leading spaces are trimmed) or NAME=VALUE (kept as is); repeatable. `{n}` is not \
             replaced"
        ),
        long, short = 'H', value_name = "NAME:VALUE", value_parser = header
    )]
    header: Vec<(String, String)>,

    #[arg(
        help = escape_placeholder(
            "Message id for deduplication; `{n}` as in --subject. A message is dropped if its subject has used the id within the \
             stream's duplicate window (default 2m), so include the file or run in the id, as in \
             `orders-2026-05.csv-{n}`"
        ),
        long, value_name = "ID"
    )]
    msg_id: Option<String>,

    #[command(flatten)]
    timed: schedule::ScheduleArgs,

    #[command(flatten)]
    rollup: rollup::RollupArg,

    /// Store the message only if this is the last sequence of its shard (0: the shard has never had a message)
    #[arg(long, value_name = "SEQ")]
    expect_last_sequence: Option<u64>,

    /// Store the message only if this is the last sequence for its subject (0: the subject has no message)
    #[arg(long, value_name = "SEQ")]
    expect_last_subject_sequence: Option<u64>,

    /// Store all messages or none. At most 1,000 messages; their subjects may differ, but must map to one shard
    #[arg(long, conflicts_with_all = ["from_record", "codec", "batch_bytes", "linger", "retry_for", "acks"])]
    atomic: bool,

    /// With --atomic: store only if this is the last sequence for that subject (0: the subject has no message);
    /// repeatable
    #[arg(long, value_name = "SUBJECT=SEQ", requires = "atomic", value_parser = atomic::expectation)]
    expect_subject: Vec<(String, u64)>,

    /// Read records from this file
    #[arg(long, short = 'f', value_name = "FILE", conflicts_with = "message")]
    file: Option<PathBuf>,

    /// Parse each line as a JSON message with subject, payload or payload_base64, key, message_id, event_time_us and
    /// headers. Missing fields default to --subject, --key, --msg-id and --header. Accepts the output of `sub`,
    /// `consume` and `consumer dlq ls`; an exported message whose subject belongs to another stream is stored under
    /// --subject, or else under STREAM.SUBJECT. In a compacted stream, a `null` payload is a delete marker
    ///
    /// Messages with TTL, schedule or rollup headers need a stream that allows those features. TTLs and delays restart
    /// when the messages are imported.
    #[arg(long, conflicts_with_all = ["record_separator", "delimiter"])]
    jsonl: bool,

    /// How the input is split into records
    #[arg(
        long,
        value_enum,
        value_name = "KIND",
        default_value = "newline",
        conflicts_with = "delimiter"
    )]
    record_separator: RecordSeparator,

    /// Split records at this text, which may contain the escapes \n \r \t \0 \\; if empty, the whole input is one
    /// message
    #[arg(long, value_name = "TEXT", value_parser = units::separator, allow_hyphen_values = true)]
    delimiter: Option<Bytes>,

    #[arg(
        help = escape_placeholder(
            "Start at this input record, to resume an import; `{n}` still counts from the start of the input"
        ),
        long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..)
    )]
    from_record: u64,

    /// Batch compression: none, lz4 or zstd
    #[arg(long, value_name = "CODEC", default_value = "none", value_parser = codec)]
    codec: Codec,

    /// Send a batch when it reaches this size
    #[arg(long, value_name = "SIZE", default_value = "256KiB", value_parser = units::size)]
    batch_bytes: u64,

    /// Maximum time that a batch waits for more messages while earlier batches are in flight
    #[arg(long, value_name = "DURATION", default_value = "1ms", value_parser = units::duration)]
    linger: Duration,

    /// How long to retry while the server is unavailable or busy; `0s` tries once. A single MESSAGE is never retried;
    /// see --connect-for [default: 60s; if the stream's message id limit is reached, until ids expire]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    retry_for: Option<Duration>,

    /// Write one JSON line per acknowledged batch to this file: shard, first and last sequence, and `inputs`, the
    /// ranges of input records in the batch (counted from 0)
    #[arg(long, value_name = "FILE")]
    acks: Option<PathBuf>,

    /// Print no progress or summary; duplicates are still reported
    #[arg(long, short = 'q')]
    quiet: bool,

    #[command(flatten)]
    connect: Connect,
}

// An alias, because clap would treat a plain `Vec<u8>` as an argument that can be repeated.
type Bytes = std::vec::Vec<u8>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum RecordSeparator {
    /// One record per line
    Newline,
    /// Records are separated by one or more empty lines
    BlankLine,
}

/// Parses a header. The first `:` or `=` ends the name. As in HTTP, spaces after a colon are not part of the value.
fn header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once([':', '='])
        .filter(|(name, _)| !name.trim().is_empty())
        .ok_or_else(|| format!("expected NAME:VALUE or NAME=VALUE, got `{text}`"))?;
    let value = if text[name.len()..].starts_with(':') {
        value.trim_start()
    } else {
        value
    };
    Ok((name.trim().to_owned(), value.to_owned()))
}

pub(super) fn codec(text: &str) -> Result<Codec, String> {
    Codec::parse(text).ok_or_else(|| format!("unknown codec `{text}`; use none, lz4 or zstd"))
}

/// Escapes `{n}` in help texts: clap would turn it into a line break.
fn escape_placeholder(help: &str) -> String {
    help.replace("{n}", "{\u{1b}[0mn}")
}

/// A string in which `{n}` is replaced by the message number.
#[derive(Debug)]
struct Template {
    parts: Vec<String>,
    rendered: String,
}

impl Template {
    fn new(text: &str) -> Self {
        Template {
            parts: text.split("{n}").map(str::to_owned).collect(),
            rendered: text.to_owned(),
        }
    }

    fn render(&mut self, n: u64) -> &str {
        if self.parts.len() > 1 {
            self.rendered = self.parts.join(&n.to_string());
        }
        &self.rendered
    }
}

impl PubArgs {
    pub(super) async fn run(mut self, globals: &Globals) -> Result<(), Failure> {
        self.add_flag_headers()?;
        let client = self.connect.client(globals)?;
        if let Err(unresolved) = self.resolve_subject(&client).await {
            let is_single = self.message.as_deref().is_some_and(|message| message != "-");
            if unresolved.exit != Exit::NotFound || !is_single || self.atomic || self.jsonl {
                return Err(unresolved);
            }
            // The server routes a single message by its subject, and also knows the streams of linked regions.
            self.subject = Some(std::mem::take(&mut self.stream));
            return match self.publish(&client).await {
                Err(failure) if matches!(failure.exit, Exit::NotFound | Exit::Denied) => Err(unresolved),
                result => result,
            };
        }
        suggest::for_stream(&client, self.stream.clone(), self.publish(&client).await).await
    }

    async fn publish(self, client: &Client) -> Result<(), Failure> {
        self.check_schedule_name()?;
        let checks = Checks::new(&self, client).await?;
        match &self.message {
            _ if self.atomic => Arc::new(self).publish_atomic(client, checks).await,
            Some(message) if message != "-" => self.publish_one(client, checks, message.clone()).await,
            Some(_) | None => Arc::new(self).publish_records(client, checks).await,
        }
    }

    /// Accepts a subject in place of the stream, as `nats pub` does. A stream name has no dots, so this is unambiguous.
    async fn resolve_subject(&mut self, client: &Client) -> Result<(), Failure> {
        let (Some((prefix, _)), None) = (self.stream.split_once('.'), &self.subject) else {
            return Ok(());
        };
        let streams = suggest::candidates_for_subject(client, &self.stream).await?;
        let Some(stream) = suggest::stream_for_subject(&streams, &self.stream) else {
            let message = format!(
                "no stream has the name or the subject {} [STREAM_NOT_FOUND]",
                self.stream
            );
            let hint = match suggest::similar_stream(&streams, prefix) {
                Some(stream) => format!("`mainstem stream info {stream}` shows the subjects of stream {stream}"),
                None => format!("`mainstem stream create {prefix} --subjects '{prefix}.>'` creates a stream for it"),
            };
            let hint = access::hidden_streams_note(client).await.unwrap_or(hint);
            let mut failure = Failure::new(Exit::NotFound, message).with_server().hint(hint);
            failure.outcome = "nothing was changed".into();
            return Err(failure);
        };
        self.subject = Some(std::mem::replace(&mut self.stream, stream.to_owned()));
        Ok(())
    }

    fn subject(&self) -> &str {
        self.subject.as_deref().unwrap_or(&self.stream)
    }

    fn expect(&self) -> Option<Expect> {
        if self.expect_last_sequence.is_none() && self.expect_last_subject_sequence.is_none() {
            return None;
        }
        Some(Expect {
            last_sequence: self.expect_last_sequence,
            subject_last_sequence: self
                .expect_last_subject_sequence
                .map(|s| (Template::new(self.subject()).render(1).to_owned(), s)),
        })
    }

    async fn publish_one(&self, client: &Client, mut checks: Checks, payload: String) -> Result<(), Failure> {
        let mut templates = Templates::from_args(self);
        let defaults = templates.render(1);
        let message = if self.jsonl {
            checks.parse(1, payload.as_bytes(), &defaults).map_err(Failure::usage)?
        } else {
            Message {
                subject: defaults.subject.to_owned(),
                payload: payload.into(),
                key: defaults.key.map(|key| key.to_owned().into()),
                message_id: defaults.message_id.map(str::to_owned),
                headers: self.header.iter().map(|(n, v)| (n.clone(), v.clone().into())).collect(),
                event_time_us: None,
            }
        };
        let replaced = schedule_replaced_by(client, &self.stream, &message).await;
        let acks = client.publish(&self.stream, vec![message], self.expect()).await?;
        let ack = acks
            .first()
            .ok_or_else(|| Failure::new(Exit::Failed, "the server sent no ack"))?;
        if !ack.duplicate
            && let Some(replaced) = replaced
        {
            output::status(replaced);
        }
        if let Some(path) = &self.acks {
            let mut file = create(path)?;
            let line = output::json_text(&AckLine {
                stream_id: &ack.stream_id,
                shard: ack.shard,
                first: ack.sequence,
                last: ack.sequence,
                tail: ack.tail,
                messages: 1,
                inputs: vec![(0, 0)],
                duplicates: usize::from(ack.duplicate),
            });
            writeln!(file, "{line}")?;
        }
        match (ack.sequence, ack.duplicate) {
            (Some(_), false) if self.quiet => {}
            (Some(s), false) => output::status(format!("stored: shard {}, sequence {s}", ack.shard)),
            (Some(s), true) => output::status(format!(
                "duplicate: not stored; the message with this id is sequence {s} of shard {}",
                ack.shard
            )),
            (None, _) => output::status(format!(
                "duplicate: not stored; shard {} has already seen this message id",
                ack.shard
            )),
        }
        Ok(())
    }

    async fn publish_records(self: Arc<Self>, client: &Client, checks: Checks) -> Result<(), Failure> {
        if self.expect().is_some() {
            return Err(Failure::usage(
                "--expect-… applies to a single message; pass that message as MESSAGE",
            ));
        }
        self.check_targets()?;
        if let Some(id) = self.msg_id.as_ref().filter(|id| !id.contains("{n}")) {
            // Put the file name or the time into the suggested message ID, so that it differs from the IDs of other
            // imports.
            let input = self
                .file
                .as_deref()
                .and_then(Path::file_name)
                .map(|name| name.to_string_lossy());
            let input =
                input.unwrap_or_else(|| humantime::format_rfc3339_seconds(SystemTime::now()).to_string().into());
            return Err(Failure::usage(format!(
                "all messages would have the id {id}, so only one would be stored; add a counter, as in --msg-id \
                 '{input}-{{n}}'"
            )));
        }
        let (input, size) = self.input()?;
        let (input, separator) = self.separated(input)?;
        let ledger = Arc::new(Ledger::new(&self, size)?);
        let (on_batch, on_wait) = (Arc::clone(&ledger), Arc::clone(&ledger));
        let publisher = client
            .publisher(&self.stream)
            .codec(self.codec)
            .batch_bytes(self.batch_bytes as usize)
            .memory_bytes(
                (self.batch_bytes as usize)
                    .saturating_mul(4)
                    .clamp(IN_FLIGHT_BYTES, 64 << 20),
            )
            .linger(self.linger)
            .retry_for(self.retry_for.unwrap_or(DEFAULT_RETRY_TIMEOUT))
            .stop_at_failure(true)
            .on_batch(move |report| on_batch.record_batch(report))
            .on_wait(move |report| on_wait.report_wait(report))
            .open()
            .await?;
        let publisher = Arc::new(publisher);
        if !self.quiet {
            access::mention_rate_quota(client, Traffic::Publish).await;
        }
        let mut stops = StopWatcher::watch(self.retry_for)?;
        let started = Instant::now();
        let records = Records::new(input, separator);
        let (args, to, outcomes) = (Arc::clone(&self), Arc::clone(&publisher), Arc::clone(&ledger));
        // Reading the input can block indefinitely, so it runs on its own thread, which cannot delay the exit.
        let feeding = spawn_blocking(move || Handle::current().block_on(args.feed(&to, records, &outcomes, checks)));
        let work = async {
            let fed = feeding.await;
            let stored = publisher.finish().await;
            (fed, stored)
        };
        tokio::pin!(work);
        let mut ended = None;
        let mut done = tokio::select! {
            done = &mut work => Some(done),
            cause = stops.next(&ledger, &publisher) => {
                ended = Some(cause);
                None
            }
        };
        if let Some(cause) = &ended {
            // `finish` also stops the publisher from accepting more messages.
            done = tokio::select! {
                biased;
                done = &mut work => Some(done),
                _ = publisher.finish() => None,
                () = tokio::time::sleep(cause.timeout()) => None,
                () = stops.signal() => None,
            };
        }
        let is_typed = self.file.is_none() && io::stdin().is_terminal();
        let accepted = publisher.taken();
        ledger.summary(started.elapsed(), accepted);
        // A rejected message is the root cause, so report it in preference to the error that stopped the input.
        if let Some(failure) = ledger.failure(accepted) {
            return Err(failure);
        }
        let (fed, stored) = match (done, ended) {
            // All work finished before the stop took effect.
            (Some((Ok(Ok(records)), Ok(()))), _) => (Ok(records), Ok(())),
            (_, Some(cause)) => {
                let mut failure = ledger.interrupted(cause.failure(), accepted, self.from_record);
                if is_typed {
                    // Interactive input cannot be replayed, so a hint to resume is useless.
                    failure.hint = None;
                }
                return Err(failure);
            }
            (Some((Ok(fed), stored)), None) => (fed, stored),
            (Some((Err(e), _)), None) => return Err(Failure::new(Exit::Failed, format!("cannot read the input: {e}"))),
            (None, None) => return Err(Failure::new(Exit::Failed, "publishing stopped unexpectedly")),
        };
        let records = fed?;
        stored?;
        let acked = ledger.acked.load(Ordering::Relaxed);
        if acked < accepted {
            return Err(unacknowledged_failure(acked, accepted, &ledger.republish_advice()));
        }
        if records < self.from_record && self.from_record > 1 {
            output::status(format!(
                "the input has only {} records, so --from-record {} skips all of them",
                show_count(records),
                self.from_record
            ));
        }
        Ok(())
    }

    /// Publishes the records of the input and returns their number.
    async fn feed(
        &self,
        publisher: &Publisher,
        mut records: Records<Input>,
        ledger: &Ledger,
        mut checks: Checks,
    ) -> Result<u64, Failure> {
        let mut templates = Templates::from_args(self);
        let headers: Vec<(&str, &[u8])> = self.header.iter().map(|(n, v)| (n.as_str(), v.as_bytes())).collect();
        let (mut n, mut read, mut marked) = (0, 0, 0);
        loop {
            n += 1;
            if read - marked >= CHECKPOINT_BYTES {
                ledger.checkpoint(publisher.taken(), read);
                marked = read;
            }
            let stop = |e: Failure| ledger.stopped_at(n, e);
            let record = records
                .next()
                .map_err(|e| match CarriageReturnLines::from_io_error(&e) {
                    Some(old) => Failure::usage(old.to_string()).hint(old.advice()),
                    None => stop(e.into()),
                })?;
            let Some(record) = record else {
                return Ok(n - 1);
            };
            read += record.len() as u64 + 1;
            if n < self.from_record || (self.jsonl && record.iter().all(u8::is_ascii_whitespace)) {
                ledger.skip(n);
                continue;
            }
            let defaults = templates.render(n);
            let given = if self.jsonl {
                let message = checks
                    .parse(n, record, &defaults)
                    .map_err(|e| stop(Failure::usage(e)))?;
                if message.message_id.is_none() {
                    ledger.note_message_without_id();
                }
                publisher.send_all(std::slice::from_ref(&message)).await
            } else {
                checks.check_line(record).map_err(stop)?;
                if defaults.message_id.is_none() {
                    ledger.note_message_without_id();
                }
                checks.note_schedule(n, defaults.subject, self.target());
                let fields = RecordFields {
                    subject: defaults.subject,
                    key: defaults.key.map(str::as_bytes),
                    message_id: defaults.message_id,
                    event_time: None,
                    headers: &headers,
                    payload: record,
                };
                publisher.send_fields(&fields).await
            };
            given.map_err(|e| stop(e.into()))?;
        }
    }
}

/// The values of `--subject`, `--key`, `--msg-id` and `--header`, which are applied to every message.
struct Templates<'a> {
    subject: Template,
    key: Option<Template>,
    message_id: Option<Template>,
    headers: &'a [(String, String)],
}

impl<'a> Templates<'a> {
    fn from_args(args: &'a PubArgs) -> Self {
        Templates {
            subject: Template::new(args.subject()),
            key: args.key.as_deref().map(Template::new),
            message_id: args.msg_id.as_deref().map(Template::new),
            headers: &args.header,
        }
    }

    fn render(&mut self, n: u64) -> Defaults<'_> {
        Defaults {
            subject: self.subject.render(n),
            key: self.key.as_mut().map(|key| key.render(n)),
            message_id: self.message_id.as_mut().map(|id| id.render(n)),
            headers: self.headers,
        }
    }
}

/// Returns the failure for an import with unacknowledged messages. Without it, a script that checks only the exit code
/// would assume that all messages were stored.
fn unacknowledged_failure(acked: u64, taken: u64, again: &str) -> Failure {
    Failure::new(
        Exit::Failed,
        format!(
            "{} of {} messages were not acknowledged",
            show_count(taken - acked),
            show_count(taken)
        ),
    )
    .hint(format!(
        "they may or may not be stored: check with `mainstem sub`, then {again}"
    ))
}

fn create(path: &Path) -> Result<File, Failure> {
    File::create(path).map_err(|e| Failure::from(e).context(format!("cannot write {}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_and_headers() {
        let mut t = Template::new("a.{n}.b");
        assert_eq!(
            (t.render(1).to_owned(), t.render(12).to_owned()),
            ("a.1.b".to_owned(), "a.12.b".to_owned())
        );
        assert_eq!(Template::new("plain").render(3), "plain");
        assert_eq!(header("a: b:c"), Ok(("a".to_owned(), "b:c".to_owned())));
        assert_eq!(header("a= b"), Ok(("a".to_owned(), " b".to_owned())));
        assert!(header("a").is_err());
    }
}
