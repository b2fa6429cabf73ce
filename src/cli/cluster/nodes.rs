//! `mainstem cluster nodes` and its alias `mainstem node ls`.

use clap::Args;

use super::{json, show};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};

/// List nodes with their replica and leader counts
#[derive(Debug, Args)]
pub(crate) struct NodesArgs {
    /// Include removed nodes
    #[arg(long)]
    removed: bool,
    #[command(flatten)]
    format: FormatArg,
}

impl NodesArgs {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        let nodes = client.nodes(self.removed).await?;
        match self.format.format {
            Format::Json => output::json(&nodes.iter().map(json::node_json).collect::<Vec<_>>()),
            Format::Table => output::line(show::nodes(&nodes)),
        }
    }
}
