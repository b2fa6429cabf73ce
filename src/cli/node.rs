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

/// List nodes, take them out of use, and back in
#[derive(Debug, Args)]
pub struct NodeArgs {
    #[command(subcommand)]
    command: NodeCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum NodeCommand {
    /// List the nodes and what they hold
    #[command(visible_alias = "list")]
    Ls(NodesArgs),
    /// Let a node hand over what it leads and give its replicas away; shows how far it is
    Drain(drain::DrainArgs),
    /// Let a drained node take leaders and replicas again
    Undrain {
        /// Its name, or its id (2)
        node: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Take a node out of the cluster permanently
    #[command(visible_alias = "rm")]
    Remove {
        /// Its name, or its id (2)
        node: String,
        /// Also while it holds replicas, so long as their groups keep a quorum without it
        #[arg(long)]
        force: bool,
        /// Also if groups lose their quorum, and with it their messages, for ever
        #[arg(long)]
        accept_loss: bool,
        /// Do not ask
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
            output::status(format!("node {} {text}", named(node)));
            Ok(())
        }
    }
}

/// "n4 (#6)".
fn named(node: &Node) -> String {
    format!("{} (#{})", node.name, node.node_id)
}

/// The node with this name or id, if it is in the cluster. From here on it is addressed by its name, which is unique.
async fn present(client: &Client, name_or_id: &str) -> Result<Node, Failure> {
    let node = client.node(name_or_id).await?;
    if node.state() == NodeState::Removed {
        let text = format!("node {} was removed from the cluster", named(&node));
        return Err(Failure::new(Exit::NotFound, text).hint("`mainstem cluster nodes` lists those that there are"));
    }
    Ok(node)
}

/// The question before a node is removed, with the consequences.
fn question(node: &Node) -> String {
    let at = match node.peer_address.as_str() {
        "" => String::new(),
        address => format!(" at {address}"),
    };
    let how = if node.live {
        "which answers"
    } else {
        "which does not answer"
    };
    let holds = match node.replicas {
        0 => String::new(),
        1 => " and holds a replica".to_owned(),
        n => format!(" and holds {n} replicas"),
    };
    format!(
        "Take node {}{at}, {how}{holds}, out of the cluster for good? This cannot be undone.",
        named(node)
    )
}

impl NodeArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            NodeCommand::Ls(args) => args.run(&client).await,
            NodeCommand::Drain(args) => args.run(&client).await,
            NodeCommand::Undrain { node, format } => {
                let node = present(&client, &node).await?;
                let node = client.undrain_node(&node.name).await?;
                print_result(&node, format, "takes leaders and replicas again")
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
                    return print_result(&node, format, "was removed before");
                }
                confirm(yes, &question(&node))?;
                // By its id: another node may get the name while the question is open.
                let id = format!("#{}", node.node_id);
                let removed = client.remove_node(&id, force, accept_loss).await?;
                print_result(&removed, format, "is removed")
            }
        }
    }
}
