//! The nodes of the cluster, and the replicas of the catalog.

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::layout::{Page, Section};
use super::super::view::{Tone, format, ui};
use super::stream::replicas;
use crate::wire::v1::{self, NodeState};

pub async fn list(call: &Call) -> Outcome {
    let overview = call.overview().await?;
    let cluster = overview.cluster()?;
    let (catalog, now_us) = (&cluster.catalog, overview.time_us());
    let mut nodes: Vec<_> = cluster.nodes.iter().collect();
    nodes.sort_by_key(|node| &node.name);
    let live = nodes.iter().filter(|node| node.live).count();
    let total = |of: fn(&v1::Node) -> Option<u64>| format::bytes(nodes.iter().filter_map(|node| of(node)).sum());
    let leader = catalog.replicas.iter().find(|replica| replica.leader);

    let head = html! {
        th { "Node" } th { "State" } th.wide {
            "Client address"
        } th.number.wide { "Leaders" } th.number.wide { "Replicas" }
        th { "Disk" } th.wide { "Version" } th.wide { "Started" }
    };
    let rows = html! { @for node in &nodes { (row(call, node, now_us)) } };
    let catalog_row = html! {
        tr {
            td { (leader.map_or("none", |leader| &leader.node_name)) }
            td.number.wide { (catalog.term) }
            td { (replicas(catalog)) }
        }
    };
    let catalog_head = html! { th { "Leader" } th.number.wide { "Term" } th { "Replicas" } };
    let body = html! {
        h1 #title { "Nodes" }
        dl.stats #totals {
            (ui::stat("Responding", format!("{live} of {}", nodes.len()), "nodes"))
            (ui::stat(
                "Catalog voters",
                format!("{} of {}", catalog.quorum_have, catalog.voters),
                format!("{} needed for a quorum", catalog.quorum_need),
            ))
            (ui::stat("Disk used", total(|node| node.used_bytes), "with replicas and logs"))
            (ui::stat("Disk free", total(|node| node.free_bytes), "on responding nodes"))
        }
        section.card #nodes { (ui::table(head, rows)) }
        (ui::card(
            "catalog",
            "Catalog",
            html! { span.muted { "Stores streams, users and placement" } },
            ui::table(catalog_head, catalog_row),
        ))
    };
    Page::new(Section::Nodes, "Nodes", body).live(&overview).reply()
}

fn row(call: &Call, node: &v1::Node, now_us: u64) -> Html {
    let mut labels: Vec<_> = node
        .tags
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    labels.sort_unstable();
    if !node.zone.is_empty() {
        labels.insert(0, node.zone.clone());
    }
    html! {
        tr data-key=(node.node_id) {
            td {
                strong { (node.name) }
                @if node.node_id == call.label.node_id.get() { " " (ui::badge(Tone::Neutral, "this node")) }
                small { "#" (node.node_id) @for label in labels { " · " (label) } }
            }
            td {
                (state(node, now_us))
                @if !node.silence.is_empty() { small.clip title=(node.silence) { (node.silence) } }
            }
            td.wide.mono { (node.client_address) }
            td.number.wide { (node.leaders) }
            td.number.wide {
                (node.replicas)
                @if node.replicas_coming > 0 { small { (node.replicas_coming) " arriving" } }
                @if node.replicas_leaving > 0 { small { (node.replicas_leaving) " leaving" } }
            }
            td {
                @if let (Some(used), Some(free)) = (node.used_bytes, node.free_bytes) {
                    @let is_low = node.alarms.iter().any(|alarm| alarm == "disk_low");
                    (ui::meter(if is_low { Tone::Bad } else { Tone::Info }, used, used.saturating_add(free)))
                    small {
                        span.nowrap { (format::bytes(used)) " used," } " " span.nowrap { (format::bytes(free)) " free" }
                    }
                } @else {
                    (format::NONE)
                }
            }
            td.wide { (node.version) }
            td.wide {
                @if node.live && node.restarted_us > 0 {
                    (format::ago(node.restarted_us, now_us))
                } @else { (format::NONE) }
            }
        }
    }
}

/// Renders a node's state and alarms.
pub fn state(node: &v1::Node, now_us: u64) -> Html {
    let (tone, state) = match node.state() {
        NodeState::Maintenance if !node.live => (Tone::Warn, "Offline for maintenance"),
        _ if !node.live => (Tone::Bad, "Offline"),
        NodeState::Maintenance => (Tone::Info, "Maintenance"),
        NodeState::Draining => (Tone::Info, "Draining"),
        NodeState::Removed => (Tone::Neutral, "Removed"),
        NodeState::Active | NodeState::Unspecified => (Tone::Good, "Online"),
    };
    html! {
        (ui::status(tone, state))
        @for alarm in &node.alarms { " " (ui::badge(Tone::Bad, alarm)) }
        @if let Some(time) = node.last_heard_us { small { "last contact " (format::ago(time, now_us)) } }
    }
}
