//! `mainstem consume`.

mod job;
mod pipe;
mod source;

use std::collections::HashMap;
use std::io::{self, BufWriter, Write as _};
use std::time::Duration;

use clap::Args;

use super::access::{self, Traffic};
use super::annotations;
use super::connect::{Connect, Globals};
use super::consumer::{Backlog, skipped_note};
use super::failure::{Exit, Failure};
use super::output::{self, message_json};
use super::scheduled::Scheduled;
use super::signals::Signals;
use super::suggest;
use super::units::{self, show_count, show_time_us};
use crate::client::model::limits::ACK_PENDING_DEFAULT;
use crate::client::proto::{AckPolicy, Consumer, ConsumerSharing, ConsumerSpec};
use crate::client::{Client, StoredMessage};
use crate::payloads::Payloads;
use pipe::Pipe;
use source::{Outcome, Received, Source};

/// Maximum number of messages per fetch.
const PAGE: u32 = 100;
/// The delay before a failed message is redelivered, if neither --retry-after nor the consumer's back-off sets one.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(1);
/// Maximum number of times that the `--exec` command runs for one message, if there is neither `--follow` nor a
/// delivery limit. Without this limit, a message that always fails would keep `consume` from exiting.
const RUNS_PER_MESSAGE_MAX: u32 = 3;

/// Receive and acknowledge messages from a consumer
///
/// Without --follow, the command exits when no shard has a message left, and does not wait for delayed retries. It
/// exits with 1 if a message failed or an ack was stale. If the next command of a pipeline exits early, it releases the
/// other messages and exits with 1.
///
/// Without --ack or --exec, messages are only printed, and are redelivered later. That counts as an attempt only with
/// --follow, so --follow needs one of those flags if the consumer has --max-deliver.
///
/// With --exec, SIGTERM or Ctrl-C lets the running command finish. A second signal kills it, and that attempt does not
/// count.
///
/// With --follow, the command warns after a reset of the consumer, and stops if the consumer was recreated. It does not
/// report acks that a forced promotion made stale.
#[derive(Debug, Args)]
pub struct ConsumeArgs {
    /// Stream name
    stream: String,
    /// Consumer name; create one with `mainstem consumer create`
    name: String,
    /// Acknowledge each message after it is printed; in a pipeline, after the next command has read it
    #[arg(long)]
    ack: bool,
    /// Run this shell command for each message in turn, and acknowledge the message if it succeeds. The command gets
    /// the payload on standard input, and MAINSTEM_SUBJECT, MAINSTEM_SHARD, MAINSTEM_SEQUENCE and MAINSTEM_ATTEMPT in
    /// its environment. Exit code 126 or 127 means that it cannot be run, which stops `consume` and counts as no attempt
    #[arg(long, value_name = "COMMAND", conflicts_with = "ack", value_parser = command)]
    exec: Option<String>,
    /// With --exec: redeliver a failed message after this time. Without --follow and without a delivery limit, a message is tried at most
    /// three times before `consume` exits [default: the consumer's --backoff, or else 1s]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    retry_after: Option<Duration>,
    /// Wait for more messages
    #[arg(long, short = 'f')]
    follow: bool,
    /// With --follow: priority of this client. It gets messages only while no client with a lower number is ready for
    /// them [default: 0]
    ///
    /// If a preferred client fails without closing its connection, the others receive its share after 5 seconds. After
    /// a leader change or a period without clients, a priority above 0 delays the first delivery by a second or two.
    #[arg(long, value_name = "N", requires = "follow")]
    priority: Option<u32>,
    /// With --follow: act as an overflow worker, which gets a shard's messages only while at least N are undelivered
    #[arg(long, alias = "min-pending", value_name = "N", value_parser = units::count, requires = "follow")]
    min_behind: Option<u64>,
    /// With --follow: act as an overflow worker, which gets a shard's messages only while at least N are
    /// unacknowledged. With --min-behind, either condition is enough
    #[arg(long, value_name = "N", value_parser = units::count, requires = "follow")]
    min_ack_pending: Option<u64>,
    /// Exit after this many messages
    #[arg(long, short = 'n', value_name = "N", value_parser = units::count)]
    count: Option<u64>,
    /// Print each message as a line of JSON
    #[arg(long, alias = "json")]
    jsonl: bool,
    /// Print only the payloads, one per line
    #[arg(long, conflicts_with = "jsonl")]
    raw: bool,
    /// Print no status messages
    #[arg(long, short = 'q')]
    quiet: bool,
    #[command(flatten)]
    connect: Connect,
}

