//! `mainstem sub`.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write as _};
use std::time::{Duration, Instant};

use clap::Args;
use serde::Serialize;

use super::access::{self, Traffic};
use super::annotations;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, printable};
use super::payloads::{Payloads, ProtobufArgs};
use super::scheduled::Schedule;
use super::stream::messages::{describe_tails, explain_unmatched_filters};
use super::suggest;
use super::units::{self, Begin, Position, Subjects, show_age_us, show_count, show_size, show_time_us};
use crate::client::proto;
use crate::client::{Client, MessageBatch, ReadEvent, Reader, RecordView, Start, StoredMessage};

/// Prints the stored messages of a stream, in order within each shard, and exits. With --follow, waits for new
/// messages. After a lost connection, reading resumes at the next message.
#[derive(Debug, Args)]
pub struct SubArgs {
    /// Stream name, or a subject with dots or wildcards, which selects its stream
    stream: String,

    /// Start position: beginning, new, a sequence, SHARD:SEQUENCE (reads only that shard), last-N (per shard), a time
    /// (2026-01-31T12:00:00Z), or a duration ago (10m). The NATS flags --all, --new, --last, --since and
    /// --start-sequence also work
    #[arg(
        long, aliases = ["since", "start-sequence"], value_name = "WHERE", default_value = "beginning", value_parser = from,
        default_value_ifs = [("new", "true", "new"), ("last", "true", "last")], group = "start"
    )]
    from: (Option<u32>, Begin),

    #[arg(id = "all", long = "all", hide = true, group = "start")]
    _all: bool,

    #[arg(id = "new", long = "new", hide = true, group = "start")]
    _new: bool,

    #[arg(id = "last", long = "last", hide = true, group = "start")]
    _last: bool,

    /// Wait for new messages
    #[arg(long, short = 'f')]
    follow: bool,

    /// Read only messages whose subject matches, e.g. `orders.*.eu` or `orders.>`; comma-separated or repeated (`\,` is
    /// a literal comma)
    #[arg(long, alias = "subject", value_name = "FILTER", value_parser = units::subjects)]
    filter: Vec<Subjects>,

    /// Exit after this many messages
    #[arg(long, short = 'n', value_name = "N", value_parser = units::count)]
    count: Option<u64>,

    /// Read only these shards; comma-separated or repeated
    #[arg(long, value_name = "INDEX", value_delimiter = ',')]
    shard: Vec<u32>,

    /// Print only the payloads, unescaped, each followed by --delimiter
    #[arg(long, conflicts_with_all = ["jsonl", "descriptor_set"])]
    raw: bool,

    /// Print each message as a JSON line that `mainstem pub --jsonl` accepts
    #[arg(long, alias = "json")]
    jsonl: bool,

    /// With --raw: text to print after each payload, which may contain the escapes \n \r \t \0 \\ [default: \n]
    #[arg(long, value_name = "TEXT", value_parser = units::separator, allow_hyphen_values = true)]
    delimiter: Option<Bytes>,

    #[command(flatten)]
    protobuf: ProtobufArgs,

    #[command(flatten)]
    consistency: ConsistencyArg,

    /// How long to retry while the server or the stream is unavailable; `0s` tries once [default: 60s; the first
    /// connection uses --connect-for]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    retry_for: Option<Duration>,

    /// Print no status messages
    #[arg(long, short = 'q')]
    quiet: bool,

    #[command(flatten)]
    connect: Connect,
}

type Bytes = std::vec::Vec<u8>;

/// Parses `--from` into the shard that it selects, if any, and the start.
fn from(text: &str) -> Result<(Option<u32>, Begin), String> {
    match units::position(text) {
        Ok(position) => Ok((position.shard, units::begin(&position.sequence.to_string())?)),
        Err(_) => Ok((None, units::begin(text)?)),
    }
}

/// The `--consistency` flag, shared by the commands that read messages.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct ConsistencyArg {
    /// Read consistency. `local` reads from a replica or a mirror, even without a leader, a quorum or a link, and reports how stale it is
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
}

