//! `mainstem info`.

use std::collections::BTreeMap;

use clap::Args;
use serde::Serialize;

use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::output::{self, Format, FormatArg};
use super::units::{show_count, show_time_us};
use crate::client::proto::{GetServerInfoResponse, ServerNode};

/// Show a server's version, features, limits and alarms
#[derive(Debug, Args)]
pub struct InfoArgs {
    #[command(flatten)]
    format: FormatArg,
    /// Also list the limits
    #[arg(long)]
    limits: bool,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Serialize)]
struct NodeJson {
    node_id: u64,
    name: String,
    client_address: String,
    zone: String,
}

fn node_json(node: &ServerNode) -> NodeJson {
    NodeJson {
        node_id: node.node_id,
        name: node.name.clone(),
        client_address: node.client_address.clone(),
        zone: node.zone.clone(),
    }
}

#[derive(Debug, Serialize)]
struct InfoJson {
    version: String,
    cluster: String,
    cluster_id: String,
    node_id: u64,
    node_name: String,
    incarnation: u64,
    started_us: u64,
    time_us: u64,
    features: Vec<String>,
    limits: BTreeMap<String, u64>,
    alarms: Vec<String>,
    cluster_version: u32,
    nodes: Vec<NodeJson>,
}

fn info_json(info: &GetServerInfoResponse) -> InfoJson {
    InfoJson {
        version: info.version.clone(),
        cluster: info.cluster.clone(),
        cluster_id: info.cluster_id.clone(),
        node_id: info.node_id,
        node_name: info.node_name.clone(),
        incarnation: info.incarnation,
        started_us: info.started_us,
        time_us: info.time_us,
        features: info.features.clone(),
        limits: info.limits.clone(),
        alarms: info.alarms.clone(),
        cluster_version: info.cluster_version,
        nodes: info.nodes.iter().map(node_json).collect(),
    }
}

impl InfoArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let info = self.connect.client(globals)?.server_info().await?;
        if self.format.format == Format::Json {
            return output::json(&info_json(&info));
        }
        let alarms = if info.alarms.is_empty() {
            "none".to_owned()
        } else {
            info.alarms.join(", ")
        };
        output::data(
            output::pairs(&[
                ("version", info.version),
                ("cluster", format!("{} ({})", info.cluster, info.cluster_id)),
                (
                    "node",
                    format!(
                        "{} (#{}, incarnation {})",
                        info.node_name, info.node_id, info.incarnation
                    ),
                ),
                ("started", show_time_us(info.started_us)),
                ("time", show_time_us(info.time_us)),
                ("features", info.features.join(", ")),
                ("alarms", alarms),
            ])
            .as_bytes(),
        )?;
        if self.limits {
            let mut table = output::table(&["limit", ">value"]);
            for (name, value) in info.limits {
                table.add_row([name, show_count(value)]);
            }
            output::line(table)?;
        }
        Ok(())
    }
}
