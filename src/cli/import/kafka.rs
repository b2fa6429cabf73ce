//! `mainstem import kafka`.

use std::cell::RefCell;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use mainstem_client::Client;
use mainstem_import::Options;
use mainstem_import::kafka::{Error, Event, Login, Mechanism, Outcome, Source, SourceOptions, import};
use mainstem_protocol::text;

use super::{Report, STOP};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::show_count;

const PASSWORD_VARIABLE: &str = "KAFKA_PASSWORD";

#[derive(Debug, Args)]
pub struct KafkaArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Import only these topics, separated by commas
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    topic: Vec<String>,
    /// Number of replicas, instead of each topic's replication factor
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// Leave the streams unavailable, so that a later run can catch up with the source
    #[arg(long)]
    no_finish: bool,
    /// Only check that the topics, their groups and all their records can be imported
    #[arg(long)]
    dry_run: bool,
    /// Import topics without these settings, separated by commas
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    drop_setting: Vec<String>,
    /// Let retention.bytes, which applies before compression, delete the oldest records of an imported topic
    ///
    /// A topic that exceeds its limit needs this flag or `--drop-setting retention.bytes`.
    #[arg(long)]
    trim: bool,
}

#[derive(Debug, Args)]
struct SourceArgs {
    /// Addresses of Kafka brokers, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// Connect to the brokers with TLS, which --from-ca and --from-cert imply
    #[arg(long)]
    from_tls: bool,
    /// CA that signs the brokers' certificates (PEM)
    ///
    /// A broker's certificate must name the address that the broker advertises. If this file contains the certificate
    /// or its CA, the certificate can have X.509 version 1, be self-signed, or have only a common name.
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Client certificate for the brokers (PEM)
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// Kafka user, whose password is in --from-password-file or in KAFKA_PASSWORD
    ///
    /// The user needs `Read` and `DescribeConfigs` on the topics, and `Describe` on all groups. Kafka hides other
    /// groups without an error. The import obeys the user's quota, and fails if that admits no batch of a partition for
    /// ten minutes.
    #[arg(long, value_name = "NAME", requires = "from_mechanism")]
    from_user: Option<String>,
    /// SASL mechanism of that user
    #[arg(long, value_name = "NAME", requires = "from_user", ignore_case = true)]
    from_mechanism: Option<MechanismName>,
    /// File with the password of that user
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum MechanismName {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
}

impl SourceArgs {
    fn password(&self) -> Result<String, Failure> {
        let Some(path) = &self.from_password_file else {
            let missing = || Failure::usage(format!("--from-user needs --from-password-file or {PASSWORD_VARIABLE}"));
            return std::env::var(PASSWORD_VARIABLE).map_err(|_| missing());
        };
        let text = text::read(path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }

    async fn connect(self) -> Result<Source, Failure> {
        let mut options = SourceOptions::default();
        if let Some((user, name)) = self.from_user.clone().zip(self.from_mechanism) {
            let mechanism = match name {
                MechanismName::Plain => Mechanism::Plain,
                MechanismName::ScramSha256 => Mechanism::ScramSha256,
                MechanismName::ScramSha512 => Mechanism::ScramSha512,
            };
            options.login = Some(Login::new(mechanism, user, self.password()?));
        }
        options.tls = self.from_tls;
        options.ca = self.from_ca;
        options.identity = self.from_cert.zip(self.from_key);
        match Source::connect(self.from, options).await {
            Err(error @ Error::Unavailable(_)) => Err(Failure::from(error)
                .hint("check the address, and whether the listener needs --from-tls or --from-user")),
            connected => Ok(connected?),
        }
    }
}

impl KafkaArgs {
    pub async fn run(self, client: &Client) -> Result<(), Failure> {
        let source = self.source.connect().await?;
        let names = if self.topic.is_empty() {
            source.topic_names().await?
        } else {
            self.topic
        };
        if names.is_empty() {
            return Err(Failure::new(
                Exit::NotFound,
                "the source has no topics that this user can read",
            ));
        }
        let mut options = Options::default();
        options.replicas = self.replicas;
        options.no_finish = self.no_finish;
        options.trim = self.trim;
        options.dry_run = self.dry_run;
        options.drop_settings = self.drop_setting;
        options.streams = names;
        let hint = options
            .dry_run
            .then_some("change these topics in Kafka, omit a setting with --drop-setting, or pass --replicas");
        let report = RefCell::new(Report::default());
        let on_event = |name: &str, event| match event {
            Event::Progress(at) => {
                let (copied, total) = (show_count(at.copied), show_count(at.total));
                output::status(format!("{name}: read {copied} of {total} offsets"));
            }
            Event::Ended(result) => report
                .borrow_mut()
                .add(name, result.map(describe).map_err(Failure::from)),
        };
        import(client, &source, &options, on_event).await?;
        report.take().finish("topics", hint)
    }
}

fn describe(outcome: Outcome) -> String {
    match outcome {
        Outcome::Supported { records, groups } => {
            format!("can be imported (records: {}, groups: {groups})", show_count(records))
        }
        Outcome::AlreadyImported => "was imported earlier; nothing was copied".to_owned(),
        Outcome::Copied => "copied; unavailable until a run without --no-finish".to_owned(),
        Outcome::Imported { partitions, groups } => format!("imported (partitions: {partitions}, groups: {groups})"),
        other => format!("{other:?}"),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Client(error) => error.into(),
            Error::InvalidOption(_) => Failure::usage(message),
            Error::Unavailable(_) => Failure::new(Exit::Unavailable, message),
            Error::UnknownTopic => Failure::new(Exit::NotFound, message),
            Error::AlreadyFinished => Failure::new(Exit::Failed, message)
                .hint("a finished import cannot catch up; remove the imported stream, and import it again"),
            Error::GroupDiffers(_) => Failure::new(Exit::Failed, message).hint(
                "stop the group, and set its offsets with kafka-consumer-groups.sh --reset-offsets; or remove the imported \
                 stream, and import it again",
            ),
            Error::Certificate(..) => Failure::new(Exit::Failed, message).hint(
                "the certificate must name the broker's address; pass it or the CA that signed it with --from-ca",
            ),
            Error::InUse(_) => Failure::new(Exit::Failed, message).hint(STOP),
            Error::Source(_) | Error::Unsupported(_) | _ => Failure::new(Exit::Failed, message),
        }
    }
}