/// Read consistency level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Consistency {
    /// Includes every message acknowledged before the read began; needs the leader, and at a mirror the writer
    Linearizable,
    /// Like `linearizable`, but the writer itself serves the read
    Writer,
    /// Includes the messages that one replica has applied; may be stale
    Local,
}

impl ConsistencyArg {
    pub(super) fn get(self) -> proto::Consistency {
        match self.consistency {
            Consistency::Linearizable => proto::Consistency::Linearizable,
            Consistency::Writer => proto::Consistency::Writer,
            Consistency::Local => proto::Consistency::Local,
        }
    }
}

/// Describes how stale a local read is.
pub(super) fn freshness_note(fresh: &proto::Freshness) -> String {
    let contact = match fresh.heard_ago_us {
        Some(ago) => format!("last contact with the leader {} ago", show_age_us(ago)),
        None => "no contact with a leader since the node started".to_owned(),
    };
    let behind = match (fresh.missing_bytes, fresh.unapplied_entries) {
        (0, 0) => String::new(),
        (0, n) => format!(", {} entries not applied yet", show_count(n)),
        (bytes, _) => format!("; about {} of newer messages are missing", show_size(bytes)),
    };
    let mirror = match fresh.written_in.as_str() {
        "" => String::new(),
        writer => format!("; this is a mirror, and {writer} may have newer messages"),
    };
    format!(
        "shard {} on node {}: up to sequence {}, {contact}{behind}{mirror}",
        fresh.shard,
        Some(fresh.node_name.clone())
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| format!("#{}", fresh.node_id)),
        fresh.tail.saturating_sub(1)
    )
}

/// Returns a notice that the sequences in `from..to` were removed before they could be read.
pub(super) fn truncation_note(shard: u32, from: u64, to: u64) -> String {
    format!("sequences {from} to {} of shard {shard} are no longer stored", to - 1)
}

#[derive(Debug, Serialize)]
pub(crate) struct FreshnessJson {
    shard: u32,
    node_id: u64,
    tail: u64,
    heard_ago_us: Option<u64>,
    unapplied_entries: u64,
    missing_bytes: u64,
}

pub(crate) fn freshness_json(fresh: &proto::Freshness) -> FreshnessJson {
    FreshnessJson {
        shard: fresh.shard,
        node_id: fresh.node_id,
        tail: fresh.tail,
        heard_ago_us: fresh.heard_ago_us,
        unapplied_entries: fresh.unapplied_entries,
        missing_bytes: fresh.missing_bytes,
    }
}

/// Counters of the printed messages.
#[derive(Debug, Default)]
struct ReadStats {
    messages: u64,
    bytes: u64,
    /// The shard and its next sequence, if the read stopped in the middle of a batch.
    stopped_at: Option<(u32, u64)>,
    /// The next sequence of each shard when the reader reached the end. With a filter, this can be well past the last
    /// printed message.
    tails: BTreeMap<u32, u64>,
}

impl ReadStats {
    /// Formats the sequences at which a later read would resume, as in `shard 0: 17`.
    fn next(&self, reader: &Reader) -> String {
        const NAMED_MAX: usize = 16;
        let positions = reader.positions();
        let next_sequences = positions.iter().take(NAMED_MAX).map(|(&shard, &next)| {
            let within = self.stopped_at.filter(|(at, _)| *at == shard);
            let next = next.max(self.tails.get(&shard).copied().unwrap_or(0));
            format!("shard {shard}: {}", within.map_or(next, |(_, next)| next))
        });
        let more = positions.len().saturating_sub(NAMED_MAX);
        let more = (more > 0).then(|| format!("and {more} more"));
        next_sequences.chain(more).collect::<Vec<_>>().join(", ")
    }
}

impl SubArgs {
    pub(super) async fn run(mut self, globals: &Globals) -> Result<(), Failure> {
        if self.delimiter.is_some() && !self.raw {
            output::status("--delimiter has no effect without --raw");
        }
        let client = self.connect.client(globals)?.with_consistency(self.consistency.get());
        if self.stream.contains(['.', '*', '>']) {
            self.select_by_subject(&client).await?;
        }
        suggest::for_stream(&client, self.stream.clone(), self.read(client.clone()).await).await
    }

