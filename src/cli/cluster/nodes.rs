//! `mainstem cluster nodes` and its alias `mainstem node ls`.

use clap::Args;
use serde_json::json as value;

use super::{json, show};
use crate::cli::failure::Failure;
use crate::cli::output::{self, Format, FormatArg};
use crate::client::Client;

/// List nodes with their replica and leader counts
#[derive(Debug, Args)]
pub(in crate::cli) struct NodesArgs {
    /// Include removed nodes
    #[arg(long)]
    removed: bool,
    #[command(flatten)]
    format: FormatArg,
}

impl NodesArgs {
    pub(in crate::cli) async fn run(self, client: &Client) -> Result<(), Failure> {
        let nodes = client.nodes(self.removed).await?;
        match self.format.format {
            Format::Json => output::json(&value!(nodes.iter().map(json::node_json).collect::<Vec<_>>())),
            Format::Table => output::line(show::nodes(&nodes)),
        }
    }
}
