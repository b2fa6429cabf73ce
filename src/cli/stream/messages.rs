//! `mainstem stream view` and `get`.

use std::io::{self, IsTerminal as _};

use clap::Args;
use serde::Serialize;
use serde_json::Value;

use crate::annotations;
use crate::client::model::subject::texts_overlap;
use crate::client::proto::get_request::By;
use crate::client::proto::{Freshness, GetBySequence, GetFirstAtTime, GetLastBySubject, GetNextBySubject, Truncated};
use crate::client::{Client, ClientError, Start, StoredMessage};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::payloads::{Payloads, ProtobufArgs};
use crate::subscribe::{ConsistencyArg, FreshnessJson, describe, freshness_json, freshness_note, truncation_note};
use crate::units::{self, Begin, Moment, Position, Subjects, show_count, show_cursor, show_size, show_time_us};

/// Maximum payload bytes held in memory. A page ends early when it reaches this size.
pub(super) const PAGE_BYTES_MAX: usize = 64 << 20;

/// Show a page of messages
#[derive(Debug, Args)]
pub(super) struct ViewArgs {
    /// Stream name
    name: String,
    /// Start position: beginning, a sequence, last-N (per shard), a time, a duration ago, or the cursor printed by the
    /// previous page [default: the newest messages across all shards]
    #[arg(long, value_name = "WHERE", value_parser = units::begin)]
    from: Option<Begin>,
    /// Number of messages, at most 1,000
    #[arg(long, short = 'n', value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    count: u32,
    /// Show only messages whose subject matches; comma-separated or repeated (`\,` is a literal comma)
    #[arg(long, value_name = "FILTER", value_parser = units::subjects)]
    filter: Vec<Subjects>,
    #[command(flatten)]
    protobuf: ProtobufArgs,
    #[command(flatten)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    format: FormatArg,
}

/// The requested messages, collected from one or more responses.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) messages: Vec<StoredMessage>,
    pub(super) truncated: Vec<Truncated>,
    pub(super) freshness: Vec<Freshness>,
    /// The start of the next page; `None` if there is none.
    pub(super) next: Option<Start>,
}

impl Page {
    /// Reads until the page is full or the end is reached. The server also ends its pages by size and by time, so this
    /// may take several calls.
    pub(super) async fn read(
        client: &Client,
        name: &str,
        start: Start,
        filters: &[String],
        count: u32,
    ) -> Result<Self, ClientError> {
        let (mut held, mut next) = (0, start);
        let mut page = Page {
            messages: Vec::new(),
            truncated: Vec::new(),
            freshness: Vec::new(),
            next: None,
        };
        loop {
            let left = count.saturating_sub(u32::try_from(page.messages.len()).unwrap_or(u32::MAX));
            let (more, truncated) = client.fetch_page(name, next, filters.to_vec(), left).await?;
            held += more.messages.iter().map(|m| m.payload.len()).sum::<usize>();
            page.messages.extend(more.messages);
            page.truncated.extend(truncated);
            page.freshness = more.freshness;
            if more.caught_up {
                return Ok(page);
            }
            next = Start::Cursor(more.cursor);
            if page.messages.len() >= count as usize || held >= PAGE_BYTES_MAX {
                page.next = Some(next);
                return Ok(page);
            }
        }
    }
}

/// The output of `stream view`.
#[derive(Debug, Serialize)]
struct PageJson {
    messages: Vec<Value>,
    caught_up: bool,
    cursor: Option<String>,
    freshness: Vec<FreshnessJson>,
}

impl ViewArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let client = client.clone().with_consistency(self.consistency.get());
        let payloads = self.protobuf.payloads(&client, &self.name).await?;
        let filters = self.filter.concat();
        let (start, page) = match self.from {
            Some(from) => {
                let start = from.start(&client).await?;
                let page = Page::read(&client, &self.name, start.clone(), &filters, self.count).await?;
                (Some(start), page)
            }
            None => {
                let (page, looked_at) = Page::newest(&client, &self.name, &filters, self.count).await?;
                if let Some(last) = looked_at {
                    output::status(format!(
                        "searched only the last {} messages of each shard; --from beginning searches all",
                        show_count(last)
                    ));
                }
                (None, page)
            }
        };
        for gone in &page.truncated {
            output::status(truncation_note(gone.shard, gone.from, gone.to));
        }
        let next = match &page.next {
            Some(Start::Cursor(cursor)) => Some(show_cursor(cursor)),
            Some(_) | None => None,
        };
        if self.format.format == Format::Json {
            return output::json(&PageJson {
                messages: page.messages.iter().map(|message| payloads.json(message)).collect(),
                caught_up: page.next.is_none(),
                cursor: next,
                freshness: page.freshness.iter().map(freshness_json).collect(),
            });
        }
        for fresh in &page.freshness {
            output::status(freshness_note(fresh));
        }
        if page.messages.is_empty() {
            let why = match start {
                Some(Start::Sequence(sequence)) => explain_past_end(&client, &self.name, sequence).await,
                Some(Start::Beginning | Start::New | Start::TimeUs(_) | Start::Last(_) | Start::Cursor(_)) | None => {
                    explain_unmatched_filters(&client, &self.name, &filters).await
                }
            };
            output::status(why.unwrap_or_else(|| "no messages found".to_owned()));
        } else {
            output::line(table(&page.messages, &payloads))?;
        }
        if let Some(next) = next {
            output::status(format!("next page: --from {next}"));
        }
        Ok(())
    }
}