fn command(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("the command is empty, so it would acknowledge every message".into()),
        _ => Ok(text.to_owned()),
    }
}

/// Counters for the summary line that `consume` prints when it exits.
#[derive(Debug, Default)]
struct ConsumeStats {
    messages: u64,
    failed: u64,
    /// Failed messages that reached the delivery limit.
    dead: u64,
    /// The consumer had nothing more to deliver.
    is_drained: bool,
}

impl ConsumeArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        suggest::for_stream(&client, self.stream.clone(), self.run_with(client.clone()).await).await
    }

    async fn run_with(self, client: Client) -> Result<(), Failure> {
        let consumer = client.get_consumer(&self.stream, &self.name).await?;
        let spec = consumer.spec.clone().unwrap_or_default();
        self.check(&spec)?;
        if !self.quiet {
            self.warn_at_start(&consumer, &spec);
            access::mention_rate_quota(&client, Traffic::Read).await;
        }
        let left = self.count.unwrap_or(u64::MAX);
        let page = if self.exec.is_some() { 1 } else { PAGE };
        let mut source = if self.follow {
            let consumer = client.consumer(&self.stream, &self.name);
            // With `--exec`, prefetch one message at a time, because other workers cannot process prefetched messages.
            // Do the same with `--count` under ack policy `None`, because any message prefetched beyond the count would
            // be lost.
            let one_by_one = self.exec.is_some() || (spec.ack() == AckPolicy::None && self.count.is_some());
            let prefetch = if one_by_one {
                1
            } else {
                left.clamp(1, u64::from(PAGE) * 10) as u32
            };
            let consumer = consumer
                .on_wait(|error| {
                    let cause = &error.message;
                    output::warning(format!(
                        "waiting for the stream's writer to return, or for a promotion: {cause}"
                    ));
                })
                .prefetch(prefetch)
                .priority(self.priority.unwrap_or_default())
                .min_behind(self.min_behind.unwrap_or_default())
                .min_ack_pending(self.min_ack_pending.unwrap_or_default());
            Source::Session(Box::new(consumer.open().await?))
        } else {
            Source::calls(&client, (&self.stream, &self.name), page)
        };
        let mut done = ConsumeStats::default();
        let consumed = self.consume(&mut source, &spec, &mut done).await;
        // Check the limit on unacknowledged messages first, because closing the source releases them for redelivery.
        let blocked = if done.is_drained {
            self.blocked_by_limit(&client).await
        } else {
            None
        };
        let ended = source.close().await;
        consumed?;
        ended?;
        if !self.quiet {
            output::status(self.summary(&spec, &done));
            if done.messages == 0 && left > 0 && !self.follow && blocked.is_none() {
                output::status(explain_no_messages(&client, &consumer).await);
                let scheduled = Scheduled::find_by_name(&client, &self.stream).await;
                if let Some(note) = scheduled.and_then(|scheduled| scheduled.matching(&spec.filters).note()) {
                    output::status(note);
                }
            }
        }
        if let Some(blocked) = blocked {
            output::warning(blocked);
        }
        match done.failed {
            // With `--follow`, a failed message is not an error of the whole run, because it is redelivered.
            _ if self.follow => Ok(()),
            0 => Ok(()),
            _ => Err(Failure::new(Exit::Failed, "the command failed for some messages")),
        }
    }

    /// Returns whether messages are only printed, and so are redelivered later because nothing acknowledges them.
    fn only_prints(&self, spec: &ConsumerSpec) -> bool {
        !self.ack && self.exec.is_none() && spec.ack() != AckPolicy::None
    }

    fn warn_at_start(&self, consumer: &Consumer, spec: &ConsumerSpec) {
        if self.follow && self.only_prints(spec) {
            output::warning(format!(
                "without --ack or --exec, the printed messages stay unacknowledged, and other workers of {} do not get them \
                 meanwhile; `mainstem sub {} --follow` reads without affecting the consumer",
                self.name, self.stream
            ));
        }
        if let Some(skipped) = skipped_note(consumer) {
            output::warning(skipped);
        }
    }

    /// Returns a warning if delivery stopped at the consumer's limit on unacknowledged messages rather than at the end
    /// of the stream.
    async fn blocked_by_limit(&self, client: &Client) -> Option<String> {
        let consumer = client.get_consumer(&self.stream, &self.name).await.ok()?;
        let limit = match consumer.spec.as_ref()?.max_ack_pending {
            0 => ACK_PENDING_DEFAULT,
            limit => limit.into(),
        };
        let left = Backlog::of(consumer.shards.iter().filter(|shard| shard.pending >= limit));
        (left.messages > 0).then(|| {
            format!(
                "stopped at the consumer's --max-ack-pending of {} unacknowledged messages; {} messages are left. \
                 Acknowledge messages to continue, or read them all with `mainstem sub {}`",
                show_count(limit),
                left.describe(),
                self.stream
            )
        })
    }

    /// The delay before a message is redelivered after this attempt has failed.
    fn retry_delay(&self, spec: &ConsumerSpec, attempt: u32) -> Duration {
        let step = spec.backoff_us.get(attempt.saturating_sub(1) as usize);
        let backoff = step.or(spec.backoff_us.last()).copied().map(Duration::from_micros);
        self.retry_after.or(backoff).unwrap_or(RETRY_AFTER_DEFAULT)
    }

    /// Rejects flags that would lose messages or cannot work with this consumer.
    fn check(&self, spec: &ConsumerSpec) -> Result<(), Failure> {
        let name = &self.name;
        let hint = "create a consumer with `--ack explicit`, which is the default";
        match spec.ack() {
            AckPolicy::None if self.exec.is_some() => {
                let what = format!("{name} does not use acks, so a message would be lost if its command failed");
                return Err(Failure::usage(what).hint(hint));
            }
            AckPolicy::All if self.exec.is_some() => {
                let what = format!("{name} uses cumulative acks, so a message would be lost if its command failed");
                return Err(Failure::usage(what).hint(hint));
            }
            AckPolicy::None | AckPolicy::All | AckPolicy::Explicit | AckPolicy::Unspecified => {}
        }
        if self.only_prints(spec) && self.follow && spec.max_deliver > 0 {
            let what = format!(
                "{name} has a delivery limit, so messages that --follow prints without acknowledging would become \
                 dead letters"
            );
            let hint = format!("add --ack, or read the stream with `mainstem sub {}`", self.stream);
            return Err(Failure::usage(what).hint(hint));
        }
        let is_for_sessions = matches!(spec.sharing(), ConsumerSharing::Exclusive | ConsumerSharing::Keyed);
        if is_for_sessions && !self.follow {
            let what = format!("{name} delivers messages in order, which requires a client that stays connected");
            return Err(Failure::usage(what).hint("add --follow"));
        }
        Ok(())
    }

    fn summary(&self, spec: &ConsumerSpec, done: &ConsumeStats) -> String {
        let what = match (spec.ack(), self.ack || self.exec.is_some()) {
            _ if done.failed > 0 => {
                let again = done.failed - done.dead;
                let again = (again > 0).then(|| format!("{} failed and will be redelivered", show_count(again)));
                let dead = (done.dead > 0).then(|| format!("{} failed and became dead letters", show_count(done.dead)));
                let parts: Vec<_> = again.into_iter().chain(dead).collect();
                format!("of which {}", parts.join(", and "))
            }
            _ if done.messages == 0 => return "0 messages".to_owned(),
            (AckPolicy::None, _) => "no acks required".to_owned(),
            (_, true) => "acknowledged".to_owned(),
            (_, false) => "not acknowledged; they will be redelivered unless you pass --ack".to_owned(),
        };
        format!("{} messages, {what}", show_count(done.messages))
    }

    async fn consume(
        &self,
        source: &mut Source<'_>,
        spec: &ConsumerSpec,
        done: &mut ConsumeStats,
    ) -> Result<(), Failure> {
        let mut out = BufWriter::new(io::stdout());
        let pipe = if self.ack { Pipe::of_stdout()? } else { None };
        // Extending a deadline also counts as activity of the consumer.
        let timeout_us = spec.shortest_ack_wait_us().min(spec.inactive_us.unwrap_or(u64::MAX));
        let progress_interval = Duration::from_micros(timeout_us) / 3;
        let mut signals = Signals::watch()?;
        let bounds_retries = !self.follow && spec.max_deliver == 0;
        let mut failures: HashMap<(u32, u64), u32> = HashMap::new();
        let mut resets = 0;
        while self.count.is_none_or(|count| done.messages < count) {
            let left = self.count.map_or(u64::MAX, |count| count - done.messages);
            let next = tokio::select! {
                next = source.next(left) => next?,
                _ = signals.next() => return Ok(()),
            };
            let Some(taken) = next else {
                done.is_drained = true;
                break;
            };
            if taken.resets() > resets {
                resets = taken.resets();
                output::warning(format!(
                    "consumer {} was reset, so the acks of earlier deliveries had no effect",
                    self.name
                ));
            }
            let position = (taken.message.shard, taken.message.sequence);
            if failures
                .get(&position)
                .is_some_and(|runs| *runs >= RUNS_PER_MESSAGE_MAX)
            {
                source.settle(taken, Outcome::Unused, Duration::ZERO);
                continue;
            }
            let mut is_over = false;
            let processing = async {
                if let Some(command) = &self.exec {
                    return self.execute(command, &taken, &mut signals, &mut is_over).await;
                }
                let written = async {
                    self.print(&mut out, &taken.message, taken.attempt)?;
                    out.flush()?;
                    // The next message is written only then, so a reader that stops has received none in advance.
                    match &pipe {
                        Some(pipe) => pipe.drained().await,
                        None => Ok(()),
                    }
                };
                tokio::select! {
                    biased;
                    written = written => {
                        written.map_err(|error| self.output_failure(error, spec, done))?;
                        Ok(if self.ack { Outcome::Done } else { Outcome::Unused })
                    }
                    _ = signals.next() => Ok(Outcome::Aborted),
                }
            };
            let fate = match source.keep_during(&taken, progress_interval, processing).await {
                end @ (Ok(Outcome::Aborted) | Err(_)) => {
                    source.settle(taken, Outcome::Aborted, Duration::ZERO);
                    return end.map(drop);
                }
                Ok(fate) => fate,
            };
            done.messages += 1;
            if matches!(fate, Outcome::Failed(_)) {
                done.failed += 1;
                if bounds_retries {
                    *failures.entry(position).or_default() += 1;
                }
                done.dead += u64::from(spec.max_deliver > 0 && taken.attempt >= spec.max_deliver);
            }
            let delay = if matches!(fate, Outcome::Failed(_)) {
                self.retry_delay(spec, taken.attempt)
            } else {
                Duration::ZERO
            };
            source.settle(taken, fate, delay);
            if is_over {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Runs the command. The first signal sets `is_over`, and the second kills the command.
    async fn execute(
        &self,
        command: &str,
        taken: &Received,
        signals: &mut Signals,
        is_over: &mut bool,
    ) -> Result<Outcome, Failure> {
        let mut running = std::pin::pin!(self.run_command(command, &taken.message, taken.attempt));
        tokio::select! {
            fate = &mut running => return fate,
            _ = signals.next() => *is_over = true,
        }
        if !self.quiet {
            output::status("waiting for the running command to finish; a second signal kills it");
        }
        tokio::select! {
            fate = running => fate,
            // Dropping `running` kills the command.
            _ = signals.next() => Ok(Outcome::Aborted),
        }
    }

    async fn run_command(&self, command: &str, message: &StoredMessage, attempt: u32) -> Result<Outcome, Failure> {
        let cannot_run = |why: String| {
            let (shard, sequence) = (message.shard, message.sequence);
            let mut failure = Failure::new(Exit::Failed, format!("cannot run the command of --exec: {why}"));
            failure.outcome = format!("message {shard}:{sequence} was returned without counting an attempt").into();
            failure
        };
        let status = job::run(command, message, attempt).await;
        let status = status.map_err(|error| cannot_run(error.to_string()))?;
        match status.code() {
            Some(126) => return Err(cannot_run("it is not executable (exit code 126)".to_owned())),
            Some(127) => return Err(cannot_run("it was not found (exit code 127)".to_owned())),
            Some(_) | None => {}
        }
        if !status.success() && !self.quiet {
            output::status(format!(
                "{}:{}: the command failed with {status}",
                message.shard, message.sequence
            ));
        }
        Ok(if status.success() {
            Outcome::Done
        } else {
            Outcome::Failed(status)
        })
    }

    /// A closed pipe is an error if messages were settled, because the consumer was not drained.
    fn output_failure(&self, error: io::Error, spec: &ConsumerSpec, done: &ConsumeStats) -> Failure {
        if !self.ack && spec.ack() != AckPolicy::None {
            return error.into();
        }
        let mut failure = Failure::new(Exit::Failed, format!("cannot write the output: {error}"));
        let count = show_count(done.messages);
        failure.outcome = if spec.ack() == AckPolicy::None {
            format!("{count} messages were printed; the consumer has no acks, so those that were fetched are not redelivered")
        } else {
            format!("{count} messages were read and acknowledged; the others will be redelivered")
        }
        .into();
        failure.hint("--count N takes only N messages, and --exec acknowledges each one after it is processed")
    }

    fn print(&self, out: &mut impl io::Write, message: &StoredMessage, attempt: u32) -> io::Result<()> {
        if self.raw {
            out.write_all(&message.payload)?;
        } else if self.jsonl {
            let mut line = message_json(message);
            line["attempt"] = attempt.into();
            write!(out, "{line}")?;
        } else {
            let again = if attempt > 1 {
                format!(" (delivery {attempt})")
            } else {
                String::new()
            };
            let (shard, sequence, time) = (message.shard, message.sequence, show_time_us(message.append_time_us));
            let payload = annotations::prefix_of(message) + &Payloads::default().line(&message.payload, usize::MAX);
            write!(out, "{shard}:{sequence} {time} {}{again} {payload}", message.subject)?;
        }
        out.write_all(b"\n")
    }
}

/// Explains why the consumer delivered no messages.
async fn explain_no_messages(client: &Client, consumer: &Consumer) -> String {
    let spec = consumer.spec.clone().unwrap_or_default();
    let now = client.server_info().await.map_or(0, |info| info.time_us);
    let pending: u64 = consumer.shards.iter().map(|shard| shard.pending).sum();
    match spec.paused_until_us {
        Some(until) if until > now => "the consumer is paused; resume it with `mainstem consumer resume`".into(),
        Some(_) | None if pending > 0 => format!(
            "{} messages are held by other clients or await redelivery; see `mainstem consumer info`",
            show_count(pending)
        ),
        Some(_) | None => "no new messages; --follow waits for more".into(),
    }
}
