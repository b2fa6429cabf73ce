//! Damage to singly published messages, which are stored in the blocks of database tables.

use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;

use mainstem::wire::v1;

use super::verify;
use crate::harness::{self, Cluster, Node, Options};

const COUNT: u64 = 40;

/// Only a shutdown flushes, so all messages are in one block.
fn options() -> Options {
    Options::plain()
        .flag("--storage-flush-interval", "1h")
        .flag("--storage-scrub-rate", "0")
        .flag("--raft-pool-groups", "1")
}

fn payload(n: u64) -> Vec<u8> {
    xxhash_rust::xxh3::xxh3_128(&n.to_le_bytes()).to_le_bytes().into()
}

#[track_caller]
fn run(node: &Node, line: &str, code: i32) -> String {
    let out = harness::cli(&node.client_addr(), node.place(), line).output().unwrap();
    let text = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert_eq!(out.status.code(), Some(code), "{line}: {text}");
    text
}

async fn publish(node: &Node, stream: &str, numbers: RangeInclusive<u64>) {
    let api = node.api().await;
    for n in numbers {
        let message = v1::Message {
            subject: format!("{stream}.{}", n % COUNT),
            payload: payload(n).into(),
            ..Default::default()
        };
        api.publish(stream, vec![message]).await.unwrap();
    }
}

async fn stop(nodes: &mut [Node]) {
    nodes.iter().for_each(Node::term);
    for node in nodes {
        node.wait_exit().await;
    }
}

/// Overwrites everything from the payload of message `first` to that of message `last`.
fn damage(node: &Node, first: u64, last: u64) {
    let mut tables = harness::files(&node.data().join("state"));
    tables.retain(|file| file.extension().is_some_and(|end| end == "sst"));
    let found = tables.iter().find_map(|table| {
        let bytes = std::fs::read(table).ok()?;
        let [from, to] = [first, last]
            .map(payload)
            .map(|wanted| bytes.windows(16).position(|at| at == wanted));
        Some((table, from?, to? + 16))
    });
    let (table, from, to) = found.expect("the messages are in one table");
    let file = std::fs::File::options().write(true).open(table).unwrap();
    file.write_all_at(&vec![0; to - from], from as u64).unwrap();
    harness::damage::remove_parity(node.data());
}

/// Damages the state of a shard, or else of the catalog, in a way that parity cannot repair.
fn damage_index(node: &Node, shard: Option<u64>) {
    let store = mainstem::storage::Store::open(mainstem::storage::StoreOptions::new(node.data()), None).unwrap();
    store.corrupt_index_for_test(shard.map(mainstem::model::ShardId::new));
    store.close().unwrap();
}

async fn sequences(node: &Node) -> Vec<u64> {
    let read = node.api().await.read_all("s").await.unwrap();
    assert!(read.iter().all(|m| m.record.payload == payload(m.sequence)));
    read.iter().map(|m| m.sequence).collect()
}

