//! `mainstem cluster health`.

use std::time::{Duration, Instant};

use clap::Args;

use super::{is_transient, json, show};
use crate::client::proto::{GetReportResponse, NodeState, Problem, ProblemKind};
use crate::client::{Client, ClientError};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::{access, units};

/// Hints for too few nodes, an unhealthy cluster, mirror problems, overdue backups, and an unreachable cluster.
const HINT_NODES: &str =
    "`mainstem cluster nodes` lists the nodes; the log of a missing node says why it has not joined";
const HINT_REPORT: &str = "`mainstem cluster report --problems` shows the affected shards";
const HINT_MIRRORS: &str = "`mainstem mirror ls` shows the affected streams; --ignore-mirrors checks only this cluster";
const HINT_BACKUPS: &str = "`mainstem backup ls` shows the last run of each backup; --ignore-backups skips this check";
const HINT_UNREACHABLE: &str = "check that the servers are running, or select others with --server ADDRESS";

/// Check cluster health; exits with 0 if healthy, or lists the problems and exits with 10
///
/// The cluster is unhealthy if a node does not respond or has an alarm, or if a Raft group has no leader, no quorum or
/// too few current replicas. It is also unhealthy if a mirror or a source cannot make progress or was taken over, or if
/// a backup is overdue (`backup_overdue` in JSON). Mirror lag alone does not count.
#[derive(Debug, Args)]
pub(super) struct HealthArgs {
    /// Keep checking and print each change
    #[arg(long)]
    watch: bool,
    /// Keep checking until the cluster is healthy; the servers need not be running yet
    #[arg(long)]
    exit_when_healthy: bool,
    /// Also require at least this many live nodes
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// Ignore stalled mirrors and sources, and streams that another cluster has taken over
    #[arg(long)]
    ignore_mirrors: bool,
    /// Ignore overdue backups
    #[arg(long)]
    ignore_backups: bool,
    /// Interval between checks
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = units::duration)]
    interval: Duration,
    /// Exit with 10 if the cluster is unhealthy after this time; without --watch, implies --exit-when-healthy [default:
    /// no limit]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    within: Option<Duration>,
    #[command(flatten)]
    format: FormatArg,
}

fn is_about_backups(problem: &Problem) -> bool {
    problem.overdue_backup.is_some()
}

fn is_about_mirrors(problem: &Problem) -> bool {
    problem.kind() == ProblemKind::Alarm && problem.node_id.is_none() && !is_about_backups(problem)
}

fn hint(problems: &[Problem]) -> &'static str {
    let is_about_cluster = |problem: &Problem| !is_about_mirrors(problem) && !is_about_backups(problem);
    if problems.is_empty() {
        HINT_NODES
    } else if problems.iter().any(is_about_cluster) {
        HINT_REPORT
    } else if problems.iter().any(is_about_mirrors) {
        HINT_MIRRORS
    } else {
        HINT_BACKUPS
    }
}

/// The number of voters with which the catalog survives the loss of a node.
const VOTERS_MIN: u32 = 3;

/// Returns whether the catalog has yet to promote nodes that have just joined.
async fn awaits_voters(client: &Client, report: &GetReportResponse) -> bool {
    if report.meta.as_ref().is_none_or(|meta| meta.voters >= VOTERS_MIN) {
        return false;
    }
    let (Ok(nodes), Ok(settings)) = (client.nodes(false).await, client.settings().await) else {
        return false;
    };
    let candidates = nodes
        .iter()
        .filter(|node| node.live && node.state() == NodeState::Active);
    let allowed = settings.settings.and_then(|settings| settings.meta_voters_max);
    candidates.count() >= VOTERS_MIN as usize && allowed.is_none_or(|voters| voters >= VOTERS_MIN)
}

/// Time that a check gets even if `--within` ends sooner. A server waits 2 s for the reports of the other nodes.
const CHECK_TIME_MIN: Duration = Duration::from_secs(3);

impl HealthArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let started = Instant::now();
        // A time limit implies waiting for a healthy cluster, not a single check.
        let waits = self.exit_when_healthy || (self.within.is_some() && !self.watch);
        let repeats = self.watch || waits;
        let mut last_text = String::new();
        let mut has_checked_access = false;
        loop {
            let limit = self.within.map_or(Duration::MAX, |within| {
                within.saturating_sub(started.elapsed()).max(CHECK_TIME_MIN)
            });
            let Ok(checked) = tokio::time::timeout(limit, client.cluster_health()).await else {
                return Err(Failure::new(Exit::Unhealthy, "no server responded in time").hint(HINT_UNREACHABLE));
            };
            let (healthy, text, next) = match checked {
                Ok(mut report) => {
                    if !std::mem::replace(&mut has_checked_access, true) {
                        access::warn_if_exposed(client).await;
                    }
                    if self.ignore_mirrors {
                        report.problems.retain(|problem| !is_about_mirrors(problem));
                    }
                    if self.ignore_backups {
                        report.problems.retain(|problem| !is_about_backups(problem));
                    }
                    let is_forming = waits && self.nodes >= Some(VOTERS_MIN) && awaits_voters(client, &report).await;
                    let (healthy, text) = self.describe(&report, is_forming);
                    (healthy, text, hint(&report.problems))
                }
                // A server that is starting, or has no leader at the moment, is not healthy yet.
                Err(e) if repeats && is_transient(&e) => (false, self.describe_error(&e), HINT_UNREACHABLE),
                Err(e) => return Err(e.into()),
            };
            // Prints each change once.
            if text != last_text {
                if self.watch {
                    output::feed_line(text.trim_suffix('\n'))?;
                } else {
                    output::data(text.as_bytes())?;
                }
                last_text = text;
            }
            let left = self.within.map(|within| within.saturating_sub(started.elapsed()));
            let is_last = !repeats || left == Some(Duration::ZERO);
            if healthy && (is_last || waits) {
                return Ok(());
            }
            if is_last {
                return Err(Failure::new(Exit::Unhealthy, "the cluster is not healthy").hint(next));
            }
            tokio::time::sleep(left.map_or(self.interval, |left| left.min(self.interval))).await;
        }
    }

    fn describe(&self, report: &GetReportResponse, is_forming: bool) -> (bool, String) {
        let live = report.summary.as_ref().map_or(0, |s| s.live_nodes);
        let enough = self.nodes.is_none_or(|nodes| live >= nodes);
        let healthy = report.problems.is_empty() && enough && !is_forming;
        let text = match self.format.format {
            Format::Json => format!("{}\n", output::json_text(&json::health_json(report, healthy))),
            Format::Table => {
                let unmet = match self.nodes {
                    Some(nodes) if !enough => {
                        format!("\n! --nodes requires {nodes} online nodes, and the cluster has {live}\n")
                    }
                    _ if is_forming => format!("\n! the catalog does not have {VOTERS_MIN} voters yet\n"),
                    _ => String::new(),
                };
                format!("{}{unmet}", show::health(report, healthy))
            }
        };
        (healthy, text)
    }

    /// Formats the output of a health check whose request failed.
    fn describe_error(&self, e: &ClientError) -> String {
        match self.format.format {
            Format::Json => format!("{}\n", output::json_text(&json::health_error_json(e))),
            Format::Table => format!("unhealthy: {}\n", e.message),
        }
    }
}