    /// Turns the argument into a filter on the one stream that has such subjects.
    async fn select_by_subject(&mut self, client: &Client) -> Result<(), Failure> {
        if !self.filter.is_empty() {
            return Err(Failure::usage("give either a subject, or a stream name with --filter"));
        }
        let subject = self.stream.clone();
        let streams = suggest::candidates_for_subject(client, &subject).await?;
        self.filter.push(units::subjects(&subject).map_err(Failure::usage)?);
        self.stream = match Vec::from_iter(suggest::streams_for_subject(&streams, &subject))[..] {
            [stream] => stream.to_owned(),
            [] => {
                let failure = Failure::new(Exit::NotFound, format!("no stream has the subject {subject}"));
                return Err(failure.hint("`mainstem stream ls` lists the streams"));
            }
            [first, second, ..] => {
                let failure = Failure::usage(format!(
                    "{subject} matches several streams, such as {first} and {second}"
                ));
                return Err(failure.hint(format!("choose one: `mainstem sub {first} --filter '{subject}'`")));
            }
        };
        Ok(())
    }

    async fn read(self, client: Client) -> Result<(), Failure> {
        let (shard, begin) = self.from.clone();
        let start = begin.start(&client).await?;
        let shards = match start {
            Start::Sequence(sequence) => Position { shard, sequence }.shards(&self.shard)?,
            Start::Beginning | Start::New | Start::TimeUs(_) | Start::Last(_) | Start::Cursor(_) => self.shard.clone(),
        };
        let mut builder = client.reader(&self.stream).from(start.clone()).shards(shards);
        if let Some(time) = self.retry_for {
            builder = builder.retry_for(time);
        }
        for filter in self.filter.iter().flatten() {
            builder = builder.filter(filter);
        }
        if !self.follow {
            builder = builder.stop_at_tail();
        }
        if let Some(count) = self.count {
            // The server need not send more than the requested messages.
            builder = builder.credit(count.clamp(1, 1_000_000), 16 << 20);
        }
        let mut reader = builder.open().await?;
        let payloads = self.protobuf.payloads(&client, &self.stream).await?;
        self.check_start(&start, &reader)?;
        if !self.quiet {
            access::mention_rate_quota(&client, Traffic::Read).await;
        }
        let filters: Vec<_> = self.filter.iter().flatten().cloned().collect();
        if self.follow && !self.quiet {
            // Warn about a filter that can never match, because the command would otherwise wait forever without
            // output.
            self.explain_no_match(&client, &filters).await;
        }
        let started = Instant::now();
        let mut done = ReadStats::default();
        let result = tokio::select! {
            result = self.print(&mut reader, &payloads, &mut done) => result,
            _ = tokio::signal::ctrl_c() => Ok(()),
        };
        if !self.quiet {
            output::status(format!(
                "{} messages, {} of payload in {:.2} s; next sequence of {}",
                show_count(done.messages),
                show_size(done.bytes),
                started.elapsed().as_secs_f64(),
                done.next(&reader),
            ));
            if done.messages == 0 && !self.follow && self.count != Some(0) {
                self.explain_no_match(&client, &filters).await;
            }
        }
        result?;
        match self.count {
            Some(wanted) if done.messages < wanted && !self.follow && done.messages == 0 && wanted > 0 => {
                Err(Failure::new(Exit::NotFound, "no matching message was found"))
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn explain_no_match(&self, client: &Client, filters: &[String]) {
        if let Some(why) = explain_unmatched_filters(client, &self.stream, filters).await {
            output::status(why);
        }
    }

    /// Checks whether the start sequence is past the end of any shard. If it is past the end of all shards, a read
    /// without `--follow` fails, and a read with `--follow` prints a notice.
    fn check_start(&self, start: &Start, reader: &Reader) -> Result<(), Failure> {
        let &Start::Sequence(sequence) = start else {
            return Ok(());
        };
        let begins = reader.positions().iter().map(|(shard, next)| (*shard, *next));
        let before: Vec<_> = begins.filter(|(_, next)| *next < sequence).collect();
        if before.is_empty() {
            return Ok(());
        }
        let is_nowhere = before.len() == reader.positions().len();
        let text = format!("sequence {sequence} does not exist yet: {}", describe_tails(&before));
        match (is_nowhere, self.follow) {
            (true, false) => return Err(Failure::new(Exit::NotFound, text)),
            (true, true) => output::status(format!("{text}; showing new messages instead")),
            (false, _) if self.quiet => {}
            (false, _) => output::status(format!(
                "sequence {sequence} is not in every shard: {}",
                describe_tails(&before)
            )),
        }
        Ok(())
    }

    async fn print(&self, reader: &mut Reader, payloads: &Payloads, done: &mut ReadStats) -> Result<(), Failure> {
        let mut out = BufWriter::with_capacity(1 << 18, io::stdout());
        if self.count == Some(0) {
            return Ok(());
        }
        while let Some(event) = reader.next_event().await? {
            match event {
                ReadEvent::Batch(batch) => {
                    for (sequence, record) in &batch {
                        self.message(&mut out, payloads, &batch, sequence, &record)?;
                        done.messages += 1;
                        done.bytes += record.payload.len() as u64;
                        if Some(done.messages) == self.count {
                            done.stopped_at = Some((batch.shard, sequence + 1));
                            return Ok(out.flush()?);
                        }
                    }
                    if self.follow {
                        out.flush()?;
                    }
                }
                ReadEvent::Truncated { shard, from, to } => {
                    output::status(truncation_note(shard, from, to));
                }
                ReadEvent::CaughtUp { freshness, tails, .. } => {
                    out.flush()?;
                    done.tails.extend(tails);
                    if !self.quiet && !self.follow {
                        freshness.iter().map(freshness_note).for_each(output::status);
                    }
                }
                ReadEvent::Heartbeat { .. } => out.flush()?,
                _ => {}
            }
        }
        Ok(out.flush()?)
    }

    fn message(
        &self,
        out: &mut impl io::Write,
        payloads: &Payloads,
        batch: &MessageBatch,
        sequence: u64,
        record: &RecordView<'_>,
    ) -> io::Result<()> {
        if self.raw {
            out.write_all(record.payload)?;
            return out.write_all(self.delimiter.as_deref().unwrap_or(b"\n"));
        }
        if self.jsonl {
            let message = batch.to_owned_message(sequence, record);
            serde_json::to_writer(&mut *out, &payloads.json(&message))?;
            return out.write_all(b"\n");
        }
        write!(
            out,
            "{}:{sequence} {} {} ",
            batch.shard,
            show_time_us(batch.append_time_us),
            record.subject
        )?;
        out.write_all(annotations::prefix(record.headers.into_iter(), batch.append_time_us).as_bytes())?;
        out.write_all(payloads.line(record.payload, usize::MAX).as_bytes())?;
        out.write_all(b"\n")
    }
}

/// Formats a message's metadata as one field per line.
pub(super) fn describe(m: &StoredMessage) -> String {
    let mut pairs = vec![
        ("sequence", format!("{} of shard {}", m.sequence, m.shard)),
        ("time", show_time_us(m.append_time_us)),
        ("subject", m.subject.clone()),
    ];
    if let Some(key) = &m.key {
        pairs.push(("key", printable(key, 200)));
    }
    if let Some(id) = &m.message_id {
        pairs.push(("message id", printable(id.as_bytes(), 300)));
    }
    if let Some(time) = m.event_time_us {
        pairs.push(("event time", show_time_us(time)));
    }
    if let Some(schedule) = Schedule::from_headers(annotations::headers_of(m), m.append_time_us) {
        pairs.push(("scheduled for", show_time_us(schedule.next_us)));
    }
    for (name, value) in &m.headers {
        pairs.push(("header", format!("{name}: {}", printable(value, 200))));
    }
    pairs.push(("payload", show_size(m.payload.len() as u64)));
    output::pairs(&pairs)
}
