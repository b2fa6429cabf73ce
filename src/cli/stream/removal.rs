//! `mainstem stream delete-message` and `seal`.

use clap::Args;

use super::show;
use crate::client::Client;
use crate::client::proto::StreamSpec;
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::{self, Position};

#[derive(Debug, Args)]
pub(super) struct SealArgs {
    /// Stream name
    name: String,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
    yes: bool,
}

impl SealArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let name = self.name;
        // Pin the stream's ID, because another stream may take the name while the prompt is open.
        let confirmed = client.get_stream(&name).await?;
        let question = format!(
            "Seal stream {name}? No message can be added or removed afterwards, and limits no longer apply. This \
             cannot be undone."
        );
        confirm(self.yes, &question)?;
        let spec = StreamSpec {
            name: name.clone(),
            sealed: true,
            ..StreamSpec::default()
        };
        let client = client.meaning(&confirmed);
        let stream = client.update_stream(spec, vec!["sealed".to_owned()], None).await?;
        output::status(format!("stream {name} is sealed"));
        output::data(show::describe(&stream).as_bytes())
    }
}

#[derive(Debug, Args)]
pub(super) struct DeleteMessageArgs {
    /// Stream name
    name: String,
    /// Message to remove, as SEQUENCE or SHARD:SEQUENCE
    #[arg(value_parser = units::position)]
    sequence: Position,
    /// Shard of the message, if the stream has several
    #[arg(long, value_name = "INDEX")]
    shard: Option<u32>,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
    yes: bool,
}

impl DeleteMessageArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let (name, sequence) = (self.name, self.sequence.sequence);
        let shard = self.sequence.shard_or(self.shard)?;
        let confirmed = client.get_stream(&name).await?;
        if shard.is_none() && confirmed.shards.len() > 1 {
            let what = format!(
                "stream {name} has {} shards, each with its own sequences",
                confirmed.shards.len()
            );
            return Err(
                Failure::usage(what).hint("select one with --shard; `mainstem stream view` shows each message's shard")
            );
        }
        confirm(
            self.yes,
            &format!("Remove message {sequence} of stream {name}? This cannot be undone."),
        )?;
        let client = client.meaning(&confirmed);
        if client.delete_message(&name, shard.unwrap_or(0), sequence).await? {
            output::status(format!("message {sequence} is removed"))
        } else {
            let what = format!("stream {name} has no message {sequence}");
            return Err(Failure::new(Exit::Failed, what));
        }
        Ok(())
    }
}

/// Warns that removing a stream deletes messages that its settings protect.
pub(super) fn warn_of_protection(stream: &crate::client::proto::Stream) {
    let Some(spec) = &stream.spec else { return };
    let protection = match (spec.sealed, spec.deny_purge) {
        (true, _) => "is sealed",
        (false, true) => "denies purges",
        (false, false) if spec.deny_delete => "denies deletions",
        (false, false) => return,
    };
    output::warning(format!(
        "stream {} {protection}, which does not prevent its removal",
        spec.name
    ));
}

/// Warns that a queue may still have messages that other streams have not copied.
pub(super) fn warn_of_copies(stream: &crate::client::proto::Stream) {
    let copies = std::collections::BTreeSet::from_iter(stream.copied_by.iter().chain(&stream.awaited_copies));
    if !copies.is_empty() && show::may_have_messages(stream) {
        let names = Vec::from_iter(copies.into_iter().map(String::as_str)).join(", ");
        output::warning(format!("the stream may have messages that {names} has not copied yet"));
    }
}
