//! `mainstem cluster`.

mod events;
mod health;
mod json;
mod nodes;
mod report;
mod settings;
mod show;

use clap::{Args, Subcommand};

use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::output::{self, Format, FormatArg};
use crate::client::{ClientError, RetryClass};

pub(super) use json::{groups_json, node_json, shards_json};
pub(super) use nodes::NodesArgs;
pub(super) use show::{last_quorum_ack, led_for, quorum, shard_page};

/// Inspect the cluster: nodes, leaders, replicas, quorums, and changes in progress
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the cluster's identity and the leader of its catalog
    Info {
        #[command(flatten)]
        format: FormatArg,
    },
    /// List the nodes and what they hold
    #[command(visible_alias = "ls")]
    Nodes(NodesArgs),
    /// Check the cluster's health: exits with 0, or with 10 and a list of problems
    Health(health::HealthArgs),
    /// Show leaders, replicas and quorums of every shard, and changes in progress
    Report(report::ReportArgs),
    /// Follow what happens: leaders, nodes, changes, problems; after a break it begins with `watching` again
    Events(events::EventsArgs),
    /// Show what the planner would do to heal, drain and balance, and why
    Balance {
        /// Only show the plan. Required, because the cluster balances itself
        #[arg(long, required = true)]
        dry_run: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show the cluster-wide settings, with their defaults and meanings
    Settings(settings::SettingsArgs),
    /// Change cluster-wide settings
    Set(settings::SetArgs),
}

/// Whether a failed call may succeed later, at this server or another. Commands that watch the cluster then continue.
fn may_pass(e: &ClientError) -> bool {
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
                        output::status("nothing to do: every replica is where it should be");
                        Ok(())
                    }
                    Format::Table => output::line(show::plan(&plan)),
                }
            }
            ClusterCommand::Settings(args) => args.run(&client).await,
            ClusterCommand::Set(args) => args.run(&client).await,
        }
    }
}
