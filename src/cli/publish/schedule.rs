//! Flags for TTLs and scheduled messages. They are translated into message headers.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;

use super::PubArgs;
use crate::client::Message;
use crate::client::model::schedule;
use crate::failure::Failure;
use crate::scheduled::now_us;
use crate::{output, units};

const DAY_US: u64 = 86_400_000_000;
/// Upper bound for `--delay` with `--every`. It keeps the first delivery within the years that the schedule header can
/// express.
const DELAY_MAX: Duration = Duration::from_hours(1_000 * 365 * 24);

#[derive(Debug, Default, Args)]
pub(super) struct ScheduleArgs {
    /// Expire the messages after this time; requires a stream with --allow-ttl
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    ttl: Option<Duration>,

    /// Deliver the messages to consumers only after this delay; requires a stream with --allow-schedules
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    delay: Option<Duration>,

    /// Like --delay, but deliver at this time, e.g. 2026-12-24T18:00:00Z, or 09:00+01:00 for the next occurrence of
    /// that time of day
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "delay")]
    at: Option<u64>,

    /// Like --delay, but deliver the message repeatedly at this interval, until it is removed or replaced. --at or --delay sets the
    /// first delivery: `--every 24h --at 09:00Z` is daily at 09:00 UTC
    #[arg(long, value_name = "DURATION", value_parser = units::duration, requires = "target")]
    every: Option<Duration>,

    /// Deliver scheduled messages under this subject, which must map to the same shard. Requires --subject, which names
    /// the schedule; a later schedule with the same name replaces it
    #[arg(long, value_name = "SUBJECT")]
    target: Option<String>,
}

/// Parses a time into microseconds since the Unix epoch. The time zone is required, to avoid ambiguity.
fn time(text: &str) -> Result<u64, String> {
    let next_time_of_day = || {
        let time = schedule::time_us(&format!("1970-01-02T{}", text.trim()))?;
        Some(time + now_us().saturating_sub(time).div_ceil(DAY_US) * DAY_US)
    };
    schedule::time_us(text.trim()).or_else(next_time_of_day).ok_or_else(|| {
        let now = "expected a time with a zone, such as 2026-12-24T18:00:00Z, 2026-12-24T18:00:00+01:00 or 09:00Z";
        format!("{now}; for a relative time, use --delay")
    })
}

/// NATS headers that have no effect here, and the equivalent flags.
const NATS_HEADERS: [(&str, &str); 6] = [
    ("Nats-Msg-Id", "--msg-id"),
    ("Nats-TTL", "--ttl"),
    ("Nats-Rollup", "--rollup"),
    ("Nats-Schedule", "--delay, --at or --every"),
    ("Nats-Expected-Last-Sequence", "--expect-last-sequence"),
    ("Nats-Expected-Last-Subject-Sequence", "--expect-last-subject-sequence"),
];

impl ScheduleArgs {
    fn message(&self) -> Message {
        let mut message = Message::default();
        if let Some(ttl) = self.ttl {
            message = message.with_ttl(ttl);
        }
        let at = self.at.map(|at| UNIX_EPOCH + Duration::from_micros(at));
        message = match (self.every, at, self.delay) {
            (Some(every), Some(at), _) => message.with_interval_from(every, at),
            (Some(every), None, Some(delay)) => {
                let start = Duration::from_micros(now_us()).saturating_add(delay.min(DELAY_MAX));
                message.with_interval_from(every, UNIX_EPOCH + start)
            }
            (Some(every), None, None) => message.with_interval(every),
            (None, Some(at), _) => message.with_delivery_at(at),
            (None, None, Some(delay)) => message.with_delay(delay),
            (None, None, None) => message,
        };
        match &self.target {
            Some(target) => message.with_target(target),
            None => message,
        }
    }
}

impl PubArgs {
    /// Translates the TTL, schedule and rollup flags into headers.
    pub(super) fn add_flag_headers(&mut self) -> Result<(), Failure> {
        for (name, option) in NATS_HEADERS {
            if self.header.iter().any(|(given, _)| given.eq_ignore_ascii_case(name)) {
                output::status(format!("the header {name} has no effect here: use {option}"));
            }
        }
        let mut message = self.timed.message();
        if let Some(rollup) = self.rollup.rollup {
            message = message.with_rollup(rollup);
        }
        for (name, value) in message.headers {
            if self.header.iter().any(|(given, _)| given.eq_ignore_ascii_case(&name)) {
                let what = format!("the header {name} is set by both --header and another flag; use only one");
                return Err(Failure::usage(what));
            }
            self.header.push((name, String::from_utf8_lossy(&value).into_owned()));
        }
        Ok(())
    }

    /// The subject under which scheduled messages are delivered, from --target or from its header.
    pub(super) fn target(&self) -> Option<&str> {
        let mut headers = self.header.iter();
        let header = headers.find(|(name, _)| name.eq_ignore_ascii_case(schedule::TARGET));
        header.map(|(_, target)| target.as_str())
    }

    /// Requires `--subject` when `--target` is given. The subject is then the schedule's name, and with the default
    /// subject every schedule would replace the previous one.
    pub(super) fn check_schedule_name(&self) -> Result<(), Failure> {
        let is_scheduled = self
            .header
            .iter()
            .any(|(name, _)| name.eq_ignore_ascii_case(schedule::SCHEDULE));
        match self.target() {
            Some(target) if is_scheduled && self.subject.is_none() && !self.jsonl && target != self.stream => {
                let message = "--target requires --subject, which names the schedule; a schedule replaces any other \
                               of the same name";
                Err(Failure::usage(message).hint(format!(
                    "for independent delayed messages, use `--subject {target}` without --target; for a schedule that can \
                     be replaced, add for instance `--subject {}.timers.NAME`",
                    self.stream
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Fails if all messages of the input would name the same schedule and so replace each other.
    pub(super) fn check_targets(&self) -> Result<(), Failure> {
        match &self.timed.target {
            Some(target) if !self.jsonl && !self.subject().contains("{n}") => Err(Failure::usage(format!(
                "all messages would have the subject {subject}, so only the last one would be delivered to {target}; \
                 use distinct subjects, as in --subject '{subject}.{{n}}', or omit --target",
                subject = self.subject()
            ))),
            Some(_) | None => Ok(()),
        }
    }
}
