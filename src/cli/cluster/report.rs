//! `mainstem cluster report`.

use std::time::Duration;

use clap::Args;

use super::{is_transient, json, show};
use crate::client::proto::{GetReportResponse, PlanResponse};
use crate::client::{Client, ClientError};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units;

/// Show the leader, replicas and quorum of every shard, and changes in progress
#[derive(Debug, Args)]
pub(super) struct ReportArgs {
    /// Show only shards that have a problem or a change in progress
    #[arg(long)]
    problems: bool,
    /// Also show Raft groups that have no shards
    #[arg(long)]
    groups: bool,
    /// Refresh until interrupted; the last report stays on screen while no server responds
    #[arg(long)]
    watch: bool,
    /// Refresh interval for --watch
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
            match fetch_report(client).await {
                Ok((report, planned)) => {
                    self.show(&report, &planned)?;
                    shown = true;
                    last_error.clear();
                }
                // Prints each error once.
                Err(e) if shown && is_transient(&e) => {
                    if e.message != last_error {
                        output::status(format!("cannot refresh the report, retrying: {}", e.message));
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
        let text = match self.format.format {
            Format::Json => format!("{:#}", output::json_value(&json::report_json(report, planned))),
            Format::Table => {
                if self.watch {
                    output::clear_screen()?;
                }
                show::report(report, planned, self.problems, self.groups)
            }
        };
        let text = text.trim_suffix('\n');
        if self.watch {
            output::feed_line(text)
        } else {
            output::line(text)
        }
    }
}

/// Fetches the cluster report, and the replica moves and leadership transfers that the cluster plans next.
async fn fetch_report(client: &Client) -> Result<(GetReportResponse, PlanResponse), ClientError> {
    let report = client.cluster_report(None, Vec::new()).await?;
    Ok((report, client.plan().await?))
}
