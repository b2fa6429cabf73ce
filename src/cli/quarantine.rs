//! `mainstem quarantine`.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use serde::Serialize;

use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg};
use super::units::{show_count, show_quantity, show_size};
use crate::client::proto::{ListQuarantinedResponse, QuarantineCause, QuarantinedShard};
use crate::client::{Client, StoredMessage};

/// List, export and delete shards that a node stores but the catalog does not list
#[derive(Debug, Args)]
pub struct QuarantineArgs {
    #[command(subcommand)]
    command: QuarantineCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum QuarantineCommand {
    /// List the quarantined shards of all nodes
    ///
    /// The command works without a quorum. It does not list a shard that exists only in a Raft log. The causes are:
    ///
    /// `unknown_stream`: No stream in the catalog has the shard.
    ///
    /// `unknown_group`: The catalog has lost the shard's move to another Raft group. The stream cannot be undeleted
    /// until the shard is dropped.
    ///
    /// `unknown_replica`: The catalog has lost the addition of this replica. The node deletes it once a majority of the
    /// listed replicas is up to date.
    ///
    /// `dropped`: The shard was dropped, but is not deleted yet.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Print the messages of a quarantined shard as JSON lines, which `mainstem pub --jsonl` imports
    ///
    /// The command works without a quorum. It prints only applied messages, and warns about later log entries.
    Read {
        /// Shard ID, as shown by `mainstem quarantine ls`
        #[arg(value_parser = shard_id)]
        shard: u64,
        /// Node whose copy to read (name or id) [default: the copy with the highest last sequence]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Start at this sequence
        #[arg(long, value_name = "SEQUENCE", default_value_t = 1)]
        from: u64,
    },
    /// Permanently delete a quarantined shard from all nodes
    ///
    /// The catalog must have a quorum. `NOT_SETTLED` means that the drop is recorded, and that a node will delete its
    /// copy when it returns or when its Raft group has a leader.
    ///
    /// After an `unknown_group` shard is dropped, its stream returns with an empty shard. Mirrors then delete that
    /// shard's earlier messages, so export them first.
    Drop {
        /// Shard ID, as shown by `mainstem quarantine ls`
        #[arg(value_parser = shard_id)]
        shard: u64,
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

/// Parses a shard ID. Alarms and logs write it with the prefix `s`.
pub(super) fn shard_id(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix('s').unwrap_or(text);
    digits
        .parse()
        .map_err(|_| format!("expected a shard ID such as 7, got `{text}`"))
}

/// The output of `quarantine ls`.
#[derive(Debug, Serialize)]
struct ListJson<'a> {
    shards: Vec<CopyJson<'a>>,
    unresponsive_nodes: &'a [String],
    omitted: u64,
}

#[derive(Debug, Serialize)]
struct CopyJson<'a> {
    shard_id: u64,
    group_id: u64,
    node_id: u64,
    node_name: &'a str,
    cause: &'static str,
    stream_id: &'a str,
    index: u32,
    namespace: &'a str,
    stream_name: &'a str,
    messages: u64,
    bytes: u64,
    floor: u64,
    tail: u64,
    last_time_us: u64,
    unapplied_entries: u64,
    dropped: bool,
}

fn copy_json(copy: &QuarantinedShard) -> CopyJson<'_> {
    CopyJson {
        shard_id: copy.shard_id,
        group_id: copy.group_id,
        node_id: copy.node_id,
        node_name: &copy.node_name,
        cause: cause(copy),
        stream_id: &copy.stream_id,
        index: copy.index,
        namespace: &copy.namespace,
        stream_name: &copy.stream_name,
        messages: copy.messages,
        bytes: copy.bytes,
        floor: copy.floor,
        tail: copy.tail,
        last_time_us: copy.last_time_us,
        unapplied_entries: copy.unapplied_entries,
        dropped: copy.dropped,
    }
}

fn cause(copy: &QuarantinedShard) -> &'static str {
    match copy.cause() {
        QuarantineCause::UnknownStream => "unknown_stream",
        QuarantineCause::UnknownGroup => "unknown_group",
        QuarantineCause::UnknownReplica => "unknown_replica",
        QuarantineCause::Unspecified => "unknown",
    }
}

