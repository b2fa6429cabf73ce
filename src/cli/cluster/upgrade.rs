//! `mainstem cluster upgrade`.

use clap::Args;
use serde_json::{Value, json};

use crate::client::Client;
use crate::client::proto::{Upgrade, UpgradeAction, UpgradeChange, UpgradeNode};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{show_quantity, show_size, show_time_s};

/// Maximum number of streams in the table of one change. JSON output lists more.
const SHOWN_STREAMS_MAX: usize = 20;

/// Show the active cluster version, and hold or finish an upgrade
#[derive(Debug, Args)]
pub(super) struct UpgradeArgs {
    /// Keep the active version until --release or --finish, so that nodes can still return to their previous binary
    #[arg(long, group = "action")]
    hold: bool,
    /// Release the hold, so that the next version is activated automatically
    #[arg(long, group = "action")]
    release: bool,
    /// Activate the next version now. Nodes can then no longer return to their previous binary
    #[arg(long, group = "action")]
    finish: bool,
    /// With --finish, a stream that keeps its single replica, as NAMESPACE/NAME unless it is in the namespace `default`;
    /// repeatable
    #[arg(long, value_name = "STREAM", requires = "finish", conflicts_with_all = ["hold", "release"])]
    one_replica: Vec<String>,
    #[command(flatten)]
    format: FormatArg,
}

impl UpgradeArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let upgrade = if self.hold {
            client.update_upgrade(UpgradeAction::Hold).await?
        } else if self.release {
            client.update_upgrade(UpgradeAction::Release).await?
        } else if self.finish {
            client.finish_upgrade(self.one_replica).await?
        } else {
            client.upgrade().await?
        };
        if self.format.format == Format::Json {
            return output::json(&upgrade_json(&upgrade));
        }
        let mut table = output::table(&["node", "binary", "supports version"]);
        for node in &upgrade.nodes {
            let supports = if node.live {
                node.cluster_version_max.to_string()
            } else {
                "unknown (no response)".to_owned()
            };
            table.add_row([node.name.clone(), node.version.clone(), supports]);
        }
        output::line(table)?;
        upgrade.changes.iter().try_for_each(show_change)?;
        output::line(format_args!("\n{}", summary(&upgrade).join("\n")))
    }
}

fn show_change(change: &UpgradeChange) -> Result<(), Failure> {
    let mut table = output::table(&["stream", "size"]);
    for stream in change.streams.iter().take(SHOWN_STREAMS_MAX) {
        table.add_row([format!("{}/{}", stream.namespace, stream.name), show_size(stream.bytes)]);
    }
    let total = format!("total of {}", show_quantity(change.stream_count.into(), "stream"));
    table.add_row([total, show_size(change.bytes)]);
    output::line(format_args!("\n{}\n\n{table}", change.description))
}

fn change_json(change: &UpgradeChange) -> Value {
    let streams = change
        .streams
        .iter()
        .map(|stream| json!({ "namespace": stream.namespace, "name": stream.name, "bytes": stream.bytes }));
    json!({
        "description": change.description,
        "stream_count": change.stream_count,
        "bytes": change.bytes,
        "streams": Vec::from_iter(streams),
    })
}

fn upgrade_json(upgrade: &Upgrade) -> Value {
    let nodes = upgrade.nodes.iter().map(|node| {
        json!({
            "name": node.name,
            "version": node.version,
            "cluster_version_max": node.cluster_version_max,
            "live": node.live,
        })
    });
    json!({
        "cluster_version": upgrade.cluster_version,
        "newest_version": upgrade.newest_version,
        "held": upgrade.held,
        "activates_us": upgrade.activates_us,
        "changes": Vec::from_iter(upgrade.changes.iter().map(change_json)),
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

/// Describes the state of the upgrade and the next step, one sentence per line.
fn summary(upgrade: &Upgrade) -> Vec<String> {
    let (active, newest) = (upgrade.cluster_version, upgrade.newest_version);
    let held = if upgrade.held { " and held" } else { "" };
    let mut lines = vec![format!("Cluster version {active} is active{held}.")];
    if newest <= active {
        lines.push("No upgrade is in progress.".into());
        return lines;
    }
    lines.push("Every node can still return to its previous binary.".into());
    let names = |is_listed: &dyn Fn(&UpgradeNode) -> bool| {
        let listed = upgrade.nodes.iter().filter(|node| is_listed(node));
        listed.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let outdated = names(&|node| node.live && node.cluster_version_max <= active);
    let offline = names(&|node| !node.live);
    if !outdated.is_empty() {
        lines.push(format!("Version {newest} needs the new binary on: {outdated}"));
    }
    if !offline.is_empty() {
        lines.push(format!("Version {newest} needs a response from: {offline}"));
    }
    if let Some(time_us) = upgrade.activates_us {
        let time = show_time_s(time_us);
        lines.push(format!("The next version will be activated automatically at {time}."));
        lines.push("To postpone that: mainstem cluster upgrade --hold".into());
    }
    if outdated.is_empty() && offline.is_empty() {
        lines.push(format!(
            "To activate version {newest} now: mainstem cluster upgrade --finish"
        ));
    }
    lines
}
