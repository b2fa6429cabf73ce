//! `mainstem consumer`.

mod json;
mod pending;
mod show;
pub(crate) mod spec;

use std::time::Duration;

use clap::{Args, Subcommand};

pub(super) use self::show::{Backlog, skipped_note};
use self::show::{list, show, until_text};
use self::spec::{CreateArgs, EditArgs, StartArg};
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::flag_names;
use super::output::{self, Format, FormatArg};
use super::scheduled::Scheduled;
use super::stream::messages::explain_unmatched_filters;
use super::suggest;
use super::units::{self, Begin, Position, show_count, show_quantity};
use crate::client::model::micros;
use crate::client::proto::{ConsumerSpec, MessagePosition, RetentionPolicy};
use crate::client::{Client, StoredMessage};
use crate::payloads::{Payloads, ProtobufArgs};

/// Create, inspect, edit and remove consumers
#[derive(Debug, Args)]
pub struct ConsumerArgs {
    #[command(flatten)]
    stream: suggest::NamedStream,
    #[command(subcommand)]
    command: ConsumerCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Args)]
struct ConsumerRef {
    /// Stream name
    stream: String,
    /// Consumer name
    name: String,
}

#[derive(Debug, Subcommand)]
enum ConsumerCommand {
    /// Create a consumer; succeeds if it exists with the same settings
    #[command(visible_alias = "add")]
    Create(Box<CreateArgs>),
    /// List the consumers of a stream and their progress
    #[command(visible_aliases = ["list", "report"])]
    Ls {
        /// Stream name [default: all streams]
        stream: Option<String>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show a consumer's settings and its position in each shard
    ///
    /// Scheduled messages are counted among the newest 50,000 messages or 16 MiB.
    Info {
        #[command(flatten)]
        which: ConsumerRef,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Change a consumer's settings; omitted settings stay unchanged
    Edit(Box<EditArgs>),
    /// Remove a consumer, including its position and dead letters
    #[command(visible_alias = "delete")]
    Rm {
        #[command(flatten)]
        which: ConsumerRef,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Pause delivery
    Pause {
        #[command(flatten)]
        which: ConsumerRef,
        /// Duration of the pause [default: until `resume`]
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        r#for: Option<Duration>,
    },
    /// Resume delivery
    Resume {
        #[command(flatten)]
        which: ConsumerRef,
    },
    /// Release an exclusive consumer from its current client; the client that has waited longest takes over
    #[command(visible_alias = "unpin")]
    Release {
        #[command(flatten)]
        which: ConsumerRef,
    },
    /// Discard a consumer's delivery and ack state, and restart it
    Reset {
        #[command(flatten)]
        which: ConsumerRef,
        /// Start position: beginning, new, a sequence, last-N, a time, or a duration ago; not allowed for a
        /// last-per-subject consumer [default: the consumer's original start]
        #[arg(long, value_name = "WHERE", value_parser = units::begin)]
        from: Option<Begin>,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Redeliver a pending message without waiting for its delay or ack wait
    ///
    /// This ends a running attempt, so a message on its last attempt becomes a dead letter.
    Retry {
        #[command(flatten)]
        which: ConsumerRef,
        /// A message that `consumer info` lists, as SHARD:SEQUENCE
        #[arg(value_parser = units::position)]
        message: Position,
    },
    /// Make a pending message a dead letter
    ///
    /// A running handler is not interrupted. If it later acknowledges the message, the message is no longer a dead
    /// letter.
    Skip {
        #[command(flatten)]
        which: ConsumerRef,
        /// A message that `consumer info` lists, as SHARD:SEQUENCE
        #[arg(value_parser = units::position)]
        message: Position,
    },
    /// Manage dead letters: messages that reached the delivery limit or that a client terminated
    #[command(subcommand)]
    Dlq(DlqCommand),
}

#[derive(Debug, Subcommand)]
enum DlqCommand {
    /// List dead letters
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        which: ConsumerRef,
        /// Print each dead letter as a line of JSON
        #[arg(long, alias = "json")]
        jsonl: bool,
        #[command(flatten)]
        protobuf: ProtobufArgs,
    },
    /// Redeliver dead letters, with their delivery count reset
    Replay {
        #[command(flatten)]
        which: ConsumerRef,
        /// Dead letters to replay, as SHARD:SEQUENCE [default: all]
        #[arg(value_parser = units::position)]
        letters: Vec<Position>,
    },
    /// Discard dead letters
    Rm {
        #[command(flatten)]
        which: ConsumerRef,
        /// Dead letters to discard, as SHARD:SEQUENCE
        #[arg(value_parser = units::position, required_unless_present = "all")]
        letters: Vec<Position>,
        /// Discard every dead letter
        #[arg(long, conflicts_with = "letters")]
        all: bool,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
}

/// Converts message positions from the command line to the protocol's form. The shard may be omitted only if the stream
/// has one shard.
async fn positions(client: &Client, stream: &str, given: &[Position]) -> Result<Vec<MessagePosition>, Failure> {
    if given.iter().any(|position| position.shard.is_none()) && client.get_stream(stream).await?.shards.len() > 1 {
        let message =
            format!("stream {stream} has several shards, so give each message as SHARD:SEQUENCE, such as 0:17");
        return Err(Failure::usage(message));
    }
    let mut positions = Vec::from_iter(given.iter().map(|position| MessagePosition {
        shard: position.shard.unwrap_or(0),
        sequence: position.sequence,
    }));
    positions.sort_unstable_by_key(|position| (position.shard, position.sequence));
    positions.dedup();
    Ok(positions)
}

/// Fails if some of the requested messages were not dead letters. `verb` says what happened to the others.
fn all_found(named: u64, settled: u64, verb: &str) -> Result<(), Failure> {
    if settled >= named {
        return Ok(());
    }
    let what = match named {
        1 => "this message is not a dead letter".to_owned(),
        _ => format!(
            "{} of these {} messages are not dead letters",
            show_count(named - settled),
            show_count(named)
        ),
    };
    let mut failure = Failure::new(Exit::NotFound, what).hint("`mainstem consumer dlq ls` lists them");
    if settled > 0 {
        failure.outcome = format!("{verb} {}", show_quantity(settled, "dead letter")).into();
    }
    Err(failure)
}

async fn print_dead_letters(
    client: &Client,
    which: &ConsumerRef,
    payloads: &Payloads,
    jsonl: bool,
) -> Result<(), Failure> {
    let mut after = None;
    let spec = match client.get_consumer(&which.stream, &which.name).await {
        Err(error) if error.is_unavailable() => return Err(error.into()),
        found => found.ok().and_then(|consumer| consumer.spec),
    };
    let max_deliver = spec.unwrap_or_default().max_deliver;
    loop {
        let page = client.dead_letters(&which.stream, &which.name, after).await?;
        for letter in page.letters {
            let message = StoredMessage::from(letter.message.unwrap_or_default());
            if jsonl {
                let mut line = payloads.json(&message);
                line["attempt"] = letter.attempt.into();
                line["reason"] = Some(letter.reason).filter(|reason| !reason.is_empty()).into();
                output::feed_line(line)?;
                continue;
            }
            let payload = payloads.line(&message.payload, 200);
            let at = format!("{}:{}", message.shard, message.sequence);
            let label = if (1..=letter.attempt).contains(&max_deliver) {
                "last error"
            } else {
                "terminated"
            };
            let reason = match letter.reason.as_str() {
                "" => String::new(),
                reason => format!(" ({label}: {})", output::printable(reason.as_bytes(), 256)),
            };
            output::line(format!(
                "{at} {} deliveries{reason} {} {payload}",
                letter.attempt, message.subject
            ))?;
        }
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(()),
        }
    }
}

/// Prints a note about scheduled messages that match the consumer's filters. A consumer's counters do not include
/// messages that are not due yet.
async fn note_scheduled(client: &Client, stream: &str, filters: &[String], format: Format) {
    if format == Format::Table
        && let Some(scheduled) = Scheduled::find_by_name(client, stream).await
        && let Some(note) = scheduled.matching(filters).note()
    {
        output::status(note);
    }
}

/// Lists the consumers that the caller may see. If a stream is unavailable, lists the others and then fails.
async fn list_all(client: &Client, format: output::Format, now_us: u64) -> Result<(), Failure> {
    use futures_util::StreamExt as _;
    const CONCURRENT_CALLS: usize = 16;
    let specs = client
        .list_streams("")
        .await?
        .into_iter()
        .filter_map(|stream| stream.spec);
    let calls = specs.map(async |spec| (client.list_consumers(&spec.name).await, spec.name));
    let mut lists = futures_util::stream::iter(calls).buffered(CONCURRENT_CALLS);
    let (mut all, mut result) = (Vec::new(), Ok(()));
    while let Some((consumers, stream)) = lists.next().await {
        match consumers {
            Ok(consumers) => all.extend(consumers),
            Err(error) if error.is_access_denied() || error.code == tonic::Code::NotFound => {}
            Err(error) => result = Err(Failure::from(error).context(format!("the consumers of {stream} are missing"))),
        }
    }
    list(&all, true, format, now_us).and(result)
}

/// Asks for confirmation if the expiry of a consumer would delete messages.
async fn confirm_expiry(client: &Client, stream: &str) -> Result<(), Failure> {
    let spec = client.get_stream(stream).await?.spec.unwrap_or_default();
    let question = format!("When the consumer expires, {stream} deletes the messages that only it needs. Continue?");
    confirm(spec.retention() != RetentionPolicy::Interest, &question)
}

impl ConsumerArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        suggest::for_stream(&client, self.stream.0.clone(), self.run_with(client.clone()).await).await
    }

    async fn run_with(self, client: Client) -> Result<(), Failure> {
        let now = client.server_info().await?.time_us;
        let pause = async |which: ConsumerRef, until: Option<u64>| {
            let spec = ConsumerSpec {
                name: which.name,
                paused_until_us: until,
                ..ConsumerSpec::default()
            };
            let paths = vec!["paused_until_us".to_owned()];
            client.update_consumer(&which.stream, spec, paths).await
        };
        match self.command {
            ConsumerCommand::Create(args) => {
                let (spec, _) = args.settings.into_spec(args.which.name);
                let spec = ConsumerSpec {
                    last_per_subject: matches!(args.from, StartArg::LastPerSubject),
                    start: args.from.start(&client).await?,
                    filters: args.filter.concat(),
                    ack: args.ack.policy(),
                    sharing: args.sharing.mode(),
                    headers_only: args.headers_only,
                    ..spec
                };
                let filters = spec.filters.clone();
                let (consumer, existed) = client
                    .create_consumer(&args.which.stream, spec)
                    .await
                    .map_err(flag_names::failure)?;
                if existed {
                    output::status("the consumer already exists");
                }
                if let Some(why) = explain_unmatched_filters(&client, &args.which.stream, &filters).await {
                    output::status(format!("the consumer will receive no messages: {why}"));
                }
                show(&consumer, args.format.format, now)
            }
            ConsumerCommand::Ls { stream: None, format } => list_all(&client, format.format, now).await,
            ConsumerCommand::Ls {
                stream: Some(stream),
                format,
            } => {
                list(&client.list_consumers(&stream).await?, false, format.format, now)?;
                note_scheduled(&client, &stream, &[], format.format).await;
                Ok(())
            }
            ConsumerCommand::Info { which, format } => {
                let consumer = client.get_consumer(&which.stream, &which.name).await?;
                show(&consumer, format.format, now)?;
                if format.format == Format::Table {
                    pending::show(&client, &consumer, now).await?;
                }
                let filters = consumer.spec.unwrap_or_default().filters;
                note_scheduled(&client, &which.stream, &filters, format.format).await;
                Ok(())
            }
            ConsumerCommand::Edit(args) => {
                let (mut spec, mut paths) = args.settings.into_spec(args.which.name);
                args.fixed.read(&client, &mut spec, &mut paths).await?;
                args.selection
                    .read(&client, &args.which.stream, &mut spec, &mut paths)
                    .await?;
                if paths.is_empty() {
                    return Err(Failure::usage(
                        "no setting to change was given; see `mainstem consumer edit --help`",
                    ));
                }
                if spec.inactive_us.is_some() && !args.selection.yes {
                    confirm_expiry(&client, &args.which.stream).await?;
                }
                let has_wait = spec.ack_wait_us.is_some();
                let consumer = client
                    .update_consumer(&args.which.stream, spec, paths)
                    .await
                    .map_err(flag_names::failure)?;
                let is_overridden = consumer
                    .spec
                    .as_ref()
                    .is_some_and(|spec| spec.ack_wait_us != Some(spec.ack_wait_us_of(1)));
                if has_wait && is_overridden {
                    output::status("the consumer's backoff overrides --ack-wait; remove it with `--backoff none`");
                }
                show(&consumer, args.format.format, now)
            }
            ConsumerCommand::Rm { which, yes } => {
                confirm(
                    yes,
                    &format!(
                        "Remove consumer {}, including its position and dead letters?",
                        which.name
                    ),
                )?;
                client.delete_consumer(&which.stream, &which.name).await?;
                output::line(format!("{} is removed", which.name))
            }
            ConsumerCommand::Pause { which, r#for } => {
                let name = which.name.clone();
                let until = match r#for {
                    Some(time) => now.saturating_add(micros(time)),
                    None => u64::MAX,
                };
                pause(which, Some(until)).await?;
                output::line(format!("{name} is paused until {}", until_text(until)))
            }
            ConsumerCommand::Resume { which } => {
                let name = which.name.clone();
                pause(which, None).await?;
                output::line(format!("{name} is resumed"))
            }
            ConsumerCommand::Release { which } => {
                let holder = client.release_consumer(&which.stream, &which.name).await?;
                output::line(match holder {
                    Some(holder) => format!("released {} from {holder}", which.name),
                    None => format!("no client holds {}", which.name),
                })
            }
            ConsumerCommand::Reset { which, from, yes } => {
                confirm(
                    yes,
                    &format!("Reset {} and discard its delivery and ack state?", which.name),
                )?;
                let start = match from {
                    Some(from) => Some(from.start(&client).await?),
                    None => None,
                };
                let consumer = client.reset_consumer(&which.stream, &which.name, start).await?;
                show(&consumer, Format::Table, now)
            }
            ConsumerCommand::Retry { which, message } => {
                let at = positions(&client, &which.stream, &[message]).await?[0];
                pending::retry(&client, &which.stream, &which.name, at).await
            }
            ConsumerCommand::Skip { which, message } => {
                let at = positions(&client, &which.stream, &[message]).await?[0];
                pending::skip(&client, &which.stream, &which.name, at).await
            }
            ConsumerCommand::Dlq(DlqCommand::Ls { which, jsonl, protobuf }) => {
                let payloads = protobuf.payloads(&client, &which.stream).await?;
                print_dead_letters(&client, &which, &payloads, jsonl).await
            }
            ConsumerCommand::Dlq(DlqCommand::Replay { which, letters }) => {
                let letters = positions(&client, &which.stream, &letters).await?;
                let named = letters.len() as u64;
                let settled = client
                    .settle_dead_letters(&which.stream, &which.name, letters, false)
                    .await?;
                all_found(named, settled, "replayed")?;
                output::line(format!("{} messages will be redelivered", show_count(settled)))
            }
            ConsumerCommand::Dlq(DlqCommand::Rm {
                which,
                letters,
                all,
                yes,
            }) => {
                let letters = positions(&client, &which.stream, &letters).await?;
                let named = letters.len() as u64;
                let amount = if all { "all".to_owned() } else { show_count(named) };
                confirm(yes, &format!("Drop {amount} dead letters of {}?", which.name))?;
                let settled = if all {
                    client.drop_all_dead_letters(&which.stream, &which.name).await?
                } else {
                    client
                        .settle_dead_letters(&which.stream, &which.name, letters, true)
                        .await?
                };
                all_found(named, settled, "dropped")?;
                output::line(format!("dropped {} dead letters", show_count(settled)))
            }
        }
    }
}
