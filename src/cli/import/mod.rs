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
    /// The source is only read. Repeat the command to resume it. To keep the downtime short, run it with --no-finish
    /// while the applications are running, stop them, and run it again without that flag.
    Nats(Box<nats::NatsArgs>),
    /// Copy topics and the offsets of their groups from a running Kafka cluster, and keep the offsets of the records
    ///
    /// The source is only read. Repeat the command to resume it. To keep the downtime short, run it with --no-finish
    /// while the applications are running, stop them, and run it again without that flag.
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
