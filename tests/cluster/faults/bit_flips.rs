//! One flipped bit on every node.
//!
//! `ROUNDS` and `SEED` are read from the environment, and `NODES=1` tests a standalone node.

use std::time::{Duration, Instant};

use mainstem::wire::v1;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::harness::damage::flip_any_bit;
use crate::harness::{self, Cluster, Node, Options, seed, setting};

const MESSAGES: u64 = 200;
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

fn message(number: u64) -> v1::Message {
    let block = xxhash_rust::xxh3::xxh3_128(&number.to_le_bytes()).to_le_bytes();
    v1::Message {
        subject: format!("s.{}", number % 50),
        payload: block.repeat(32).into(),
        message_id: Some(number.to_string()),
        ..Default::default()
    }
}

async fn publish(node: &Node, numbers: impl Iterator<Item = u64>, batch: usize) {
    let api = node.api().await;
    for messages in Vec::from_iter(numbers.map(message)).chunks(batch) {
        harness::until("a publish succeeds", async || {
            api.publish("s", messages.to_vec()).await.is_ok()
        })
        .await;
    }
}

async fn stop(nodes: &mut [Node]) {
    nodes.iter().for_each(Node::term);
    for node in nodes {
        node.wait_exit().await;
    }
}

/// Returns whether every node serves every message, and no node finds damage.
async fn is_healed(nodes: &mut [Node]) -> bool {
    for node in nodes.iter_mut() {
        if !node.is_running() || !node.ports_file().exists() {
            return false;
        }
        let Ok(api) = node.try_api().await else { return false };
        let Ok(read) = api.read_all("s").await else {
            return false;
        };
        // A node that restarts ends the session early.
        let expected = (1..=read.len() as u64).map(|number| message(number).payload);
        assert!(
            read.iter().map(|m| &m.record.payload[..]).eq(expected),
            "{}",
            node.log()
        );
        if read.len() as u64 != MESSAGES {
            return false;
        }
    }
    let succeeds = |line| {
        let output = harness::cli(&nodes[0].client_addr(), nodes[0].place(), line).output();
        output.unwrap().status.success()
    };
    succeeds("cluster verify") && succeeds("cluster health")
}

async fn round(seed: u64, count: usize) -> bool {
    let (is_running, batch) = (seed % 2 == 1, if seed % 4 < 2 { 1 } else { 20 });
    let options = Options::plain()
        .flag("--raft-pool-groups", "1")
        .flag("--storage-payload-min", "8KiB");
    let mut cluster = Cluster::planned(count, &[0], options);
    cluster.start_all().await;
    cluster.wait().settled().await;
    let spec = v1::StreamSpec {
        name: "s".into(),
        subjects: vec!["s.*".into()],
        replicas: count as u32,
        ..Default::default()
    };
    cluster[0].api().await.create(spec).await.unwrap();
    // The restart turns the first half into tables.
    publish(&cluster[0], 1..=MESSAGES / 2, batch).await;
    stop(&mut cluster.nodes).await;
    cluster.start_all().await;
    publish(&cluster[0], MESSAGES / 2 + 1..=MESSAGES, batch).await;
    if !is_running {
        stop(&mut cluster.nodes).await;
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let flips = Vec::from_iter(
        cluster
            .nodes
            .iter()
            .map(|node| flip_any_bit(node.data(), &mut rng).unwrap()),
    );
    if !is_running {
        cluster.nodes.iter_mut().for_each(Node::launch);
        for node in &mut cluster.nodes {
            let _ = tokio::time::timeout(HEAL_TIMEOUT, node.try_ready()).await;
        }
    }
    let begun = Instant::now();
    let mut has_healed = false;
    while !has_healed && begun.elapsed() < HEAL_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(500)).await;
        has_healed = is_healed(&mut cluster.nodes).await;
    }
    let files = Vec::from_iter(flips.iter().map(|flip| flip.file.file_name().unwrap()));
    let took = begun.elapsed();
    println!("SEED={seed} running={is_running} batch={batch} healed={has_healed} in {took:.1?}: {files:?}");
    if !has_healed {
        println!("{flips:#?}");
        cluster.nodes.iter().for_each(|node| println!("{}", node.log()));
    }
    has_healed
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_heals_after_a_flipped_bit_on_every_node() {
    let (first, mut failed) = (seed("bit_flips"), Vec::new());
    for seed in first..first + setting("ROUNDS", 1) {
        if !round(seed, setting("NODES", 3) as usize).await {
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds did not heal: {failed:?}");
}
