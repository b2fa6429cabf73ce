//! `mainstem shard`.

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;

use super::cluster::{shard_page, shards_json};
use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::output::{self, Format, FormatArg};
use crate::client::proto::Node;
use crate::client::{Client, Target};

/// List shards, transfer leadership and move replicas
#[derive(Debug, Args)]
pub struct ShardArgs {
    #[command(subcommand)]
    command: ShardCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum ShardCommand {
    /// List shards and their replicas: `n1*` is the leader, `n3!` is not up to date, `(n4)` is a learner
    #[command(visible_alias = "list")]
    Ls {
        /// List only the shards of this stream
        stream: Option<String>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Move a replica to another node; returns when the move has started
    Move {
        #[command(flatten)]
        target: TargetArgs,
        /// Node to move the replica from (name or id)
        #[arg(long, alias = "from-node", value_name = "NODE")]
        from: String,
        /// Node to move the replica to (name or id)
        #[arg(long, alias = "to-node", value_name = "NODE")]
        to: String,
        /// Move the replica even if other shards share its Raft group; they all move
        #[arg(long)]
        whole_group: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Manage shard leaders
    Leader {
        #[command(subcommand)]
        command: LeaderCommand,
    },
}

#[derive(Debug, Subcommand)]
enum LeaderCommand {
    /// Transfer leadership to another voter
    #[command(visible_alias = "stepdown")]
    StepDown {
        #[command(flatten)]
        target: TargetArgs,
        /// Node to transfer leadership to (name or id) [default: the most up-to-date voter]
        #[arg(long, alias = "to-node", value_name = "NODE")]
        to: Option<String>,
        #[command(flatten)]
        format: FormatArg,
    },
}

/// Selects a shard or a Raft group.
#[derive(Debug, Args)]
struct TargetArgs {
    /// Shard as STREAM/INDEX, or STREAM if the stream has only one shard
    #[arg(required_unless_present = "group", conflicts_with = "group", value_parser = shard)]
    shard: Option<(String, Option<u32>)>,
    /// Raft group instead of a shard, e.g. 7 or g7; group 1 is the catalog
    #[arg(long, alias = "group-id", value_name = "ID", value_parser = group)]
    group: Option<u64>,
}

fn shard(text: &str) -> Result<(String, Option<u32>), String> {
    match text.split_once('/') {
        None => Ok((text.to_owned(), None)),
        Some((stream, index)) => index
            .parse()
            .map(|index| (stream.to_owned(), Some(index)))
            .map_err(|_| format!("expected STREAM/INDEX such as ORDERS/0, got `{text}`")),
    }
}

fn group(text: &str) -> Result<u64, String> {
    let digits = text.strip_prefix('g').unwrap_or(text);
    digits
        .parse()
        .map_err(|_| format!("expected a group id such as g7, got `{text}`"))
}

impl TargetArgs {
    async fn target(self, client: &Client) -> Result<Target, Failure> {
        let (stream, index) = match (self.shard, self.group) {
            (Some(shard), None) => shard,
            (None, Some(group)) => return Ok(Target::Group(group)),
            (None, None) | (Some(_), Some(_)) => return Err(Failure::usage("specify either a shard or --group")),
        };
        if let Some(index) = index {
            return Ok(Target::Shard { stream, index });
        }
        let shards = client.get_stream(&stream).await?.shards.len();
        if shards > 1 {
            let last = shards - 1;
            let text = format!("{stream} has {shards} shards; specify one of {stream}/0 to {stream}/{last}");
            let next = format!("`mainstem shard ls {stream}` lists the shards and their replicas");
            return Err(Failure::usage(text).hint(next));
        }
        Ok(Target::Shard { stream, index: 0 })
    }
}

fn name(nodes: &[Node], id: u64) -> String {
    let known = nodes.iter().find(|n| n.node_id == id);
    known.map_or_else(|| format!("#{id}"), |n| n.name.clone())
}

/// The output of `shard leader step-down`.
#[derive(Debug, Serialize)]
struct StepDownJson {
    group_id: u64,
    from_node: u64,
    to_node: u64,
    term: u64,
    took_us: u64,
}

/// Prints the shards of one stream, or of all streams.
pub(super) async fn list(client: &Client, stream: Option<&str>, format: FormatArg) -> Result<(), Failure> {
    let report = client.cluster_report(stream, Vec::new()).await?;
    match format.format {
        Format::Json => output::json(&shards_json(&report)),
        Format::Table if report.shards.is_empty() => {
            output::status("no shards; create a stream with `mainstem stream create NAME`");
            Ok(())
        }
        Format::Table => output::data(shard_page(&report).as_bytes()),
    }
}

impl ShardArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            ShardCommand::Ls { stream, format } => list(&client, stream.as_deref(), format).await,
            ShardCommand::Move {
                target,
                from,
                to,
                whole_group,
                format,
            } => {
                let target = target.target(&client).await?;
                let (from, to) = (client.node(&from).await?.name, client.node(&to).await?.name);
                let moved = client.move_replica(target, &from, &to, whole_group).await?;
                if format.format == Format::Json {
                    return output::json(&json!({ "group_id": moved.group_id }));
                }
                output::status(format!(
                    "g{}: moving a replica from {from} to {to}; `mainstem cluster report --problems` shows the \
                     progress",
                    moved.group_id
                ));
                Ok(())
            }
            ShardCommand::Leader {
                command: LeaderCommand::StepDown { target, to, format },
            } => {
                let target = target.target(&client).await?;
                let to = match to {
                    Some(to) => client.node(&to).await?.name,
                    None => String::new(),
                };
                let done = client.step_down(target, &to).await?;
                if format.format == Format::Json {
                    return output::json(&StepDownJson {
                        group_id: done.group_id,
                        from_node: done.from_node,
                        to_node: done.to_node,
                        term: done.term,
                        took_us: done.took_us,
                    });
                }
                let nodes = client.nodes(true).await?;
                let to = name(&nodes, done.to_node);
                output::status(if done.from_node == done.to_node {
                    format!("g{} is already led by {to}", done.group_id)
                } else {
                    format!(
                        "g{}: transferred leadership from {} to {to} in {} ms (term {})",
                        done.group_id,
                        name(&nodes, done.from_node),
                        done.took_us.div_ceil(1_000),
                        done.term
                    )
                });
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_and_groups_are_parsed() {
        assert_eq!(shard("ORDERS/3"), Ok(("ORDERS".to_owned(), Some(3))));
        assert_eq!(shard("ORDERS"), Ok(("ORDERS".to_owned(), None)));
        assert!(shard("ORDERS/x").is_err());
        assert_eq!((group("g7"), group("7")), (Ok(7), Ok(7)));
        assert!(group("seven").is_err());
    }
}
