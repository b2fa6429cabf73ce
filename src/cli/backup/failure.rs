//! The exit code, outcome and next step for each backup error.

use mainstem_backup::{Error, Location, SetupError};

use crate::failure::{Exit, Failure};

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let failure = |exit| Failure::new(exit, message);
        match error {
            Error::Client(error) => error.into(),
            Error::Io(error) => error.into(),
            Error::Export { shard, source } => Failure::from(*source).context(shard),
            Error::PartlyRestored {
                namespace,
                name,
                source,
            } => {
                let mut failure = Failure::from(*source);
                failure.outcome = format!(
                    "{name} may be incomplete, and rejects publishes and reads until it is complete. Repeat the \
                     command to resume, or abandon the restore with `mainstem stream rm {name} --namespace \
                     {namespace}`"
                )
                .into();
                failure
            }
            Error::PruneBlocked(id, _) => {
                let mut failure = failure(Exit::Failed);
                failure.outcome = "no data object was deleted, because this run may need any of them".into();
                failure.hint(format!(
                    "delete the damaged run first, with `mainstem backup prune --from LOCATION --name {} --run {}`",
                    id.name, id.run
                ))
            }
            Error::NoIntactRun(name, _) => {
                let mut failure = failure(Exit::Failed);
                failure.outcome = "nothing was deleted, because every run that would remain is damaged".into();
                failure.hint(format!(
                    "make an intact run with `mainstem backup run {name} --to LOCATION --full`, and prune again"
                ))
            }
            Error::Damaged(_) => failure(Exit::Failed).hint(
                "`mainstem backup verify --all` shows which runs are intact; select one with --run. `mainstem backup \
                 run --full` makes a new, independent copy",
            ),
            Error::Setup(SetupError::InsecureEndpoint) => failure(Exit::Usage)
                .hint("use an https:// endpoint, or set AWS_ALLOW_HTTP=true if you trust the network"),
            Error::InvalidName | Error::Setup(_) => failure(Exit::Usage),
            Error::InvalidEncryptionKey | Error::SameKey => failure(Exit::Usage),
            Error::KeyRequired(_) => failure(Exit::Usage).hint("pass the key with --encryption-key-file FILE"),
            Error::WrongKey(_) => failure(Exit::Usage)
                .hint("check --encryption-key-file. After `mainstem backup rotate-key`, only the new key works"),
            Error::NotEncrypted(_) => failure(Exit::Usage).hint(
                "to encrypt backups, use a new location. To use this one, omit --encryption-key-file, but do not trust its \
                 content if it was encrypted before",
            ),
            Error::DataKeyLost(_) => failure(Exit::Failed)
                .hint("copy encryption-keys/ from an intact copy of this location, or back up to a new location"),
            Error::NoRuns(_) => failure(Exit::NotFound)
                .hint("check the location. An interrupted run has no manifest and cannot be restored"),
            Error::NoDirectory(_) => failure(Exit::NotFound),
            Error::NoMatch(_) | Error::NoStreams(_) => {
                failure(Exit::NotFound).hint("`mainstem stream ls` lists the streams")
            }
            Error::NoUsers => failure(Exit::NotFound)
                .hint("users are saved only by `mainstem backup run --users`; --run selects another run"),
            Error::LeaseLost(_) => failure(Exit::Unavailable).hint("run the command again"),
            Error::InconsistentListing(_) => {
                failure(Exit::Failed).hint("use a store with strongly consistent listings")
            }
            Error::UnsupportedFormat { .. } => {
                failure(Exit::Failed).hint("use the release that wrote it, or a later one")
            }
            Error::Store {
                location: Location::S3 { .. },
                ..
            } => failure(Exit::Failed).hint(
                "check that the bucket exists, and check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and \
                 AWS_ENDPOINT_URL",
            ),
            Error::Store { .. }
            | Error::Create(..)
            | Error::InvalidKey(_)
            | Error::Stopped
            | Error::ExportEnded
            | _ => failure(Exit::Failed),
        }
    }
}
