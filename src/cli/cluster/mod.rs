//! `mainstem cluster`.

mod event_json;
mod events;
mod health;
mod json;
mod nodes;
mod recover;
mod report;
mod settings;
mod show;
mod tier;
mod upgrade;
mod verify;

use clap::{Args, Subcommand};

use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::output::{self, Format, FormatArg};
use crate::client::{ClientError, RetryClass};

pub(super) use json::{node_json, shards_json};
pub(super) use nodes::NodesArgs;
pub(super) use show::{last_quorum_ack, led_for, quorum, shard_page};

/// Inspect the cluster and change its settings
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the cluster's id, version and catalog leader
    Info {
        #[command(flatten)]
        format: FormatArg,
    },
    /// List nodes with their replica and leader counts
    #[command(visible_alias = "ls")]
    Nodes(NodesArgs),
    Health(health::HealthArgs),
    /// Show the leader, replicas and quorum of every shard, and changes in progress
    Report(report::ReportArgs),
    /// Follow cluster events: leader elections, node status, replica changes and problems
    Events(events::EventsArgs),
    /// Show the planned actions to heal, drain and balance the cluster
    Balance {
        /// Only show the plan. Required, because the cluster balances itself automatically
        #[arg(long, required = true)]
        dry_run: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show the cluster-wide settings and their defaults
    Settings(settings::SettingsArgs),
    /// Change cluster-wide settings
    Set(settings::SetArgs),
    Upgrade(upgrade::UpgradeArgs),
    Verify(verify::VerifyArgs),
    AcceptLoss(verify::AcceptLossArgs),
    Recover(recover::RecoverArgs),
    /// Manage the object store to which streams offload old messages
    #[command(subcommand)]
    Tier(tier::TierCommand),
}

/// Returns whether a failed request may succeed later or on another server. Commands that watch the cluster retry after
/// such errors.
fn is_transient(e: &ClientError) -> bool {
    e.retry != RetryClass::CannotWork
}

impl ClusterArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            ClusterCommand::Info { format } => {
                let cluster = client.cluster().await?;
                match format.format {
                    Format::Json => output::json(&json::cluster_json(&cluster)),
                    Format::Table => output::data(show::cluster(&cluster).as_bytes()),
                }
            }
            ClusterCommand::Nodes(args) => args.run(&client).await,
            ClusterCommand::Health(args) => args.run(&client).await,
            ClusterCommand::Report(args) => args.run(&client).await,
            ClusterCommand::Events(args) => args.run(&client).await,
            ClusterCommand::Balance { dry_run: _, format } => {
                let plan = client.plan().await?;
                match format.format {
                    Format::Json => output::json(&json::plan_json(&plan)),
                    Format::Table if plan.actions.is_empty() => {
                        output::status("nothing to do: all replicas are correctly placed");
                        Ok(())
                    }
                    Format::Table => output::line(show::plan(&plan)),
                }
            }
            ClusterCommand::Settings(args) => args.run(&client).await,
            ClusterCommand::Set(args) => args.run(&client).await,
            ClusterCommand::Verify(args) => args.run(&client).await,
            ClusterCommand::AcceptLoss(args) => args.run(&client).await,
            ClusterCommand::Recover(args) => args.run(&client).await,
            ClusterCommand::Tier(command) => command.run(&client, &self.connect.namespace(globals)?).await,
            ClusterCommand::Upgrade(args) => args.run(&client).await,
        }
    }
}