/// Lists the copies of one shard or of all shards, and warns if the list is incomplete.
async fn list(client: &Client, shard: Option<u64>) -> Result<ListQuarantinedResponse, Failure> {
    let listed = client.list_quarantined(shard).await?;
    if !listed.unresponsive_nodes.is_empty() {
        let nodes = listed.unresponsive_nodes.join(", ");
        output::warning(format_args!(
            "these nodes did not report their quarantined shards: {nodes}"
        ));
    }
    if listed.omitted > 0 {
        output::warning(format_args!("{} more are not listed", show_count(listed.omitted)));
    }
    Ok(listed)
}

fn not_quarantined(shard: u64, place: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("shard {shard} is not quarantined on {place}"))
        .hint("`mainstem quarantine ls` lists the quarantined shards")
}

fn print_list(listed: &ListQuarantinedResponse, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&ListJson {
            shards: listed.shards.iter().map(copy_json).collect(),
            unresponsive_nodes: &listed.unresponsive_nodes,
            omitted: listed.omitted,
        });
    }
    if listed.shards.is_empty() {
        output::status("no quarantined shards were reported");
        return Ok(());
    }
    let mut table = output::table(&[">SHARD", "NODE", "STREAM", ">MESSAGES", ">SIZE", "CAUSE"]);
    for copy in &listed.shards {
        let stream = if copy.stream_name.is_empty() {
            &copy.stream_id
        } else {
            &copy.stream_name
        };
        table.add_row([
            copy.shard_id.to_string(),
            copy.node_name.clone(),
            format!("{stream}/{}", copy.index),
            show_count(copy.messages),
            show_size(copy.bytes),
            if copy.dropped { "dropped" } else { cause(copy) }.to_owned(),
        ]);
    }
    output::line(table)
}

async fn read(client: &Client, shard: u64, node: Option<&str>, from: u64) -> Result<(), Failure> {
    let mut copies = list(client, Some(shard)).await?.shards;
    if let Some(node) = node {
        let node_id = client.node(node).await?.node_id;
        copies.retain(|copy| copy.node_id == node_id);
    }
    let copy = copies.iter().max_by_key(|copy| copy.tail);
    let copy = copy.ok_or_else(|| not_quarantined(shard, node.unwrap_or("any node")))?;
    if copy.unapplied_entries > 0 {
        output::warning(format_args!(
            "{} has not applied the last {} log entries of the shard's Raft group; messages in those entries are \
             not exported",
            copy.node_name,
            show_count(copy.unapplied_entries)
        ));
    }
    let (mut next, mut count) = (Some(from), 0);
    while let Some(from) = next {
        let page = client.read_quarantined(copy, from).await?;
        let mut lines = String::new();
        for message in page.messages {
            lines += &message_line(message);
            lines.push('\n');
            count += 1;
        }
        output::data(lines.as_bytes())?;
        next = page.next_sequence;
    }
    output::status(format_args!(
        "read {} from {}",
        show_quantity(count, "message"),
        copy.node_name
    ));
    Ok(())
}

/// Formats a message as a line of `mainstem sub --jsonl`.
pub fn message_line(message: crate::client::proto::StoredMessage) -> String {
    output::message_json(&StoredMessage::from(message)).to_string()
}

async fn drop_shard(client: &Client, shard: u64, yes: bool) -> Result<(), Failure> {
    let copies = list(client, Some(shard)).await?.shards;
    let messages = copies.iter().map(|copy| copy.messages).max();
    let messages = messages.ok_or_else(|| not_quarantined(shard, "any node"))?;
    let question = format!(
        "Permanently delete the quarantined shard {shard} and its {} from all nodes?",
        show_quantity(messages, "message")
    );
    confirm(yes, &question)?;
    let groups: BTreeSet<u64> = copies.iter().map(|copy| copy.group_id).collect();
    for group in groups {
        client.drop_quarantined(shard, group).await?;
    }
    output::status(format_args!("shard {shard} is deleted"));
    Ok(())
}

impl QuarantineArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            QuarantineCommand::Ls { format } => print_list(&list(&client, None).await?, format.format),
            QuarantineCommand::Read { shard, node, from } => read(&client, shard, node.as_deref(), from).await,
            QuarantineCommand::Drop { shard, yes } => drop_shard(&client, shard, yes).await,
        }
    }
}