fn accept_loss(node: &Node, report: &str) {
    let shard = report.split("shard ID ").nth(1).unwrap().split(')').next().unwrap();
    run(node, &format!("cluster accept-loss {shard} --yes"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_lose_only_the_messages_that_are_damaged_on_all() {
    let mut cluster = Cluster::start(3, options()).await;
    cluster.wait().settled().await;
    run(&cluster[0], "stream create s --subjects s.* --replicas 3", 0);
    publish(&cluster[0], "s", 1..=COUNT).await;
    for node in &cluster.nodes {
        sequences(node).await;
    }
    stop(&mut cluster.nodes).await;
    cluster.start_all().await;
    cluster.wait().healthy().await;
    // Parsing resumes at every 16th entry of a block.
    for (node, first, last) in [(0, 1, 16), (1, 14, 32), (2, 10, 16), (2, 30, COUNT)] {
        damage(&cluster[node], first, last);
    }
    let report = run(&cluster[0], "cluster verify", 10);
    assert!(report.contains("sequences 14 to 16 of s/0"), "{report}");
    accept_loss(&cluster[0], &run(&cluster[0], "cluster verify", 10));
    cluster.wait().healthy().await;
    for node in &cluster.nodes {
        assert_eq!(sequences(node).await, Vec::from_iter((1..14).chain(17..=COUNT)));
        assert!(!node.has_logged(&["damaged data found"]), "{}", node.log());
    }
    run(&cluster[0], "cluster verify", 0);
    stop(&mut cluster.nodes).await;
    verify::on_disk(&mut cluster).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_replica_names_the_lost_sequences() {
    let mut node = Node::start(options()).await;
    run(&node, "stream create s --subjects s.* --max-per-subject 1", 0);
    run(&node, "stream create other --subjects other.*", 0);
    publish(&node, "s", 1..=COUNT).await;
    publish(&node, "other", 101..=103).await;
    stop(std::slice::from_mut(&mut node)).await;
    node.restart().await;
    // The block cache must not hide the damage.
    sequences(&node).await;
    damage(&node, 14, 16);
    let report = run(&node, "cluster verify", 10);
    assert!(report.contains("sequences 15 to 15 of s/0"), "{report}");
    let api = node.api().await;
    assert_eq!(api.read_all("s").await.unwrap_err().reason, "DAMAGED");
    publish(&node, "other", 104..=104).await;
    assert_eq!(api.read_all("other").await.unwrap().len(), 4);
    accept_loss(&node, &report);
    assert_eq!(sequences(&node).await, Vec::from_iter((1..14).chain(17..=COUNT)));
    // The subject index still refers to the lost batches.
    publish(&node, "s", COUNT + 14..=COUNT + 16).await;
    assert_eq!(api.read_all("s").await.unwrap().len() as u64, COUNT);
    run(&node, "cluster verify", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn extract_exports_what_is_readable_from_a_node_that_cannot_start() {
    let mut node = Node::start(options().flag("--storage-min-blob", "256")).await;
    run(&node, "stream create s --subjects s.*", 0);
    let api = node.api().await;
    for n in 1..=3 {
        let message = v1::Message {
            subject: "s.a".into(),
            payload: [&payload(n)[..], &harness::random_bytes(500)].concat().into(),
            ..Default::default()
        };
        api.publish("s", vec![message]).await.unwrap();
    }
    stop(std::slice::from_mut(&mut node)).await;
    std::fs::remove_dir_all(node.data().join("log")).unwrap();
    for file in harness::files(&node.data().join("state")) {
        let mut bytes = std::fs::read(&file).unwrap();
        if let Some(at) = bytes.windows(16).position(|at| at == payload(2)) {
            bytes[at] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    }
    let out = node.place().join("out");
    let line = format!("extract --data-dir {} --to {}", node.data().display(), out.display());
    let extracted = harness::cli("", node.place(), &line).output().unwrap();
    let report = String::from_utf8([extracted.stdout, extracted.stderr].concat()).unwrap();
    assert!(
        extracted.status.code() == Some(6) && report.contains("sequences 2 to 2 are unreadable"),
        "{report}"
    );

    let other = Node::start(options()).await;
    run(&other, "stream create s --subjects s.*", 0);
    let file = harness::files(&out)
        .into_iter()
        .find(|file| file.to_string_lossy().contains("default.s.0"));
    run(&other, &format!("pub s --jsonl --file {}", file.unwrap().display()), 0);
    let read = other.api().await.read_all("s").await.unwrap();
    assert!(read.iter().map(|m| &m.record.payload[..16]).eq([1, 3].map(payload)));
}

/// The damaged index record keeps the stream's replica from loading on two nodes.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_majority_is_rebuilt_and_does_not_stop_the_other_groups() {
    let mut cluster = Cluster::start(3, options()).await;
    cluster.wait().settled().await;
    run(
        &cluster[0],
        "stream create s --subjects s.* --replicas 3 --dedicated",
        0,
    );
    run(&cluster[0], "stream create other --subjects other.* --replicas 3", 0);
    let shard = cluster[0].api().await.stream("s").await.unwrap().shards[0].shard_id;
    publish(&cluster[0], "s", 1..=COUNT).await;
    for node in &cluster.nodes {
        sequences(node).await;
    }
    stop(&mut cluster.nodes).await;
    for node in &cluster.nodes[1..] {
        damage_index(node, Some(shard));
    }
    cluster.start_all().await;
    harness::until("the other stream is writable", async || {
        let output = harness::cli(&cluster[1].client_addr(), cluster[1].place(), "pub other.a x").output();
        output.unwrap().status.success()
    })
    .await;
    assert!(
        cluster[1].has_logged(&["cannot start a replica"]),
        "{}",
        cluster[1].log()
    );
    for node in &cluster.nodes[1..] {
        harness::until("the node is rebuilt", async || {
            node.has_logged(&["the previous data was quarantined"])
        })
        .await;
    }
    cluster.wait().healthy().await;
    for node in &cluster.nodes {
        assert_eq!(sequences(node).await, Vec::from_iter(1..=COUNT));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_is_rebuilt_from_its_only_intact_replica() {
    let mut cluster = Cluster::start(3, options()).await;
    cluster.wait().settled().await;
    run(&cluster[0], "stream create s --subjects s.* --replicas 3", 0);
    publish(&cluster[0], "s", 1..=COUNT).await;
    stop(&mut cluster.nodes).await;
    cluster.nodes[..2].iter().for_each(|node| damage_index(node, None));
    cluster.nodes.iter_mut().for_each(Node::launch);
    for node in &mut cluster.nodes[..2] {
        for line in [
            "replacing this node's catalog replica",
            "the previous data was quarantined",
        ] {
            harness::until(line, async || node.has_logged(&[line])).await;
        }
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    cluster.wait().healthy().await;
    for node in &cluster.nodes {
        assert_eq!(sequences(node).await, Vec::from_iter(1..=COUNT));
    }
}
