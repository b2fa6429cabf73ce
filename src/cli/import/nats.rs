//! `mainstem import nats`.

use std::path::PathBuf;

use clap::Args;
use mainstem_client::Client;
use mainstem_import::{DROPPABLE_SETTINGS, Error, Options, Outcome, Progress, Source, SourceOptions, import};

use super::{Report, STOP};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::show_count;

#[derive(Debug, Args)]
pub struct NatsArgs {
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
    /// Only check that the streams, their consumers and all their messages can be imported
    ///
    /// The check covers the target's grants, names, subjects and placement. It does not cover quotas, disk space or
    /// names in linked clusters.
    #[arg(long)]
    dry_run: bool,
    /// Import streams and consumers without these settings, separated by commas
    ///
    /// Use the same list in every run.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = DROPPABLE_SETTINGS)]
    drop_setting: Vec<String>,
}

#[derive(Debug, Args)]
struct SourceArgs {
    /// URL of the NATS server, with `USER:PASSWORD@` or `TOKEN@` before the host if it needs them
    #[arg(long, value_name = "URL", env = "NATS_URL", hide_env_values = true)]
    from: String,
    /// Credentials file of a NATS user
    #[arg(long, value_name = "FILE")]
    from_creds: Option<PathBuf>,
    /// File with the nkey seed of a NATS user
    #[arg(long, value_name = "FILE", conflicts_with = "from_creds")]
    from_nkey: Option<PathBuf>,
    /// CA that signs the NATS server's certificate (PEM)
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Client certificate for the NATS server (PEM)
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
}

impl SourceArgs {
    async fn connect(self) -> Result<Source, Error> {
        let mut files = SourceOptions::default();
        files.credentials = self.from_creds;
        files.nkey = self.from_nkey;
        files.ca = self.from_ca;
        files.identity = self.from_cert.zip(self.from_key);
        Source::connect(&self.from, &files).await
    }
}

impl NatsArgs {
    pub async fn run(self, client: &Client) -> Result<(), Failure> {
        let source = self.source.connect().await?;
        let names = if self.stream.is_empty() {
            source.stream_names().await?
        } else {
            self.stream.clone()
        };
        if names.is_empty() {
            return Err(Failure::new(
                Exit::NotFound,
                "the source has no streams in this account",
            ));
        }
        let mut options = Options::default();
        options.replicas = self.replicas;
        options.no_finish = self.no_finish;
        options.dry_run = self.dry_run;
        options.drop_settings = self.drop_setting;
        options.streams.clone_from(&names);
        let hint = options
            .dry_run
            .then_some("change or delete these items in NATS, or omit a setting with --drop-setting");
        let mut report = Report::default();
        for name in &names {
            let on_progress = |at: Progress| {
                let (sequence, last) = (show_count(at.sequence), show_count(at.last_sequence));
                output::status(format!("{name}: at sequence {sequence} of {last}"));
            };
            let on_warning = |warning: String| output::warning(format!("{name}: {warning}"));
            let result = import(client, &source, name, &options, on_progress, on_warning).await;
            report.add(name, result.map(describe).map_err(Failure::from));
        }
        report.finish("streams", hint)
    }
}

fn describe(outcome: Outcome) -> String {
    match outcome {
        Outcome::Supported { messages } => format!("can be imported (messages: {})", show_count(messages)),
        Outcome::AlreadyImported => "was imported earlier; nothing was copied".to_owned(),
        Outcome::Copied { last_sequence } => {
            format!("copied up to sequence {last_sequence}; unavailable until a run without --no-finish")
        }
        Outcome::Imported {
            last_sequence,
            messages,
            consumers,
        } => format!(
            "imported up to sequence {last_sequence} (messages: {}, consumers: {consumers})",
            show_count(messages)
        ),
        other => format!("{other:?}"),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Client(error) => error.into(),
            Error::InvalidUrl(error) => Failure::usage(format!("--from: {error}")),
            Error::InvalidCredentials(error) => Failure::usage(format!("--from-creds: {error}")),
            Error::File(..) => Failure::usage(message),
            Error::Source(_) => Failure::new(Exit::Unavailable, message),
            Error::AlreadyFinished => Failure::new(Exit::Failed, message)
                .hint("a finished import cannot catch up; remove the imported stream, and import it again"),
            Error::SourcePositionUnknown(_) => Failure::new(Exit::Failed, message)
                .hint("repeat the command when `nats stream info` shows no lag, or remove the source in NATS"),
            Error::StillReceiving => Failure::new(Exit::Failed, message).hint(STOP),
            Error::StillDeleting(error) => Failure::from(error).hint(STOP),
            Error::Unsupported(_) | _ => Failure::new(Exit::Failed, message),
        }
    }
}
