//! Reports on the node and its links.
//!
//! A request for `/varz` refreshes the cluster's JetStream totals at most every 5 s, and returns the previous totals if
//! that takes over 200 ms.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::clients::usage_by_namespace;
use super::{Usage, merged, streams, timestamp};
use crate::bus::{Link, LinkKind};
use crate::connection::{PING_INTERVAL, PINGS_MAX, WRITE_TIMEOUT};
use crate::handshake::CONNECT_TIMEOUT;
use crate::protocol::CONTROL_LINE_MAX;
use crate::wire::v1;
use crate::{Framing, Nats, VERSION};

const CPU_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct CpuSample {
    time: Option<SystemTime>,
    ticks: u64,
    percent: f64,
}

/// Returns the CPU time of the process in hundredths of a second.
fn cpu_ticks() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|ticks| ticks.parse::<u64>().ok()).sum()
}

/// Returns the average CPU usage since the previous report, in percent of one core.
fn cpu_percent(nats: &Nats) -> f64 {
    let mut last = nats.samples.cpu.lock();
    let elapsed = last.time.unwrap_or(nats.started).elapsed().unwrap_or(Duration::MAX);
    if elapsed >= CPU_INTERVAL_MIN
        && let Some(ticks) = cpu_ticks()
    {
        let percent = (ticks.saturating_sub(last.ticks) as f64 / elapsed.as_secs_f64() * 10.0).round() / 10.0;
        *last = CpuSample {
            time: Some(SystemTime::now()),
            ticks,
            percent,
        };
    }
    last.percent
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes: u64 = status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

fn links_of(nats: &Nats, kind: LinkKind) -> Vec<Arc<Link>> {
    nats.bus.links().into_iter().filter(|link| link.kind == kind).collect()
}

/// Returns the fields that `varz` and `statsz` have in common.
async fn load(nats: &Arc<Nats>, usage: &Usage) -> Value {
    let jetstream = streams::summary(nats).await;
    let (cores, stale) = (
        std::thread::available_parallelism().ok(),
        nats.totals.stale_connections.load(Relaxed),
    );
    json!({
        "start": timestamp(nats.started),
        "mem": resident_bytes(),
        "cores": cores,
        "gomaxprocs": cores,
        "cpu": cpu_percent(nats),
        "connections": usage.connections,
        "total_connections": nats.totals.connections.load(Relaxed),
        "subscriptions": usage.subscriptions,
        "slow_consumers": usage.slow_consumers,
        "slow_consumer_stats": { "clients": usage.slow_consumers, "routes": 0, "gateways": 0, "leafs": 0 },
        "stale_connections": stale,
        "stale_connection_stats": { "clients": stale, "routes": 0, "gateways": 0, "leafs": 0 },
        "jetstream": jetstream,
    })
}

pub(super) async fn varz(nats: &Arc<Nats>) -> Value {
    let (node, options) = (nats.bus.hello(), &nats.options);
    let (routes, usage) = (links_of(nats, LinkKind::Route).len(), Usage::of_node(nats));
    let websocket = options.websocket_address.map_or(
        json!({}),
        |address| json!({ "host": address.ip(), "port": address.port(), "no_tls": options.tls.is_none() }),
    );
    let fields = json!({
        "server_name": node.name,
        "version": VERSION,
        "proto": 1,
        "host": options.address.map(|address| address.ip()),
        "port": options.address.map(|address| address.port()),
        "connect_urls": nats.connect_urls(Framing::Tcp),
        "auth_required": nats.service.access_mode() == v1::AccessMode::Closed,
        "tls_required": options.tls.is_some(),
        "max_connections": options.connections_max,
        "max_payload": options.payload_max,
        "max_control_line": CONTROL_LINE_MAX,
        "ping_interval": PING_INTERVAL.as_nanos(),
        "ping_max": PINGS_MAX,
        "write_deadline": WRITE_TIMEOUT.as_nanos(),
        "cluster": { "name": node.cluster },
        "gateway": { "name": node.cluster },
        "websocket": websocket,
        "ws_connect_urls": nats.connect_urls(Framing::WebSocket),
        "http_port": options.monitor_address.map_or(0, |address| address.port()),
        "max_pending": options.pending_max,
        "auth_timeout": CONNECT_TIMEOUT.as_secs(),
        "tls_timeout": CONNECT_TIMEOUT.as_secs(),
        "config_load_time": timestamp(nats.started),
        "routes": routes,
        "remotes": routes,
        "leafnodes": 0,
        "in_client_msgs": usage.received.msgs,
        "in_client_bytes": usage.received.bytes,
        "out_client_msgs": usage.sent.msgs,
        "out_client_bytes": usage.sent.bytes,
    });
    merged(merged(fields, usage.activity(nats.started)), load(nats, &usage).await)
}

pub(super) async fn statsz(nats: &Arc<Nats>) -> Value {
    let (usage, inbound) = (Usage::of_node(nats), links_of(nats, LinkKind::GatewayIn));
    let (mut routes, mut gateways) = (Vec::new(), Vec::new());
    for link in nats.bus.links() {
        let (peer, mut traffic) = (&link.peer, Usage::of(&link.received, &link.sent));
        let (list, fields) = match link.kind {
            LinkKind::Route => (
                &mut routes,
                json!({ "rid": peer.node_id, "name": peer.name, "pending": link.outbox.bytes() }),
            ),
            LinkKind::GatewayOut => {
                let mut count = 0;
                for link in inbound.iter().filter(|link| link.peer.cluster == peer.cluster) {
                    traffic.merge(&Usage::of(&link.received, &link.sent));
                    count += 1;
                }
                (
                    &mut gateways,
                    json!({ "gwid": peer.node_id, "name": peer.cluster, "inbound_connections": count }),
                )
            }
            LinkKind::GatewayIn => continue,
        };
        list.push(merged(
            fields,
            json!({ "sent": traffic.sent, "received": traffic.received }),
        ));
    }
    let fields = json!({
        "active_accounts": usage_by_namespace(nats).values().filter(|usage| usage.connections > 0).count(),
        "active_servers": routes.len() + 1,
        "sent": usage.sent,
        "sent_to_clients": usage.sent,
        "received": usage.received,
        "received_from_clients": usage.received,
        "routes": routes,
        "gateways": gateways,
    });
    merged(fields, load(nats, &usage).await)
}

fn describe_link(link: &Link, mut fields: Value) -> Value {
    fields["subscriptions"] = json!(link.interests.load(Relaxed));
    if let Some((host, port)) = link.peer.nats_address.rsplit_once(':') {
        (fields["ip"], fields["port"]) = (json!(host), json!(port.parse::<u16>().ok()));
    }
    merged(fields, Usage::of(&link.received, &link.sent).activity(link.started))
}

pub(super) fn routez(nats: &Nats) -> Value {
    let describe = |route: &Arc<Link>| {
        let fields = json!({
            "rid": route.peer.node_id,
            "remote_id": route.peer.server_id,
            "remote_name": route.peer.name,
            "did_solicit": !route.peer.has_listener || route.peer.node_id > nats.bus.hello().node_id,
            "is_configured": true,
            "pending_size": route.outbox.bytes(),
        });
        describe_link(route, fields)
    };
    let routes: Vec<_> = links_of(nats, LinkKind::Route).iter().map(describe).collect();
    json!({ "server_name": nats.bus.hello().name, "num_routes": routes.len(), "routes": routes })
}

pub(super) fn gatewayz(nats: &Nats) -> Value {
    let describe = |link: &Link| {
        let fields =
            json!({ "cid": link.peer.node_id, "name": link.peer.server_id, "pending_bytes": link.outbox.bytes() });
        json!({ "configured": true, "connection": describe_link(link, fields) })
    };
    let (mut outbound, mut inbound) = (HashMap::new(), HashMap::<_, Vec<_>>::new());
    for link in links_of(nats, LinkKind::GatewayOut) {
        outbound.insert(link.peer.cluster.clone(), describe(&link));
    }
    for link in links_of(nats, LinkKind::GatewayIn) {
        inbound
            .entry(link.peer.cluster.clone())
            .or_default()
            .push(describe(&link));
    }
    json!({ "name": nats.bus.hello().cluster, "outbound_gateways": outbound, "inbound_gateways": inbound })
}
