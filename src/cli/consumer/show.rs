//! Output of `mainstem consumer`.

use super::json::consumer_json;

use crate::client::model::limits::ACK_WAIT_DEFAULT_US;
use crate::client::proto::{AckPolicy, Consumer, ConsumerShard, ConsumerSharing, ConsumerSpec};
use crate::client::wire::options::{self, CONSUMER, Section};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::stream::show::number;
use crate::units::{show_age_us, show_count, show_duration_us, show_time_us};

/// Sums five counters over all shards: sequences not yet read by the consumer, unacknowledged messages, dead letters,
/// deliveries, and acks.
pub(super) fn totals(consumer: &Consumer) -> [u64; 5] {
    let shards = &consumer.shards;
    [
        shards.iter().map(ConsumerShard::behind).sum(),
        shards.iter().map(|shard| shard.pending).sum(),
        shards.iter().map(|shard| shard.dead_letters).sum(),
        shards.iter().map(|shard| shard.delivered).sum(),
        shards.iter().map(|shard| shard.acknowledged).sum(),
    ]
}

/// The number of matching messages that have not been delivered yet.
pub(crate) struct Backlog {
    pub(crate) messages: u64,
    is_upper_bound: bool,
}

impl Backlog {
    /// Sums the backlog of these shards. If a shard reports none, its number of unread sequences is an upper bound.
    pub(crate) fn of<'a>(shards: impl IntoIterator<Item = &'a ConsumerShard>) -> Self {
        let (mut messages, mut is_upper_bound) = (0, false);
        for shard in shards {
            let count = shard.backlog.unwrap_or(shard.behind());
            messages += count;
            is_upper_bound |= count > 0 && (shard.backlog.is_none() || shard.backlog_is_upper_bound);
        }
        Backlog {
            messages,
            is_upper_bound,
        }
    }

    pub(crate) fn describe(&self) -> String {
        let bound = if self.is_upper_bound { "up to " } else { "" };
        format!("{bound}{}", show_count(self.messages))
    }
}

pub(super) fn skipped(consumer: &Consumer) -> u64 {
    consumer.shards.iter().map(|shard| shard.skipped).sum()
}

/// A note about the messages that were deleted before the consumer acknowledged them, if there are any.
pub(crate) fn skipped_note(consumer: &Consumer) -> Option<String> {
    let count = skipped(consumer);
    (count > 0).then(|| {
        format!(
            "{} messages were deleted by a limit or a purge before this consumer received them",
            show_count(count)
        )
    })
}

/// Formats upper bounds for the median and 99th percentile of the ack latency: `half within 4 ms, 99% within 128 ms`.
fn ack_times(consumer: &Consumer) -> Option<String> {
    let mut counts: Vec<u64> = Vec::new();
    for shard in &consumer.shards {
        counts.resize(counts.len().max(shard.ack_times.len()), 0);
        counts
            .iter_mut()
            .zip(&shard.ack_times)
            .for_each(|(sum, count)| *sum += count);
    }
    let all: u64 = counts.iter().sum();
    let within = |percent: u64| {
        let mut sum = 0;
        let reaches = |count: &u64| {
            sum += count;
            sum * 100 >= all * percent
        };
        let bucket = counts.iter().position(reaches).unwrap_or_default();
        show_age_us(1_000 << bucket)
    };
    (all > 0).then(|| format!("half within {}, 99% within {}", within(50), within(99)))
}

/// Returns the time until which the consumer is paused, or `None` if it is not paused now.
fn paused_until(spec: &ConsumerSpec, now_us: u64) -> Option<u64> {
    spec.paused_until_us.filter(|until| *until > now_us)
}

pub(super) fn list(consumers: &[Consumer], with_streams: bool, format: Format, now_us: u64) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&consumers.iter().map(consumer_json).collect::<Vec<_>>());
    }
    let mut table = output::table(&[
        "name",
        "filters",
        ">backlog",
        ">?behind",
        ">pending",
        ">dead letters",
        if consumers.iter().any(|consumer| skipped(consumer) > 0) {
            ">skipped"
        } else {
            ">?skipped"
        },
        ">?acknowledged",
        "state",
    ]);
    for consumer in consumers {
        let spec = consumer.spec.clone().unwrap_or_default();
        let [behind, pending, dead, _, acknowledged] = totals(consumer);
        let silent = consumer.shards.iter().filter(|shard| shard.silent).count();
        let state = match (silent, paused_until(&spec, now_us)) {
            (1.., _) => format!("no response from {silent} of {} shards", consumer.shards.len()),
            (0, Some(until)) => format!("paused until {}", until_text(until)),
            (0, None) => super::pending::state(consumer, now_us).to_owned(),
        };
        table.add_row([
            if with_streams {
                format!("{}/{}", spec.stream, spec.name)
            } else {
                spec.name
            },
            spec.filters.join(", "),
            Backlog::of(&consumer.shards).describe(),
            show_count(behind),
            show_count(pending),
            show_count(dead),
            show_count(skipped(consumer)),
            show_count(acknowledged),
            state,
        ]);
    }
    output::line(table)
}

