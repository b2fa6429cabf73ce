//! `mainstem node`.

mod drain;

use clap::{Args, Subcommand};

use super::cluster::{NodesArgs, node_json};
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg};
use crate::client::Client;
use crate::client::proto::{Node, NodeState};
use crate::stream::placement::describe_reduced_streams;

/// Drain and remove nodes; `mainstem cluster nodes` lists them
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// Alias of `mainstem cluster nodes`
    #[command(hide = true, alias = "list")]
    Ls(NodesArgs),
    /// Move all leaders and replicas off a node, and show the progress
    Drain(drain::DrainArgs),
    /// Let a drained node hold leaders and replicas again
    Undrain {
        /// Node name or id
        node: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Remove a node from the cluster permanently
    #[command(visible_alias = "rm")]
    Remove {
        /// Node name or id
        node: String,
        /// Remove the node even if it holds replicas, provided that their Raft groups keep a quorum
        #[arg(long)]
        force: bool,
        /// Remove the node even if Raft groups lose their quorum; their messages are lost permanently
        #[arg(long)]
        accept_loss: bool,
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
}

fn print_result(node: &Node, format: FormatArg, text: &str) -> Result<(), Failure> {
    match format.format {
        Format::Json => output::json(&node_json(node)),
        Format::Table => {
            output::status(format!("node {} {text}", node_label(node)));
            Ok(())
        }
    }
}

/// Formats a node as `n4 (#6)`.
fn node_label(node: &Node) -> String {
    format!("{} (#{})", node.name, node.node_id)
}

/// Looks up a current member by name or ID. Callers then address it by name, which is unique among members.
async fn find_member(client: &Client, name_or_id: &str) -> Result<Node, Failure> {
    let node = client.node(name_or_id).await?;
    if node.state() == NodeState::Removed {
        let text = format!("node {} was removed from the cluster", node_label(&node));
        return Err(Failure::new(Exit::NotFound, text).hint("`mainstem cluster nodes` lists the current nodes"));
    }
    Ok(node)
}

/// Returns the confirmation prompt for removing a node.
fn removal_prompt(node: &Node) -> String {
    let at = match node.peer_address.as_str() {
        "" => String::new(),
        address => format!(" at {address}"),
    };
    let how = if node.live {
        "which is online"
    } else {
        "which is offline"
    };
    let holds = match node.replicas {
        0 => String::new(),
        1 => " and holds a replica".to_owned(),
        n => format!(" and holds {n} replicas"),
    };
    format!(
        "Permanently remove node {}{at}, {how}{holds}? This cannot be undone.",
        node_label(node)
    )
}

impl NodeArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            NodeCommand::Ls(args) => args.run(&client).await,
            NodeCommand::Drain(args) => args.run(&client, (&self.connect, globals)).await,
            NodeCommand::Undrain { node, format } => {
                let node = find_member(&client, &node).await?;
                let node = client.undrain_node(&node.name).await?;
                print_result(&node, format, "accepts leaders and replicas again")
            }
            NodeCommand::Remove {
                node,
                force,
                accept_loss,
                yes,
                format,
            } => {
                let node = client.node(&node).await?;
                if node.state() == NodeState::Removed {
                    return print_result(&node, format, "was already removed");
                }
                let mut prompt = removal_prompt(&node);
                // The user confirms in any case, and a degraded cluster must not prevent the removal.
                if !yes && let Ok(Some(risk)) = describe_reduced_streams(&client, (&self.connect, globals), &node).await
                {
                    prompt = format!("{prompt} {risk}");
                }
                confirm(yes, &prompt)?;
                // Remove by ID, because another node may take the name while the prompt is open.
                let id = format!("#{}", node.node_id);
                let removed = client.remove_node(&id, force, accept_loss).await?;
                print_result(&removed, format, "is removed")
            }
        }
    }
}
