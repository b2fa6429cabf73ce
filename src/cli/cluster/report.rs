//! `mainstem cluster report`.

use std::time::Duration;

use clap::Args;

use super::{json, may_pass, show};
use crate::cli::failure::Failure;
use crate::cli::output::{self, Format, FormatArg};
use crate::cli::units;
use crate::client::proto::{GetReportResponse, PlanResponse};
use crate::client::{Client, ClientError};

/// Show leaders, replicas and quorums of every shard, and changes in progress
#[derive(Debug, Args)]
pub(super) struct ReportArgs {
    /// Only shards with a problem, or with a change in progress
    #[arg(long)]
    problems: bool,
    /// Also groups without shards
    #[arg(long)]
    groups: bool,
    /// Refresh until interrupted; while no server answers, the last report stays
    #[arg(long)]
    watch: bool,
    /// With --watch: how often
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = units::duration)]
    interval: Duration,
    #[command(flatten)]
    format: FormatArg,
}

impl ReportArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let mut shown = false;
        let mut last_error = String::new();
        loop {
            match look(client).await {
                Ok((report, planned)) => {
                    self.show(&report, &planned)?;
                    shown = true;
                    last_error.clear();
                }
                // Prints each error once.
                Err(e) if shown && may_pass(&e) => {
                    if e.message != last_error {
                        output::status(format!("no new report, trying again: {}", e.message));
                        last_error = e.message;
                    }
                }
                Err(e) => return Err(e.into()),
            }
            if !self.watch {
                return Ok(());
            }
            tokio::time::sleep(self.interval).await;
        }
    }

    fn show(&self, report: &GetReportResponse, planned: &PlanResponse) -> Result<(), Failure> {
        match self.format.format {
            Format::Json => output::json(&json::report_json(report, planned)),
            Format::Table => {
                if self.watch {
                    output::clear_screen()?;
                }
                output::data(show::report(report, planned, self.problems, self.groups).as_bytes())
            }
        }
    }
}

/// The state of the cluster, and what the planner would do next.
async fn look(client: &Client) -> Result<(GetReportResponse, PlanResponse), ClientError> {
    let report = client.cluster_report(None, Vec::new()).await?;
    Ok((report, client.plan().await?))
}
