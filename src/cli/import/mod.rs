//! `mainstem import`.

mod source;
mod transfer;

use clap::{Args, Subcommand};

use self::source::{Source, SourceArgs};
use self::transfer::Transfer;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output;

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
    Nats(Box<NatsArgs>),
}

#[derive(Debug, Args)]
struct NatsArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Import only these streams, separated by commas; bucket NAME is the stream KV_NAME
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    stream: Vec<String>,
    /// Number of replicas, instead of each stream's own
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// Leave the streams unavailable, so that a later run can catch up with the source
    #[arg(long)]
    no_finish: bool,
    /// Only check that the settings of the streams and consumers are supported
    #[arg(long)]
    dry_run: bool,
}

impl ImportArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let ImportCommand::Nats(args) = self.command;
        let (client, source) = (self.connect.client(globals)?, Source::connect(&args.source).await?);
        let names = if args.stream.is_empty() {
            source.stream_names().await?
        } else {
            args.stream.clone()
        };
        if names.is_empty() {
            return Err(Failure::new(
                Exit::NotFound,
                "the source has no streams in this account",
            ));
        }
        let mut failed = Vec::new();
        for name in &names {
            match Transfer::run(&client, &source, name, &args).await {
                Ok(summary) => output::line(format!("{name}: {summary}"))?,
                Err(failure) => {
                    failure.context(name).report();
                    failed.push(name.as_str());
                }
            }
        }
        if failed.is_empty() {
            return Ok(());
        }
        let message = format!(
            "{} of {} streams failed: {}",
            failed.len(),
            names.len(),
            failed.join(", ")
        );
        Err(Failure::new(Exit::Failed, message)
            .hint("a partly imported stream stays unavailable until you resume its import or remove it"))
    }
}
