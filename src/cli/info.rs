//! `mainstem info`.

use std::collections::BTreeMap;

use clap::Args;
use serde::Serialize;

use super::access;
use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::output::{self, Format, FormatArg};
use super::units::{show_count, show_time_us};
use crate::client::proto::{GetServerInfoResponse, ServerNode, WhoAmIResponse};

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
    /// Absent if the server has no access control.
    user: Option<String>,
    access_mode: Option<&'static str>,
}

fn info_json(info: &GetServerInfoResponse, caller: Option<&WhoAmIResponse>) -> InfoJson {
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
        user: caller.map(|caller| caller.user.clone()),
        access_mode: caller.map(|caller| access::mode_name(caller.mode())),
    }
}

impl InfoArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        let info = client.server_info().await?;
        let caller = access::caller(&client).await;
        if self.format.format == Format::Json {
            return output::json(&info_json(&info, caller.as_ref()));
        }
        let alarms = if info.alarms.is_empty() {
            "none".to_owned()
        } else {
            info.alarms.join(", ")
        };
        let mut pairs = vec![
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
        ];
        if let Some(caller) = caller {
            pairs.push(("access", access::mode_name(caller.mode()).to_owned()));
            pairs.push(("user", caller.user));
        }
        output::data(output::pairs(&pairs).as_bytes())?;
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
