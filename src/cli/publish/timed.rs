//! Options for messages with a time of their own: they become headers.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;

use super::PubArgs;
use crate::cli::failure::Failure;
use crate::cli::{output, units};
use crate::client::Message;
use crate::client::model::schedule;

#[derive(Debug, Default, Args)]
pub(super) struct Timed {
    /// Remove the messages after this time; the stream must allow it (`mainstem stream create --allow-ttl`)
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    ttl: Option<Duration>,

    /// Delay the messages by this time: until then, consumers do not get them. The stream must allow it (`mainstem stream create
    /// --allow-schedules`)
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    delay: Option<Duration>,

    /// Like --delay, but deliver the messages at this time, e.g. 2026-12-24T18:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "delay")]
    at: Option<u64>,

    /// Like --delay, but deliver the message repeatedly at this interval, until it is removed or replaced
    #[arg(long, value_name = "DURATION", value_parser = units::duration, conflicts_with_all = ["delay", "at"], requires = "target")]
    every: Option<Duration>,

    /// Deliver them under this subject, which must go to the same shard. A later message of --subject then replaces one that waits
    #[arg(long, value_name = "SUBJECT")]
    target: Option<String>,
}

/// A time in microseconds since the Unix epoch. Without a zone, it could be meant to be another hour.
fn time(text: &str) -> Result<u64, String> {
    schedule::time_us(text.trim()).ok_or_else(|| {
        let now = "write a time with its zone, such as 2026-12-24T18:00:00Z or 2026-12-24T18:00:00+01:00";
        format!("{now}; --delay takes how much later a message is delivered")
    })
}

/// Headers that work in NATS, and what has their effect here.
const OF_NATS: [(&str, &str); 6] = [
    ("Nats-Msg-Id", "--msg-id"),
    ("Nats-TTL", "--ttl"),
    ("Nats-Rollup", "--rollup"),
    ("Nats-Schedule", "--delay, --at or --every"),
    ("Nats-Expected-Last-Sequence", "--expect-last-sequence"),
    ("Nats-Expected-Last-Subject-Sequence", "--expect-last-subject-sequence"),
];

impl Timed {
    fn message(&self) -> Message {
        let mut message = Message::default();
        if let Some(ttl) = self.ttl {
            message = message.with_ttl(ttl);
        }
        if let Some(delay) = self.delay {
            message = message.with_delay(delay);
        }
        if let Some(at) = self.at {
            message = message.with_delivery_at(UNIX_EPOCH + Duration::from_micros(at));
        }
        if let Some(every) = self.every {
            message = message.with_interval(every);
        }
        match &self.target {
            Some(target) => message.with_target(target),
            None => message,
        }
    }
}

impl PubArgs {
    /// Adds the headers that the options stand for.
    pub(super) fn add_asked(&mut self) -> Result<(), Failure> {
        for (name, option) in OF_NATS {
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
                let what = format!("the header {name} and an option say the same: give one of them");
                return Err(Failure::usage(what));
            }
            self.header.push((name, String::from_utf8_lossy(&value).into_owned()));
        }
        Ok(())
    }

    /// Fails if each message of the input would take the place of the one before.
    pub(super) fn check_targets(&self) -> Result<(), Failure> {
        match &self.timed.target {
            Some(target) if !self.jsonl && !self.subject().contains("{n}") => Err(Failure::usage(format!(
                "all messages would have the subject {subject}, and only the last one would be delivered to {target}; write for instance \
                 --subject '{subject}.{{n}}', or leave --target out",
                subject = self.subject()
            ))),
            Some(_) | None => Ok(()),
        }
    }
}