fn table(messages: &[StoredMessage], payloads: &Payloads) -> output::Table {
    let mut table = output::table(&[">shard", ">sequence", "time", "subject", ">?size", "payload"]);
    for m in messages {
        table.add_row([
            m.shard.to_string(),
            m.sequence.to_string(),
            show_time_us(m.append_time_us),
            m.subject.clone(),
            show_size(m.payload.len() as u64),
            annotations::prefix_of(m) + &payloads.line(&m.payload, 60),
        ]);
    }
    table
}

/// Returns an explanation if none of the filters can match any subject of the stream.
pub(crate) async fn explain_unmatched_filters(client: &Client, name: &str, filters: &[String]) -> Option<String> {
    if filters.is_empty() {
        return None;
    }
    let subjects = client.get_stream(name).await.ok()?.spec?.subjects;
    let can_be = |filter: &String| subjects.iter().any(|subject| texts_overlap(filter, subject));
    (!filters.iter().any(can_be)).then(|| {
        format!(
            "no subject of stream {name} can match {}; its subjects are {}",
            filters.join(", "),
            subjects.join(", ")
        )
    })
}

/// Returns an explanation if no shard has reached `sequence`.
async fn explain_past_end(client: &Client, name: &str, sequence: u64) -> Option<String> {
    let stream = client.get_stream(name).await.ok()?;
    let tails: Vec<_> = stream.shards.iter().map(|s| (s.index, s.tail)).collect();
    let is_beyond = !tails.is_empty() && tails.iter().all(|(_, tail)| *tail < sequence);
    is_beyond.then(|| format!("sequence {sequence} does not exist yet: {}", describe_tails(&tails)))
}

/// Describes where shards end, as in `shard 0 ends with sequence 3`. `tails` holds each shard's next sequence.
pub(crate) fn describe_tails(tails: &[(u32, u64)]) -> String {
    const NAMED_MAX: usize = 8;
    let ends = tails.iter().take(NAMED_MAX).map(|(shard, tail)| match tail {
        0 | 1 => format!("shard {shard} has never had a message"),
        _ => format!("shard {shard} ends with sequence {}", tail - 1),
    });
    let more = tails.len().saturating_sub(NAMED_MAX);
    let more = (more > 0).then(|| format!("and {more} more shards end earlier"));
    ends.chain(more).collect::<Vec<_>>().join(", ")
}

/// Get a message; prints its payload to standard output and its metadata to standard error. Several messages are always
/// printed as JSON lines
#[derive(Debug, Args)]
pub(super) struct GetArgs {
    /// Stream name
    name: String,
    /// One or more messages, each as SEQUENCE or SHARD:SEQUENCE
    #[arg(
        required_unless_present_any = ["last_by_subject", "next_by_subject", "at"],
        conflicts_with_all = ["last_by_subject", "at"],
        value_parser = units::position
    )]
    sequence: Vec<Position>,
    /// Get the last message with this subject; repeatable
    #[arg(long, alias = "last-for", value_name = "SUBJECT", conflicts_with_all = ["at", "shard", "next_by_subject"])]
    last_by_subject: Vec<String>,
    /// Get the first message that matches this filter, starting at SEQUENCE or at the beginning
    #[arg(long, alias = "next-for", value_name = "FILTER", conflicts_with = "at")]
    next_by_subject: Option<String>,
    /// Get the first message stored at or after this time
    #[arg(long, alias = "first-at-time", value_name = "TIME", value_parser = units::moment)]
    at: Option<Moment>,
    /// Shard index [default: 0, or all shards with --at]
    #[arg(long, value_name = "INDEX")]
    shard: Option<u32>,
    #[command(flatten)]
    protobuf: ProtobufArgs,
    #[command(flatten)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    format: FormatArg,
}

type FoundMessage = (StoredMessage, Option<Freshness>);

impl GetArgs {
    pub(super) async fn run(mut self, client: &Client) -> Result<(), Failure> {
        let client = client.clone().with_consistency(self.consistency.get());
        for position in &mut self.sequence {
            position.shard = position.shard_or(self.shard)?;
        }
        let payloads = self.protobuf.payloads(&client, &self.name).await?;
        if self.sequence.len() + self.last_by_subject.len() > 1 {
            return self.print_several(&client, &payloads).await;
        }
        let (message, freshness) = self.get(&client).await?;
        if let Some(fresh) = &freshness {
            output::status(freshness_note(fresh));
        }
        if self.format.format == Format::Json {
            let json = payloads.json(&message);
            // On one line, the document is also valid input for `pub --jsonl`.
            return if io::stdout().is_terminal() {
                output::json(&json)
            } else {
                output::line(json)
            };
        }
        output::status(describe(&message).trim_end());
        payloads.write(&message.payload)
    }

