//! The flags that describe a consumer.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::ConsumerRef;
use crate::client::Client;
use crate::client::model::limits::ACK_PENDING_MAX;
use crate::client::model::{Filter, micros};
use crate::client::proto::{AckPolicy, ConsumerSharing, ConsumerSpec, ReplayPolicy, RetentionPolicy, StartPosition};
use crate::client::wire::options::{CONSUMER, SpecOption};
use crate::confirm::confirm;
use crate::failure::Failure;
use crate::output::FormatArg;
use crate::stream::flags::{Declared, Flags, pair};
use crate::units::{self, Begin, Subjects};

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Ack {
    /// Acknowledge each message individually
    Explicit,
    /// An ack also covers all earlier messages of the shard
    All,
    /// No acks; delivery counts as the ack
    None,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Sharing {
    /// Messages are distributed among the clients
    Shared,
    /// One client gets all messages in order; a failed message is retried before the later ones of its shard
    Exclusive,
    /// Messages are distributed by key (or subject); each key goes to one client at a time, in order
    Keyed,
}

impl Ack {
    pub(super) fn policy(self) -> i32 {
        match self {
            Ack::Explicit => AckPolicy::Explicit,
            Ack::All => AckPolicy::All,
            Ack::None => AckPolicy::None,
        }
        .into()
    }
}

impl Sharing {
    pub(super) fn mode(self) -> i32 {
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
    /// As fast as the clients accept them
    Instant,
    /// With the intervals at which they were stored
    Original,
}

/// The start position of a consumer.
#[derive(Debug, Clone)]
pub(super) enum StartArg {
    LastPerSubject,
    At(Begin),
}

impl StartArg {
    pub(super) async fn start(self, client: &Client) -> Result<Option<StartPosition>, Failure> {
        match self {
            StartArg::LastPerSubject => Ok(None),
            StartArg::At(begin) => Ok(Some(begin.start(client).await?.into())),
        }
    }
}

fn from(text: &str) -> Result<StartArg, String> {
    match text {
        "last-per-subject" | "subject" => Ok(StartArg::LastPerSubject),
        text => units::begin(text).map(StartArg::At),
    }
}

/// Settings that can be edited after creation.
#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Free-form description
    #[arg(long)]
    description: Option<String>,
    /// Redeliver a message that is not acknowledged within this time [default: 30s]
    #[arg(long, alias = "wait", value_name = "DURATION", value_parser = units::duration)]
    ack_wait: Option<Duration>,
    /// Delay after each failed attempt, e.g. `1s,10s,1m`, or `none`; the last value repeats. A delay above --ack-wait is
    /// also that attempt's ack wait
    #[arg(long, value_name = "DURATIONS", value_delimiter = ',', value_parser = duration_or_none)]
    backoff: Vec<OrNone>,
    /// Maximum deliveries of a message before it becomes a dead letter; 0 or -1 for no limit [default: 0]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = |text: &str| limit(text, 0))]
    max_deliver: Option<u32>,
    /// Maximum unacknowledged messages per shard; -1 for the highest limit, 1000000 [default: 10000]
    #[arg(
        long, alias = "max-pending", value_name = "N", allow_negative_numbers = true,
        value_parser = |text: &str| limit(text, ACK_PENDING_MAX)
    )]
    max_ack_pending: Option<u32>,
    /// Maximum bytes per second to all clients together, e.g. `10MB`, divided equally among the shards; 0 for no limit
    /// [default: 0]
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    rate_limit: Option<u64>,
    /// Delivery pace [default: instant]
    #[arg(long, value_enum)]
    replay: Option<Replay>,
    /// Remove the consumer after it has been unused for this time; `none` keeps it [default: none]
    #[arg(long, value_name = "DURATION", value_parser = duration_or_none)]
    inactive: Option<OrNone>,
    /// Free-form metadata; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    metadata: Vec<(String, String)>,
}

impl Declared for Settings {
    type Spec = ConsumerSpec;
    const TABLE: &'static [SpecOption<ConsumerSpec>] = CONSUMER;
}

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    pub(super) which: ConsumerRef,
    #[command(flatten)]
    pub(super) settings: Flags<Settings>,
    /// Start position: beginning, new, last-per-subject, a sequence, last-N (per shard), a time (2026-01-31T12:00:00Z),
    /// or a duration ago (10m)
    ///
    /// A sequence is rejected only if no shard has reached it. Shorter shards start with their next message.
    #[arg(long, alias = "deliver", value_name = "WHERE", default_value = "beginning", value_parser = from)]
    pub(super) from: StartArg,
    /// Deliver only messages whose subject matches, e.g. `orders.*.eu`; comma-separated or repeated
    #[arg(long, value_name = "FILTER", value_parser = units::subjects)]
    pub(super) filter: Vec<Subjects>,
    /// Ack policy
    #[arg(long, value_enum, default_value_t = Ack::Explicit)]
    pub(super) ack: Ack,
    /// How messages are distributed among clients
    #[arg(long, value_enum, default_value_t = Sharing::Shared)]
    pub(super) sharing: Sharing,
    /// Deliver messages without their payloads
    #[arg(long)]
    pub(super) headers_only: bool,
    /// Accepted for compatibility with NATS; every consumer is a pull consumer
    #[arg(id = "pull", long = "pull", hide = true)]
    _pull: bool,
    #[command(flatten)]
    pub(super) format: FormatArg,
}

