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

impl ImportArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            ImportCommand::Nats(args) => args.run(&client).await,
            ImportCommand::Kafka(args) => args.run(&client).await,
        }
    }
}

/// Imports each name, even if others fail, and prints the results. `dry_run_hint` is set in a dry run.
async fn import_each(
    kind: &str,
    names: &[String],
    dry_run_hint: Option<&str>,
    import: impl AsyncFn(&str) -> Result<String, Failure>,
) -> Result<(), Failure> {
    let mut failed = Vec::new();
    for name in names {
        match import(name).await {
            Ok(outcome) => output::line(format!("{name}: {outcome}"))?,
            Err(failure) => {
                failure.context(name).print();
                failed.push(name.as_str());
            }
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{} of {} {kind} failed: {}",
        failed.len(),
        names.len(),
        failed.join(", ")
    );
    let hint = dry_run_hint
        .unwrap_or("if a stream was created, it stays unavailable until you resume its import or remove it");
    Err(Failure::new(Exit::Failed, message).hint(hint))
}
