//! `mainstem consumer`.

mod show;
mod spec;

use std::time::Duration;

use clap::{Args, Subcommand};

pub(super) use self::show::{Backlog, skipped_note};
use self::show::{list, show, until_text};
use self::spec::{CreateArgs, EditArgs, From, micros};
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::flag_names;
use super::output::{self, Format, FormatArg, message_json};
use super::scheduled::Scheduled;
use super::stream::messages::unmatched;
use super::suggest;
use super::units::{self, Begin, Position, show_count};
use crate::client::proto::{ConsumerSpec, MessagePosition};
use crate::client::{Client, StoredMessage};

/// Create, list, change and remove consumers: the cluster remembers what they have got and acknowledged
#[derive(Debug, Args)]
pub struct ConsumerArgs {
    #[command(subcommand)]
    command: ConsumerCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Args)]
struct Which {
    /// The stream
    stream: String,
    /// The consumer
    name: String,
}

#[derive(Debug, Subcommand)]
enum ConsumerCommand {
    /// Create a consumer; creating the identical one again succeeds
    #[command(visible_alias = "add")]
    Create(Box<CreateArgs>),
    /// List the consumers of a stream, and how far they are; also `consumer report`
    #[command(visible_aliases = ["list", "report"])]
    Ls {
        /// The stream
        stream: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show a consumer, its settings, and how far it is in each shard
    Info {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Change a consumer; only what is named is changed
    Edit(Box<EditArgs>),
    /// Remove a consumer, with all that it remembers
    #[command(visible_alias = "delete")]
    Rm {
        #[command(flatten)]
        which: Which,
        /// Do not ask
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Deliver nothing for a while
    Pause {
        #[command(flatten)]
        which: Which,
        /// How long [default: until `resume`]
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        r#for: Option<Duration>,
    },
    /// Deliver again
    Resume {
        #[command(flatten)]
        which: Which,
    },
    /// Take an exclusive consumer from the client that has it; the one that has waited longest gets it
    #[command(visible_alias = "unpin")]
    Release {
        #[command(flatten)]
        which: Which,
    },
    /// Forget what was delivered and acknowledged, and begin again
    Reset {
        #[command(flatten)]
        which: Which,
        /// Where: beginning, new, a sequence, last-N, a time, or a duration ago; not for a consumer that was created with last-per-subject
        /// [default: where the consumer began]
        #[arg(long, value_name = "WHERE", value_parser = units::begin)]
        from: Option<Begin>,
        /// Do not ask
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Manage dead letters: messages that reached the delivery limit, or that a client gave up
    #[command(subcommand)]
    Dlq(DlqCommand),
}

#[derive(Debug, Subcommand)]
enum DlqCommand {
    /// List the dead letters
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        which: Which,
        /// Print each as a line of JSON
        #[arg(long, alias = "json")]
        jsonl: bool,
    },
    /// Deliver dead letters again, as if for the first time
    Replay {
        #[command(flatten)]
        which: Which,
        /// Only these: SHARD:SEQUENCE, as `ls` shows them [default: all]
        #[arg(value_parser = units::position)]
        letters: Vec<Position>,
    },
    /// Drop dead letters: they are done
    Rm {
        #[command(flatten)]
        which: Which,
        /// Only these: SHARD:SEQUENCE, as `ls` shows them [default: all]
        #[arg(value_parser = units::position)]
        letters: Vec<Position>,
        /// Do not ask
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
}

/// A sequence without a shard is accepted if the stream has only one shard.
async fn positions(client: &Client, stream: &str, given: &[Position]) -> Result<Vec<MessagePosition>, Failure> {
    if given.iter().any(|position| position.shard.is_none()) && client.get_stream(stream).await?.shards.len() > 1 {
        let message =
            format!("stream {stream} has several shards, so a message is named as SHARD:SEQUENCE, such as 0:17");
        return Err(Failure::usage(message));
    }
    let positions = given.iter().map(|position| MessagePosition {
        shard: position.shard.unwrap_or(0),
        sequence: position.sequence,
    });
    Ok(positions.collect())
}

/// Fails if fewer dead letters were there than were named.
fn all_found(named: u64, settled: u64) -> Result<(), Failure> {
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
    Err(Failure::new(Exit::NotFound, what).hint("`mainstem consumer dlq ls` lists them"))
}

async fn letters(client: &Client, which: &Which, jsonl: bool) -> Result<(), Failure> {
    let mut after = None;
    loop {
        let page = client.dead_letters(&which.stream, &which.name, after).await?;
        for letter in page.letters {
            let message = StoredMessage::from(letter.message.unwrap_or_default());
            if jsonl {
                let mut line = message_json(&message);
                line["attempt"] = letter.attempt.into();
                line["reason"] = Some(letter.reason).filter(|reason| !reason.is_empty()).into();
                output::line(line)?;
                continue;
            }
            let payload = output::printable(&message.payload, 200);
            let at = format!("{}:{}", message.shard, message.sequence);
            let reason = match letter.reason.as_str() {
                "" => String::new(),
                reason => format!(" (given up: {})", output::printable(reason.as_bytes(), 256)),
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

/// Mentions the scheduled messages that match the filters, because no count of a consumer includes them.
async fn note_scheduled(client: &Client, stream: &str, filters: &[String], format: Format) {
    if format == Format::Table
        && let Some(scheduled) = Scheduled::of_name(client, stream).await
        && let Some(note) = scheduled.matching(filters).note()
    {
        output::status(note);
    }
}

impl ConsumerArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        suggest::for_missing_stream(&client, self.run_with(client.clone()).await).await
    }

    async fn run_with(self, client: Client) -> Result<(), Failure> {
        let now = client.server_info().await?.time_us;
        let pause = async |which: Which, until: Option<u64>| {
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
                let (spec, _) = args.settings.read(args.which.name);
                let spec = ConsumerSpec {
                    last_per_subject: matches!(args.from, From::LastPerSubject),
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
                    output::status("it existed already");
                }
                if let Some(why) = unmatched(&client, &args.which.stream, &filters).await {
                    output::status(format!("the consumer will get nothing: {why}"));
                }
                show(&consumer, args.format.format, now)
            }
            ConsumerCommand::Ls { stream, format } => {
                list(&client.list_consumers(&stream).await?, format.format, now)?;
                note_scheduled(&client, &stream, &[], format.format).await;
                Ok(())
            }
            ConsumerCommand::Info { which, format } => {
                let consumer = client.get_consumer(&which.stream, &which.name).await?;
                show(&consumer, format.format, now)?;
                let filters = consumer.spec.unwrap_or_default().filters;
                note_scheduled(&client, &which.stream, &filters, format.format).await;
                Ok(())
            }
            ConsumerCommand::Edit(args) => {
                let (mut spec, mut paths) = args.settings.read(args.which.name);
                args.fixed.read(&client, &mut spec, &mut paths).await?;
                if paths.is_empty() {
                    return Err(Failure::usage(
                        "say what to change: `mainstem consumer edit --help` lists it",
                    ));
                }
                let has_wait = spec.ack_wait_us.is_some();
                let consumer = client
                    .update_consumer(&args.which.stream, spec, paths)
                    .await
                    .map_err(flag_names::failure)?;
                let has_backoff = consumer.spec.as_ref().is_some_and(|spec| !spec.backoff_us.is_empty());
                if has_wait && has_backoff {
                    output::status("its backoff goes before the ack wait: `--backoff none` removes it");
                }
                show(&consumer, args.format.format, now)
            }
            ConsumerCommand::Rm { which, yes } => {
                confirm(
                    yes,
                    &format!("Remove consumer {}, with all that it remembers?", which.name),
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
                output::line(format!("{name} delivers again"))
            }
            ConsumerCommand::Release { which } => {
                let holder = client.release_consumer(&which.stream, &which.name).await?;
                output::line(match holder {
                    Some(holder) => format!("{holder}, does not have {} any more", which.name),
                    None => format!("no client has {}", which.name),
                })
            }
            ConsumerCommand::Reset { which, from, yes } => {
                confirm(
                    yes,
                    &format!("Let {} forget what it has delivered, and begin again?", which.name),
                )?;
                let start = match from {
                    Some(from) => Some(from.start(&client).await?),
                    None => None,
                };
                let consumer = client.reset_consumer(&which.stream, &which.name, start).await?;
                show(&consumer, Format::Table, now)
            }
            ConsumerCommand::Dlq(DlqCommand::Ls { which, jsonl }) => letters(&client, &which, jsonl).await,
            ConsumerCommand::Dlq(DlqCommand::Replay { which, letters }) => {
                let named = letters.len() as u64;
                let letters = positions(&client, &which.stream, &letters).await?;
                let settled = client
                    .settle_dead_letters(&which.stream, &which.name, letters, false)
                    .await?;
                all_found(named, settled)?;
                output::line(format!("{} messages are delivered again", show_count(settled)))
            }
            ConsumerCommand::Dlq(DlqCommand::Rm { which, letters, yes }) => {
                let named = letters.len() as u64;
                let letters = positions(&client, &which.stream, &letters).await?;
                let amount = if named == 0 {
                    "all".to_owned()
                } else {
                    show_count(named)
                };
                confirm(yes, &format!("Drop {amount} dead letters of {}?", which.name))?;
                let settled = client
                    .settle_dead_letters(&which.stream, &which.name, letters, true)
                    .await?;
                all_found(named, settled)?;
                output::line(format!("{} dead letters are dropped", show_count(settled)))
            }
        }
    }
}