/// Settings that cannot be edited. They are accepted as hidden flags, so that the server can explain the rejection.
#[derive(Debug, Args)]
pub(super) struct ImmutableSettings {
    #[arg(long, alias = "deliver", hide = true, value_parser = from)]
    from: Option<StartArg>,
    #[arg(long, hide = true, value_enum)]
    ack: Option<Ack>,
    #[arg(long, hide = true, value_enum)]
    sharing: Option<Sharing>,
}

impl ImmutableSettings {
    pub(super) async fn read(
        self,
        client: &Client,
        spec: &mut ConsumerSpec,
        paths: &mut Vec<String>,
    ) -> Result<(), Failure> {
        let mut named = |path: &str, is_given: bool| paths.extend(is_given.then(|| path.to_owned()));
        named("start", self.from.is_some());
        named("ack", self.ack.is_some());
        named("sharing", self.sharing.is_some());
        if let Some(from) = self.from {
            spec.last_per_subject = matches!(from, StartArg::LastPerSubject);
            spec.start = from.start(client).await?;
        }
        spec.ack = self.ack.map_or(0, Ack::policy);
        spec.sharing = self.sharing.map_or(0, Sharing::mode);
        Ok(())
    }
}

// The flags of `consumer edit` that change which data is delivered.
#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Replace the filters, and keep the position; comma-separated or repeated. `>` matches every subject
    ///
    /// In a work queue, a consumer cannot gain subjects if it is keyed, uses `--ack all`, belongs to a mirror, or is
    /// more than 16,777,216 sequences ahead of the oldest message. Remove it and create it again, which loses no
    /// messages.
    #[arg(long, value_name = "FILTER", value_parser = units::subjects)]
    filter: Vec<Subjects>,
    /// Deliver messages without their payloads
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    headers_only: Option<bool>,
    /// Do not ask for confirmation when new filters or --inactive can delete messages from a stream with interest retention
    #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
    pub(super) yes: bool,
}

impl Selection {
    pub(super) async fn read(
        &self,
        client: &Client,
        stream: &str,
        spec: &mut ConsumerSpec,
        paths: &mut Vec<String>,
    ) -> Result<(), Failure> {
        if let Some(headers_only) = self.headers_only {
            spec.headers_only = headers_only;
            paths.push("headers_only".to_owned());
        }
        if self.filter.is_empty() {
            return Ok(());
        }
        spec.filters = self.filter.concat();
        paths.push("filters".to_owned());
        if self.yes
            || client.get_stream(stream).await?.spec.unwrap_or_default().retention() != RetentionPolicy::Interest
        {
            return Ok(());
        }
        let old = client.get_consumer(stream, &spec.name).await?.spec.unwrap_or_default();
        let question = format!(
            "Delete the messages that {} no longer matches, unless another consumer needs them?",
            spec.name
        );
        confirm(keeps_subjects(&old, spec), &question)
    }
}

/// Returns whether the new filters match every subject that the old ones did.
pub(crate) fn keeps_subjects(old: &ConsumerSpec, new: &ConsumerSpec) -> bool {
    let [old, new] = [old, new].map(|spec| {
        let texts = spec
            .filters
            .iter()
            .map(String::as_str)
            .chain(spec.filters.is_empty().then_some(">"));
        Vec::from_iter(texts.flat_map(Filter::parse))
    });
    old.iter().all(|old| new.iter().any(|new| new.covers(old)))
}

#[derive(Debug, Args)]
pub(super) struct EditArgs {
    #[command(flatten)]
    pub(super) which: ConsumerRef,
    #[command(flatten)]
    pub(super) settings: Flags<Settings>,
    #[command(flatten)]
    pub(super) selection: Selection,
    #[command(flatten)]
    pub(super) fixed: ImmutableSettings,
    #[command(flatten)]
    pub(super) format: FormatArg,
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

/// Parses a count. For `-1` and `none`, returns the value of the `unlimited` parameter.
pub(crate) fn limit(text: &str, unlimited: u64) -> Result<u32, String> {
    let count = if matches!(text, "-1" | "none") {
        unlimited
    } else {
        units::count(text)?
    };
    u32::try_from(count).map_err(|_| format!("`{text}` is too large"))
}

impl Flags<Settings> {
    /// Returns a spec with the given settings, and the field mask that names them.
    pub(super) fn into_spec(self, name: String) -> (ConsumerSpec, Vec<String>) {
        let flags = self.declared;
        let spec = ConsumerSpec {
            name,
            description: flags.description.unwrap_or_default(),
            ack_wait_us: flags.ack_wait.map(micros),
            backoff_us: flags
                .backoff
                .into_iter()
                .filter_map(|wait| wait.0.map(micros))
                .collect(),
            max_deliver: flags.max_deliver.unwrap_or_default(),
            max_ack_pending: flags.max_ack_pending.unwrap_or_default(),
            bytes_per_second: flags.rate_limit.unwrap_or_default(),
            replay: match flags.replay {
                Some(Replay::Original) => ReplayPolicy::Original,
                Some(Replay::Instant) | None => ReplayPolicy::Instant,
            }
            .into(),
            inactive_us: flags.inactive.and_then(|inactive| inactive.0).map(micros),
            metadata: flags.metadata.into_iter().collect::<BTreeMap<_, _>>(),
            ..self.spec
        };
        (spec, self.paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_in_the_table_exists() {
        for augment in [CreateArgs::augment_args, EditArgs::augment_args] {
            let command = augment(clap::Command::new("consumer"));
            let flags: Vec<_> = command.get_arguments().filter_map(|arg| arg.get_long()).collect();
            for flag in CONSUMER.iter().filter_map(|option| option.flag) {
                assert!(flags.contains(&flag), "{flag}");
            }
        }
    }
}
