//! Explains how to change the settings that are fixed when a stream is created.

use clap::Args;

use crate::client::Client;
use crate::failure::Failure;
use crate::output::shell_word;

// The immutable flags of `stream create`. `stream edit` accepts them only to explain why it cannot change them.
#[derive(Debug, Args)]
pub(super) struct ImmutableSettings {
    #[arg(long, alias = "partitioning", hide = true)]
    partition_by: Option<String>,
    #[arg(long, hide = true)]
    retention: Option<String>,
    #[arg(long, hide = true)]
    counters: bool,
    #[arg(long, hide = true)]
    subject_transform: Option<String>,
    #[arg(long, alias = "first-seq", hide = true)]
    first_sequence: Option<String>,
}

impl ImmutableSettings {
    /// Returns the name of the first immutable flag that was passed, apart from `--partition-by`.
    fn other(&self) -> Option<&'static str> {
        let flags = [
            (self.retention.is_some(), "--retention"),
            (self.counters, "--counters"),
            (self.subject_transform.is_some(), "--subject-transform"),
            (self.first_sequence.is_some(), "--first-sequence"),
        ];
        flags.into_iter().find(|(is_given, _)| *is_given).map(|(_, flag)| flag)
    }

    /// Fails if an immutable flag was passed, or if the stream cannot gain `shards`. `connection` holds the connection
    /// flags to include in the suggested command.
    pub(super) async fn check(
        &self,
        client: &Client,
        (name, shards): (&str, Option<u32>),
        connection: &str,
    ) -> Result<(), Failure> {
        let fixed = |what: &str| Failure::usage(format!("{what} is fixed when a stream is created"));
        if let Some(flag) = self.other() {
            return Err(fixed(flag).hint(format!(
                "create another stream with `--source {name}` and different subjects. `mainstem export{connection}` lists \
                 the settings and consumers to keep"
            )));
        }
        let what = match (&self.partition_by, shards) {
            (Some(_), _) => "the partitioning",
            (None, Some(_)) if !client.get_stream(name).await?.spec.unwrap_or_default().explicit_shards => {
                "the number of shards"
            }
            (None, Some(_) | None) => return Ok(()),
        };
        let shards = shards.map(|shards| format!(" --shards {shards}"));
        let partitioning = self.partition_by.as_ref();
        let partitioning = partitioning.map(|by| format!(" --partition-by {}", shell_word(by)));
        let flags = String::from_iter(shards.into_iter().chain(partitioning));
        Err(fixed(what).hint(format!(
            "move to a new stream with `mainstem stream successor {name} {name}-v2{flags}{connection}`"
        )))
    }
}
