//! `mainstem consumer`.

mod show;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

pub(super) use self::show::{Backlog, skipped_note};
use self::show::{list, show, until_text};
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg, message_json};
use super::scheduled::Scheduled;
use super::stream::messages::unmatched;
use super::suggest;
use super::units::{self, Begin, Subjects, show_count};
use crate::client::proto::{AckPolicy, ConsumerSharing, ConsumerSpec, MessagePosition, ReplayPolicy, StartPosition};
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
        #[arg(long)]
        jsonl: bool,
    },
    /// Deliver dead letters again, as if for the first time
    Replay {
        #[command(flatten)]
        which: Which,
        /// Only these: SHARD:SEQUENCE, as `ls` shows them [default: all]
        #[arg(value_parser = position)]
        letters: Vec<MessagePosition>,
    },
    /// Drop dead letters: they are done
    Rm {
        #[command(flatten)]
        which: Which,
        /// Only these: SHARD:SEQUENCE, as `ls` shows them [default: all]
        #[arg(value_parser = position)]
        letters: Vec<MessagePosition>,
        /// Do not ask
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Ack {
    /// Each message is acknowledged
    Explicit,
    /// An ack is for the message and all before it in its shard
    All,
    /// A message is done when it is delivered
    None,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Sharing {
    /// Its clients share the messages
    Shared,
    /// One client gets all messages in order; another one takes over when it ends
    Exclusive,
    /// Its clients share the messages; those of one subject, or key, are with one client at a time, in order
    Keyed,
}

impl Ack {
    fn policy(self) -> i32 {
        match self {
            Ack::Explicit => AckPolicy::Explicit,
            Ack::All => AckPolicy::All,
            Ack::None => AckPolicy::None,
        }
        .into()
    }
}

impl Sharing {
    fn mode(self) -> i32 {
        match self {
            Sharing::Shared => ConsumerSharing::Shared,
            Sharing::Exclusive => ConsumerSharing::Exclusive,
            Sharing::Keyed => ConsumerSharing::Keyed,
        }
        .into()
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Replay {
    /// As fast as the clients take them
    Instant,
    /// With the pauses that were between them when they were stored
    Original,
}

/// Where a consumer begins.
#[derive(Debug, Clone)]
enum From {
    LastPerSubject,
    At(Begin),
}

impl From {
    async fn start(self, client: &Client) -> Result<Option<StartPosition>, Failure> {
        match self {
            From::LastPerSubject => Ok(None),
            From::At(begin) => Ok(Some(begin.start(client).await?.into())),
        }
    }
}

fn from(text: &str) -> Result<From, String> {
    match text {
        "last-per-subject" => Ok(From::LastPerSubject),
        text => units::begin(text).map(From::At),
    }
}

/// What can be changed later.
#[derive(Debug, Args)]
struct Settings {
    /// Free text
    #[arg(long)]
    description: Option<String>,
    /// A message that is not acknowledged for this time is delivered again [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    ack_wait: Option<Duration>,
    /// The same for each delivery of a message, e.g. `1s,10s,1m`; the last one is for all further ones. `none`: --ack-wait counts
    #[arg(long, value_name = "DURATIONS", value_delimiter = ',', value_parser = duration_or_none)]
    backoff: Vec<OrNone>,
    /// Maximum deliveries of a message; then it is a dead letter. 0: without a limit [default: 0]
    #[arg(long, value_name = "N")]
    max_deliver: Option<u32>,
    /// Deliver no new messages of a shard while this many are not acknowledged [default: 10000]
    #[arg(long, alias = "max-pending", value_name = "N")]
    max_ack_pending: Option<u32>,
    /// Deliver this many bytes a second at most, to all its clients together, e.g. `10MB`; each shard has an equal part. 0: without a limit
    /// [default: 0]
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    rate_limit: Option<u64>,
    /// How fast messages are delivered [default: instant]
    #[arg(long, value_enum)]
    replay: Option<Replay>,
    /// Remove the consumer when nobody has used it for this time; `none`: it stays [default: none]
    #[arg(long, value_name = "DURATION", value_parser = duration_or_none)]
    inactive: Option<OrNone>,
    /// A pair of free text; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
}

#[derive(Debug, Args)]
struct CreateArgs {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    settings: Settings,
    /// Where it begins: beginning, new, last-per-subject, a sequence, last-N (of each shard), a time (2026-01-31T12:00:00Z), or a
    /// duration ago (10m)
    #[arg(long, value_name = "WHERE", default_value = "beginning", value_parser = from)]
    from: From,
    /// Only messages whose subject matches, e.g. `orders.*.eu`; several with commas between them, or repeated
    #[arg(long, value_name = "FILTER", value_parser = units::subjects)]
    filter: Vec<Subjects>,
    /// What clients acknowledge
    #[arg(long, value_enum, default_value_t = Ack::Explicit)]
    ack: Ack,
    /// Who gets the messages
    #[arg(long, value_enum, default_value_t = Sharing::Shared)]
    sharing: Sharing,
    /// Deliver no payloads
    #[arg(long)]
    headers_only: bool,
    #[command(flatten)]
    format: FormatArg,
}

/// What cannot be changed. Whoever tries is told so.
#[derive(Debug, Args)]
struct Fixed {
    #[arg(long, hide = true, value_parser = from)]
    from: Option<From>,
    #[arg(long, hide = true, value_parser = units::subjects)]
    filter: Vec<Subjects>,
    #[arg(long, hide = true, value_enum)]
    ack: Option<Ack>,
    #[arg(long, hide = true, value_enum)]
    sharing: Option<Sharing>,
    #[arg(long, hide = true)]
    headers_only: bool,
}

impl Fixed {
    async fn read(self, client: &Client, spec: &mut ConsumerSpec, paths: &mut Vec<String>) -> Result<(), Failure> {
        let mut named = |path: &str, is_given: bool| paths.extend(is_given.then(|| path.to_owned()));
        named("start", self.from.is_some());
        named("filters", !self.filter.is_empty());
        named("ack", self.ack.is_some());
        named("sharing", self.sharing.is_some());
        named("headers_only", self.headers_only);
        if let Some(from) = self.from {
            spec.last_per_subject = matches!(from, From::LastPerSubject);
            spec.start = from.start(client).await?;
        }
        spec.filters = self.filter.concat();
        spec.ack = self.ack.map_or(0, Ack::policy);
        spec.sharing = self.sharing.map_or(0, Sharing::mode);
        spec.headers_only = self.headers_only;
        Ok(())
    }
}

#[derive(Debug, Args)]
struct EditArgs {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    fixed: Fixed,
    #[command(flatten)]
    format: FormatArg,
}

/// A duration, or `none`.
#[derive(Debug, Clone, Copy)]
struct OrNone(Option<Duration>);

fn duration_or_none(text: &str) -> Result<OrNone, String> {
    match text {
        "none" => Ok(OrNone(None)),
        text => units::duration(text).map(|time| OrNone(Some(time))),
    }
}

fn pair(text: &str) -> Result<(String, String), String> {
    let pair = text
        .split_once('=')
        .ok_or_else(|| format!("`{text}` is not KEY=VALUE"))?;
    Ok((pair.0.to_owned(), pair.1.to_owned()))
}

fn position(text: &str) -> Result<MessagePosition, String> {
    let bad = || format!("`{text}` is not SHARD:SEQUENCE, e.g. 0:17");
    let (shard, sequence) = text.split_once(':').ok_or_else(bad)?;
    Ok(MessagePosition {
        shard: shard.parse().map_err(|_| bad())?,
        sequence: sequence.parse().map_err(|_| bad())?,
    })
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Settings {
    /// The settings that were given, and their paths.
    fn read(self, name: String) -> (ConsumerSpec, Vec<String>) {
        let mut paths = Vec::new();
        let mut named = |path: &str, is_given: bool| paths.extend(is_given.then(|| path.to_owned()));
        named("description", self.description.is_some());
        named("ack_wait_us", self.ack_wait.is_some());
        named("backoff_us", !self.backoff.is_empty());
        named("max_deliver", self.max_deliver.is_some());
        named("max_ack_pending", self.max_ack_pending.is_some());
        named("bytes_per_second", self.rate_limit.is_some());
        named("replay", self.replay.is_some());
        named("inactive_us", self.inactive.is_some());
        named("metadata", !self.metadata.is_empty());
        let spec = ConsumerSpec {
            name,
            description: self.description.unwrap_or_default(),
            ack_wait_us: self.ack_wait.map(micros),
            backoff_us: self.backoff.into_iter().filter_map(|wait| wait.0.map(micros)).collect(),
            max_deliver: self.max_deliver.unwrap_or_default(),
            max_ack_pending: self.max_ack_pending.unwrap_or_default(),
            bytes_per_second: self.rate_limit.unwrap_or_default(),
            replay: match self.replay {
                Some(Replay::Original) => ReplayPolicy::Original,
                Some(Replay::Instant) | None => ReplayPolicy::Instant,
            }
            .into(),
            inactive_us: self.inactive.and_then(|inactive| inactive.0).map(micros),
            metadata: self.metadata.into_iter().collect::<BTreeMap<_, _>>(),
            ..ConsumerSpec::default()
        };
        (spec, paths)
    }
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
                let (consumer, existed) = client.create_consumer(&args.which.stream, spec).await?;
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
                let consumer = client.update_consumer(&args.which.stream, spec, paths).await?;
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
                let settled = client
                    .settle_dead_letters(&which.stream, &which.name, letters, false)
                    .await?;
                all_found(named, settled)?;
                output::line(format!("{} messages are delivered again", show_count(settled)))
            }
            ConsumerCommand::Dlq(DlqCommand::Rm { which, letters, yes }) => {
                confirm(yes, &format!("Drop dead letters of {}?", which.name))?;
                let named = letters.len() as u64;
                let settled = client
                    .settle_dead_letters(&which.stream, &which.name, letters, true)
                    .await?;
                all_found(named, settled)?;
                output::line(format!("{} dead letters are dropped", show_count(settled)))
            }
        }
    }
}