pub(super) fn until_text(until: u64) -> String {
    match until {
        u64::MAX => "`resume`".to_owned(),
        until => show_time_us(until),
    }
}

pub(super) fn show(consumer: &Consumer, format: Format, now_us: u64) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&consumer_json(consumer));
    }
    let spec = consumer.spec.clone().unwrap_or_default();
    let mut pairs = vec![
        ("name", spec.name.clone()),
        ("stream", spec.stream.clone()),
        ("created", show_time_us(consumer.created_us)),
        (
            "filters",
            if spec.filters.is_empty() {
                "all messages".to_owned()
            } else {
                spec.filters.join("\n")
            },
        ),
        (
            "acks",
            match spec.ack() {
                AckPolicy::None => "none: delivery counts as the ack".to_owned(),
                AckPolicy::All => "all: an ack also covers all earlier messages".to_owned(),
                AckPolicy::Explicit | AckPolicy::Unspecified => "explicit: one ack per message".to_owned(),
            },
        ),
        (
            "redeliver after",
            if spec.backoff_us.is_empty() {
                show_duration_us(spec.ack_wait_us.unwrap_or(ACK_WAIT_DEFAULT_US))
            } else {
                let steps = Vec::from_iter(spec.backoff_us.iter().copied().map(show_duration_us)).join(", then ");
                if spec.independent_ack_wait {
                    format!(
                        "{steps}; without a nak, at least {}",
                        show_duration_us(spec.ack_wait_us.unwrap_or(ACK_WAIT_DEFAULT_US))
                    )
                } else {
                    steps
                }
            },
        ),
    ];
    pairs.extend(options::lines(CONSUMER, &spec, Section::InfoLimits, number));
    let sharing = match spec.sharing() {
        ConsumerSharing::Exclusive => match consumer.shards.first().filter(|shard| !shard.holder.is_empty()) {
            Some(shard) => format!("exclusive; held by {}", shard.holder),
            None => "exclusive".to_owned(),
        },
        ConsumerSharing::Keyed => "keyed: each key goes to one client at a time".to_owned(),
        ConsumerSharing::Shared | ConsumerSharing::Unspecified => "shared".to_owned(),
    };
    pairs.push(("sharing", sharing));
    if !spec.kafka_group.is_empty() {
        pairs.retain(|(label, _)| ["name", "stream", "created"].contains(label));
    }
    let [behind, ..] = totals(consumer);
    let backlog = Backlog::of(&consumer.shards).describe();
    pairs.push(("backlog", format!("{backlog} matching messages are not delivered yet")));
    pairs.push(("behind", format!("{} sequences, of any subject", show_count(behind))));
    pairs.extend(skipped_note(consumer).map(|note| ("skipped", note)));
    if let Some(times) = ack_times(consumer) {
        pairs.push(("recent ack latency", times));
    }
    if let Some(until) = paused_until(&spec, now_us) {
        pairs.push(("paused until", until_text(until)));
    }
    pairs.extend(options::lines(CONSUMER, &spec, Section::InfoFeatures, number));
    if !spec.description.is_empty() {
        pairs.insert(2, ("description", spec.description));
    }
    output::line(output::pairs(&pairs))?;
    let mut table = output::table(&[
        ">shard",
        ">next",
        ">?tail",
        ">ack floor",
        ">backlog",
        ">pending",
        ">dead letters",
        ">?sessions",
    ]);
    for shard in &consumer.shards {
        let cell = |number: u64| {
            if shard.silent {
                "?".to_owned()
            } else {
                show_count(number)
            }
        };
        table.add_row([
            shard.index.to_string(),
            cell(shard.next),
            cell(shard.tail),
            cell(shard.ack_floor),
            if shard.silent {
                "?".to_owned()
            } else {
                Backlog::of([shard]).describe()
            },
            cell(shard.pending),
            cell(shard.dead_letters),
            cell(shard.sessions.into()),
        ]);
    }
    output::line(table)
}
