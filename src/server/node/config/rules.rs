//! Validation rules that involve several settings.

use std::net::SocketAddr;

use super::{Config, Discovery};

/// Validates the combination of settings. Returns a message for each error, including its remedy.
pub fn check(config: &Config) -> Vec<String> {
    let mut errors = Vec::new();
    if config.node.data_dir.as_os_str().is_empty() {
        errors.push(
            "node.data_dir is not set: set it with --data-dir DIR, MAINSTEM_DATA_DIR or data_dir in [node]".into(),
        );
    }
    tls(config, &mut errors);
    listeners(config, &mut errors);
    names(config, &mut errors);
    cluster(config, &mut errors);
    discovery(config, &mut errors);
    gateway(config, &mut errors);
    windows(config, &mut errors);
    storage(config, &mut errors);
    raft(config, &mut errors);
    errors
}

fn tls(config: &Config, errors: &mut Vec<String>) {
    let tls = &config.tls;
    match (&tls.cert, &tls.key) {
        (Some(_), None) => errors.push("tls.cert is set but tls.key is not: TLS needs both".into()),
        (None, Some(_)) => errors.push("tls.key is set but tls.cert is not: TLS needs both".into()),
        (None, None) if tls.client_ca.is_some() => {
            errors.push("tls.client_ca is set but tls.cert and tls.key are not: client certificates need TLS".into());
        }
        (None, None) | (Some(_), Some(_)) => {}
    }
    if tls.client_ca.is_none() && tls.client_auth == super::ClientAuth::Required {
        errors.push(
            "tls.client_auth is \"required\" but tls.client_ca is not set: set it to the CA that signs client \
             certificates"
                .into(),
        );
    }
}

fn listeners(config: &Config, errors: &mut Vec<String>) {
    let listen = &config.listen;
    let has_tls = config.tls.cert.is_some();
    if config.nats.listen.is_none() && (config.nats.monitor.is_some() || config.nats.advertise.is_some()) {
        errors.push("nats.monitor and nats.advertise need nats.listen: set it with --nats-listen ADDR".into());
    }
    match (config.kafka.listen, &config.kafka.advertise) {
        (None, Some(_)) => errors.push("kafka.advertise needs kafka.listen: set it with --kafka-listen ADDR".into()),
        (Some(address), None) if address.ip().is_unspecified() && listen.advertise_client.is_none() => errors.push(
            "kafka.listen is a wildcard address, but Kafka clients reconnect to the address that the node advertises: set \
             --kafka-advertise HOST:PORT".into(),
        ),
        _ => {}
    }
    let nats = &config.nats;
    if nats.listen.is_none() && nats.websocket.is_some() {
        errors.push("nats.websocket needs nats.listen: set it with --nats-listen ADDR".into());
    }
    if nats.websocket.is_none() && (nats.websocket_advertise.is_some() || nats.websocket_origins.is_some()) {
        errors.push("nats.websocket_advertise and nats.websocket_origins need --nats-websocket-listen ADDR".into());
    }
    for (key, address) in [
        ("listen.client", Some(listen.client)),
        ("nats.listen", config.nats.listen),
        ("nats.websocket", config.nats.websocket),
        ("kafka.listen", config.kafka.listen),
    ] {
        let Some(address) = address.filter(|address| !listen.insecure && !has_tls && !is_loopback(*address)) else {
            continue;
        };
        errors.push(format!(
            "{key} is {address}, which other machines can reach, but TLS is not configured: set --tls-cert and \
             --tls-key, listen on 127.0.0.1, or pass --insecure"
        ));
    }
    let plain = [
        ("listen.monitor", Some(listen.monitor)),
        ("listen.prometheus", listen.prometheus),
        ("nats.monitor", config.nats.monitor),
    ];
    for (key, address) in plain {
        let Some(address) = address.filter(|address| !is_loopback(*address)) else {
            continue;
        };
        if !listen.insecure && !listen.insecure_monitoring {
            errors.push(format!(
                "{key} is {address}, which other machines can reach, but it serves plain HTTP and does not support \
                 TLS: listen on 127.0.0.1, or pass --insecure-monitoring"
            ));
        }
    }
    let all = [
        ("listen.client", Some(listen.client)),
        ("listen.monitor", Some(listen.monitor)),
        ("listen.prometheus", listen.prometheus),
        ("nats.monitor", config.nats.monitor),
        ("listen.peer", listen.peer),
        ("gateway.listen", config.gateway.listen),
        ("nats.listen", config.nats.listen),
        ("nats.websocket", config.nats.websocket),
        ("kafka.listen", config.kafka.listen),
    ];
    for (index, (key, address)) in all.iter().enumerate() {
        for (other, taken) in &all[..index] {
            if address.is_some() && address == taken && address.is_some_and(|address| address.port() != 0) {
                errors.push(format!(
                    "{key} and {other} are the same address: each listener needs its own"
                ));
            }
        }
    }
}

