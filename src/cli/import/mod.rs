//! `mainstem import`.

mod kafka;
mod nats;

use clap::{Args, Subcommand};

use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output;

const STOP: &str = "stop the applications that use the source, and repeat the command";

#[derive(Debug, Args)]
pub struct ImportArgs {
    #[command(subcommand)]
    command: ImportCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum ImportCommand {
    /// Copy streams, buckets and durable consumers from a running JetStream, and keep their sequences
    ///
    /// The source is one account of nats-server 2.9 or later, and is only read. The import needs `manage` and `publish`
    /// on the new streams. To keep the downtime short, run it with --no-finish while the applications are running, stop
    /// them, and run it again without that flag.
    ///
    /// Repeat the command to resume it. A stream is unavailable until its import has finished, and cannot catch up
    /// afterwards. If you recreate or edit the source stream between runs, remove the unfinished stream first.
    ///
    /// An import finishes only if the last sequence and the number of messages equal the source's. If the source has
    /// deleted messages from the middle of the stream since they were copied, as buckets do, the last run reads the
    /// stream again.
    ///
    /// Messages keep their sequences, headers and IDs. A gap becomes deleted messages, and a timestamp can be up to 1
    /// ms later. Counters keep their totals, and nothing is republished. Schedules continue with their next delivery.
    /// After --no-finish, a repeating schedule can repeat its last delivery once if NATS has already deleted that
    /// message.
    ///
    /// A consumer resumes after its ack floor, so messages that were acknowledged out of order are redelivered. The
    /// command prints their maximum number. Delivery counts start again, and ephemeral consumers without acks are
    /// skipped. A `last_per_subject` consumer receives every message after its position, including superseded ones. In
    /// a work queue or an interest stream, a consumer with `max_deliver` restarts at the first retained message, so
    /// that its exhausted messages are not deleted.
    ///
    /// Mirrors and sources continue at their positions, so also import the streams that they copy. A stream with
    /// sources finishes only when NATS reports that they are active and have no lag.
    ///
    /// A stream is skipped if it or one of its consumers has a setting that Mainstem rejects. A message with an
    /// unsupported subject or header stops the import of its stream. Delete that message from the source, and resume.
    Nats(Box<nats::NatsArgs>),
    /// Copy topics and group offsets from a running Kafka cluster, and keep the offsets of the records
    ///
    /// The source is Kafka 1.1 or later, and is only read. The import needs `manage` and `publish` on the new streams.
    /// To keep the downtime short, run it with --no-finish while the applications are running, stop them, and run it
    /// again without that flag. It retries for a minute if either cluster is unavailable.
    ///
    /// A topic is not finished while it has an open transaction, a group is using it, or its offsets change within half
    /// a second. The command also fails if an application uses a topic later during the run.
    ///
    /// A group with members blocks the topics that they read, and those in which it has commits. Delete the commits of
    /// a topic that it no longer reads. A group that rebalances for more than ten seconds blocks all topics. A commit
    /// in an open transaction blocks its topic, but is not detected before Kafka 2.5, or if the group has commits only
    /// in other topics. A consumer that assigns its own partitions is not a member, so only its commits are detected.
    ///
    /// The last run reads a compacted topic again, until a pass finds no record that Kafka has removed. That deletes
    /// the keys whose tombstones have expired in Kafka, except with `--drop-setting cleanup.policy`. Plan the pause for
    /// two or three complete reads of such a topic.
    ///
    /// Repeat the command to resume it. If you recreate a topic, add partitions, or change a setting other than the
    /// broker's retention time between runs, remove its stream and start again. Do the same if an unclean leader
    /// election replaces records that were already copied, which the command detects from Kafka 2.3 on.
    ///
    /// Records in all of Kafka's formats are copied, in batches of up to 64 MiB after decompression. They keep their
    /// timestamps and timestamp types. Records from before Kafka 0.10 have no timestamp, and get the time of the copy.
    /// Aborted records and transaction markers become gaps, which take time to copy in proportion to their offsets.
    /// ACLs, quotas, share groups and the state of producers are not copied.
    ///
    /// A topic keeps its settings, except `message.format.version` and `message.downconversion.enable`. It also keeps
    /// the settings for retention, compaction and timestamps that it inherits from its broker. Retention and compaction
    /// count from the time of the copy, so a record can stay for up to twice as long. With `local.retention.ms`, all
    /// imported records move to the tier without waiting for that time.
    Kafka(Box<kafka::KafkaArgs>),
}

/// An import survives an outage of this length, such as a leader election or a node restart.
const OUTAGE_MAX: std::time::Duration = std::time::Duration::from_secs(60);

impl ImportArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let mut client = self.connect.client(globals)?;
        // A wrong address still fails immediately.
        if client.server_info().await.is_ok() {
            client = client.with_retries_for(OUTAGE_MAX)?;
        }
        match self.command {
            ImportCommand::Nats(args) => args.run(&client).await,
            ImportCommand::Kafka(args) => args.run(&client).await,
        }
    }
}

/// Prints the result of each stream or topic, and remembers the failures.
#[derive(Default)]
struct Report {
    count: usize,
    failed: Vec<String>,
    /// The first error of the standard output.
    output_failure: Option<Failure>,
}

impl Report {
    fn add(&mut self, name: &str, result: Result<String, Failure>) {
        self.count += 1;
        match result {
            Ok(outcome) => {
                if let Err(failure) = output::line(format!("{name}: {outcome}")) {
                    self.output_failure.get_or_insert(failure);
                }
            }
            Err(failure) => {
                failure.context(name).print();
                self.failed.push(name.to_owned());
            }
        }
    }

    /// `dry_run_hint` is set in a dry run.
    fn finish(mut self, kind: &str, dry_run_hint: Option<&str>) -> Result<(), Failure> {
        if self.failed.is_empty() {
            return self.output_failure.map_or(Ok(()), Err);
        }
        self.failed.sort();
        let message = format!(
            "{} of {} {kind} failed: {}",
            self.failed.len(),
            self.count,
            self.failed.join(", ")
        );
        let hint =
            dry_run_hint.unwrap_or("an unfinished stream stays unavailable until you resume its import or remove it");
        Err(Failure::new(Exit::Failed, message).hint(hint))
    }
}