    /// Selects the message at `position` or, with `--next-by-subject`, the first match at or after it.
    fn by(&self, position: Position) -> By {
        let (shard, sequence) = (position.shard.unwrap_or(0), position.sequence);
        match self.next_by_subject.clone() {
            None => By::Sequence(GetBySequence { shard, sequence }),
            Some(subject) => By::NextBySubject(GetNextBySubject {
                shard,
                sequence,
                subject,
            }),
        }
    }

    /// Prints the messages that exist, and fails if any is missing.
    async fn print_several(&self, client: &Client, payloads: &Payloads) -> Result<(), Failure> {
        let lasts = self.last_by_subject.iter().cloned();
        let lasts = lasts.map(|subject| By::LastBySubject(GetLastBySubject { subject }));
        let wanted = self.sequence.iter().map(|position| self.by(*position)).chain(lasts);
        let mut missing = None;
        for found in client.get_many(&self.name, wanted.collect()).await? {
            match found {
                Ok(message) => output::line(payloads.json(&message))?,
                Err(error) => missing.replace(error).into_iter().for_each(output::status),
            }
        }
        missing.map_or(Ok(()), |error| Err(error.into()))
    }

    async fn get(&self, client: &Client) -> Result<FoundMessage, Failure> {
        match (self.sequence.first().copied(), self.last_by_subject.first(), self.at) {
            (None, _, _) if self.next_by_subject.is_some() => {
                let first = Position {
                    shard: self.shard,
                    sequence: 1,
                };
                self.by_sequence(client, first).await
            }
            (Some(position), _, _) => self.by_sequence(client, position).await,
            (None, Some(subject), _) => {
                let subject = subject.clone();
                let by = By::LastBySubject(GetLastBySubject { subject });
                Ok(client.get(&self.name, by).await?)
            }
            (None, None, at) => {
                let time_us = at
                    .ok_or_else(|| Failure::usage("specify a sequence, --last-by-subject, --next-by-subject or --at"))?
                    .time_us(client)
                    .await?;
                let got = match self.shard {
                    Some(shard) => {
                        let by = By::FirstAtTime(GetFirstAtTime { shard, time_us });
                        client.get(&self.name, by).await.map_err(Failure::from)
                    }
                    None => self.first_of_all(client, time_us).await,
                };
                got.map_err(|mut failure| {
                    // The server's message gives the time in microseconds, which is hard to read.
                    if failure.has_reason("NO_MESSAGE") {
                        let time = show_time_us(time_us);
                        failure.message = format!("there is no message at or after {time} [NO_MESSAGE]");
                    }
                    failure
                })
            }
        }
    }

    async fn by_sequence(&self, client: &Client, position: Position) -> Result<FoundMessage, Failure> {
        let (shard, sequence) = (position.shard.unwrap_or(0), position.sequence);
        let e = match client.get(&self.name, self.by(position)).await {
            Ok(got) => return Ok(got),
            Err(e) => e,
        };
        let is_gone = e.reason == "NOT_RETAINED";
        let mut failure = Failure::from(e);
        if failure.exit != Exit::NotFound {
            return Err(failure);
        }
        let shards = client.get_stream(&self.name).await.unwrap_or_default().shards;
        let empty = shards.iter().find(|s| s.index == shard && s.floor == s.tail);
        if is_gone && let Some(empty) = empty {
            failure.message = format!(
                "sequence {sequence} is no longer stored: shard {shard} is empty, and its next sequence is {} \
                 [NOT_RETAINED]",
                empty.tail
            );
        }
        // Each shard has its own sequences, so point out that only shard 0 was searched.
        Err(match shards.len() {
            _ if position.shard.is_some() => failure,
            0 | 1 => failure,
            count => failure.hint(format!(
                "searched shard 0 of {count}; select another with --shard INDEX. `mainstem stream info {}` shows \
                 each shard's sequences",
                self.name
            )),
        })
    }

    /// Returns the earliest message at or after `time_us` across all shards.
    async fn first_of_all(&self, client: &Client, time_us: u64) -> Result<FoundMessage, Failure> {
        let shards = client.get_stream(&self.name).await?.shards;
        let (mut first, mut none): (Option<FoundMessage>, _) = (None, None);
        for shard in shards {
            let shard = shard.index;
            match client
                .get(&self.name, By::FirstAtTime(GetFirstAtTime { shard, time_us }))
                .await
            {
                Ok(got) => {
                    let is_earlier = first
                        .as_ref()
                        .is_none_or(|(m, _)| got.0.append_time_us < m.append_time_us);
                    if is_earlier {
                        first = Some(got);
                    }
                }
                Err(e) if e.is_not_found() => none = Some(e),
                Err(e) => return Err(e.into()),
            }
        }
        match (first, none) {
            (Some(got), _) => Ok(got),
            (None, Some(e)) => Err(e.into()),
            (None, None) => Err(Failure::new(Exit::NotFound, "the stream has no shards")),
        }
    }
}