/// Checks the settings for cluster membership.
fn cluster(config: &Config, errors: &mut Vec<String>) {
    let (cluster, listen, tls) = (&config.cluster, &config.listen, &config.tls);
    if tls.peer_ca.is_some() && tls.cert.is_none() {
        errors
            .push("tls.peer_ca is set but tls.cert and tls.key are not: TLS between nodes needs a certificate".into());
    }
    for (key, advertised) in [
        ("listen.advertise_client", &listen.advertise_client),
        ("listen.advertise_peer", &listen.advertise_peer),
        ("kafka.advertise", &config.kafka.advertise),
        ("nats.advertise", &config.nats.advertise),
        ("nats.websocket_advertise", &config.nats.websocket_advertise),
    ] {
        if advertised.as_ref().is_some_and(|advertised| advertised.0.len() != 1) {
            errors.push(format!("{key} lists several addresses; allowed: one HOST:PORT"));
        }
    }
    timings(config, errors);
    let discovers = cluster.discovery != Discovery::Off;
    let Some(peer) = listen.peer else {
        for (key, set) in [
            ("cluster.bootstrap", cluster.bootstrap),
            ("cluster.join", cluster.join.is_some()),
            ("cluster.discovery", discovers),
            ("listen.advertise_peer", listen.advertise_peer.is_some()),
        ] {
            if set {
                errors.push(format!(
                    "{key} is set but listen.peer is not: set the address for other nodes with --peer-listen ADDR"
                ));
            }
        }
        return;
    };
    if !is_loopback(peer) && tls.peer_ca.is_none() && !listen.insecure {
        errors.push(format!(
            "listen.peer is {peer}, which other machines can reach, but TLS between nodes is not configured: set \
             --tls-cert, --tls-key and --tls-peer-ca, listen on 127.0.0.1, or pass --insecure"
        ));
    }
    let far = |address: &&String| {
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        !(host == "localhost" || address.parse().is_ok_and(is_loopback))
    };
    let others = || cluster.join.iter().flat_map(|join| &join.0);
    if let Some(other) = others().find(far)
        && is_loopback(peer)
        && listen.advertise_peer.is_none()
    {
        errors.push(format!(
            "cluster.join lists {other}, but listen.peer is {peer}, which only this machine can reach: set a \
             reachable address with --peer-listen ADDR, or use 127.0.0.1 or localhost in --join if all nodes run on \
             this machine"
        ));
    }
    if cluster.token_optional && !is_loopback(peer) {
        errors.push(format!(
            "cluster.token_optional is set, but listen.peer is {peer}, which other machines can reach: remove \
             --token-optional"
        ));
    }
    if cluster.token_file.is_none() {
        let far_away = others()
            .chain(listen.advertise_peer.iter().flat_map(|advertised| &advertised.0))
            .find(far);
        if !is_loopback(peer) || far_away.is_some() || discovers {
            errors.push(
                "cluster.token_file is not set: nodes authenticate each other with a shared token unless they all \
                 listen on 127.0.0.1; write the same secret to a file on every node, and pass it with --token-file"
                    .into(),
            );
        }
    }
    if discovers {
        // The node advertises its address on the local network in place of a wildcard address.
        return;
    }
    if peer.ip().is_unspecified() && listen.advertise_peer.is_none() {
        errors.push(format!(
            "listen.peer is the wildcard address {peer}: set the address that other nodes connect to with \
             --advertise-peer HOST:PORT"
        ));
    }
    if listen.client.ip().is_unspecified() && listen.advertise_client.is_none() {
        errors.push(format!(
            "listen.client is the wildcard address {}: in a cluster, set the address that clients connect to with \
             --advertise-client HOST:PORT",
            listen.client
        ));
    }
}

/// Checks the settings for finding peers on the local network.
fn discovery(config: &Config, errors: &mut Vec<String>) {
    let cluster = &config.cluster;
    if cluster.discovery == Discovery::Off {
        if cluster.bootstrap_expect.is_some() {
            errors.push(
                "cluster.bootstrap_expect is set but cluster.discovery is off: pass --discovery mdns, or use \
                 --bootstrap with --join"
                    .into(),
            );
        }
        return;
    }
    if cluster.bootstrap {
        errors.push(
            "cluster.bootstrap cannot be combined with cluster.discovery, because a node with an empty disk would \
             create a second cluster: replace it with --bootstrap-expect N, the number of initial nodes"
                .into(),
        );
    }
    if let Some(peer) = config.listen.peer.filter(|peer| is_loopback(*peer)) {
        errors.push(format!(
            "cluster.discovery is on, but listen.peer is {peer}, which only this machine can reach: omit \
             --peer-listen, or set an address on the local network"
        ));
    }
}

/// Checks the settings for links to other clusters.
fn gateway(config: &Config, errors: &mut Vec<String>) {
    let gateway = &config.gateway;
    let files = [&gateway.cert, &gateway.key, &gateway.ca];
    let given = files.iter().filter(|file| file.is_some()).count();
    if given != 0 && given != files.len() {
        errors.push("gateway.cert, gateway.key and gateway.ca must be set together: set all three, or none".into());
    }
    if gateway
        .advertise
        .as_ref()
        .is_some_and(|advertised| advertised.0.len() != 1)
    {
        errors.push("gateway.advertise lists several addresses; allowed: one HOST:PORT".into());
    }
    let Some(listen) = gateway.listen else {
        if gateway.advertise.is_some() {
            errors.push("gateway.advertise is set but gateway.listen is not: set --gateway-listen ADDR".into());
        }
        return;
    };
    if !is_loopback(listen) && given == 0 && !config.listen.insecure {
        errors.push(format!(
            "gateway.listen is {listen}, which other machines can reach, but its certificates are not set: set \
             --gateway-cert, --gateway-key and --gateway-ca, listen on 127.0.0.1, or pass --insecure"
        ));
    }
    if listen.ip().is_unspecified() && gateway.advertise.is_none() {
        errors.push(format!(
            "gateway.listen is the wildcard address {listen}: set the address that other clusters connect to with \
             --gateway-advertise HOST:PORT"
        ));
    }
}

fn timings(config: &Config, errors: &mut Vec<String>) {
    let raft = &config.raft;
    if raft.election_min <= raft.heartbeat || raft.election_max <= raft.election_min {
        errors.push(format!(
            "raft.heartbeat, raft.election_min and raft.election_max are {:?}, {:?} and {:?}; each must be longer \
             than the previous one, preferably by 50% or more",
            raft.heartbeat, raft.election_min, raft.election_max
        ));
    }
}

/// Returns whether the address is a loopback address.
pub fn is_loopback(address: SocketAddr) -> bool {
    match address {
        SocketAddr::V4(v4) => v4.ip().is_loopback(),
        SocketAddr::V6(v6) => v6.ip().is_loopback() || v6.ip().to_ipv4_mapped().is_some_and(|v4| v4.is_loopback()),
    }
}

fn names(config: &Config, errors: &mut Vec<String>) {
    for (key, name) in [("node.name", &config.node.name), ("cluster.name", &config.cluster.name)] {
        if name.len() > 63 || name.chars().any(|c| c.is_control() || c.is_whitespace()) {
            errors.push(format!(
                "{key} is {name:?}; allowed: 1 to 63 bytes without spaces or control characters"
            ));
        }
    }
}

fn windows(config: &Config, errors: &mut Vec<String>) {
    let limits = &config.limits;
    if limits.connection_window < limits.stream_window {
        errors
            .push("limits.connection_window is smaller than limits.stream_window; it must be at least as large".into());
    }
}

/// Minimum rate of snapshot transfers, in bytes per second. A snapshot chunk has up to 2 MiB, so at a lower rate the
/// transfer would appear stalled.
const SNAPSHOT_RATE_MIN: u64 = 1 << 20;

fn raft(config: &Config, errors: &mut Vec<String>) {
    let rate = config.raft.snapshot_rate.0;
    if rate > 0 && rate < SNAPSHOT_RATE_MIN {
        errors.push(format!(
            "raft.snapshot_rate is {rate} bytes per second, which is too slow to rebuild a replica; use at least \
             1MiB, or 0 for no limit"
        ));
    }
}

fn storage(config: &Config, errors: &mut Vec<String>) {
    let storage = &config.storage;
    if storage.log_write_buffer < storage.state_write_buffer {
        errors.push(
            "storage.log_write_buffer is smaller than storage.state_write_buffer, so every entry would be written to \
             disk twice; it must be at least as large, preferably four times as large"
                .into(),
        );
    }
    if storage.blob_file < storage.min_blob {
        errors.push("storage.blob_file is smaller than storage.min_blob; it must be at least as large".into());
    }
}
