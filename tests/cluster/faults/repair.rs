//! Damaged batches are repaired from other replicas, or contained if no replica can read them.

mod hung_reads;
mod lost;
mod tiering;

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use mainstem::wire::v1;

use super::verify;
use crate::harness::{self, Api, Cluster, Failure, Node, Options, until};

const COUNT: u64 = 12;

/// Stores batches in payload files or in blob files, and flushes them quickly. Nothing is scrubbed unless requested.
fn options(in_payload_files: bool) -> Options {
    Options::plain()
        .flag("--storage-payload-min", if in_payload_files { "0" } else { "1GiB" })
        .flag("--storage-flush-interval", "200ms")
        .flag("--storage-flush-min", "0")
        .flag("--storage-scrub-rate", "0")
        .flag("--raft-pool-groups", "1")
}

/// Returns an incompressible payload, so that it can be found on disk.
fn payload(n: u64) -> Vec<u8> {
    let word = |i: u64| xxhash_rust::xxh3::xxh3_64(&(n << 32 | i).to_le_bytes()).to_le_bytes();
    (0..500).flat_map(word).collect()
}

async fn publish(api: &Api, stream: &str, n: u64) -> Result<(), Failure> {
    let message = v1::Message {
        subject: stream.into(),
        payload: payload(n).into(),
        ..Default::default()
    };
    api.publish(stream, vec![message]).await.map(drop)
}

#[track_caller]
fn run(node: &Node, line: &str, code: i32) -> String {
    let out = harness::cli(&node.client_addr(), node.place(), line).output().unwrap();
    let text = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert_eq!(out.status.code(), Some(code), "{line}: {text}");
    text
}

/// Creates stream `s`, and fills it to its limit with one batch per message.
async fn fill(node: &Node, replicas: u32) {
    run(
        node,
        &format!("stream create s --replicas {replicas} --max-messages {COUNT}"),
        0,
    );
    let api = node.api().await;
    for n in 1..=COUNT {
        publish(&api, "s", n).await.unwrap();
    }
}

async fn stop(nodes: &mut [Node]) {
    nodes.iter().for_each(Node::term);
    for node in nodes {
        node.wait_exit().await;
    }
}

/// Returns a cluster whose messages are no longer in any log or cache.
async fn filled_cluster(in_payload_files: bool) -> Cluster {
    filled_cluster_with(options(in_payload_files)).await
}

async fn filled_cluster_with(options: Options) -> Cluster {
    let mut cluster = Cluster::start(3, options).await;
    cluster.wait().settled().await;
    fill(&cluster[0], 3).await;
    futures_util::future::join_all(cluster.nodes.iter().map(Node::wait_for_log_purge)).await;
    stop(&mut cluster.nodes).await;
    cluster.start_all().await;
    cluster.wait().settled().await;
    cluster
}

/// Returns the files that hold message `n`, each with a position in the message.
fn find(node: &Node, n: u64) -> Vec<(PathBuf, u64)> {
    let (mut files, payload) = (harness::files(node.data()), payload(n));
    files.retain(|file| file.extension().is_some_and(|end| end == "blob" || end == "payload"));
    let position = |file: PathBuf| {
        let at = std::fs::read(&file)
            .ok()?
            .windows(16)
            .position(|bytes| bytes == &payload[..16])?;
        Some((file, at as u64 + 16))
    };
    let found: Vec<_> = files.into_iter().filter_map(position).collect();
    assert!(!found.is_empty(), "message {n} is not on disk");
    found
}

fn damage(node: &Node, n: u64) {
    for (file, at) in find(node, n) {
        let file = std::fs::File::options().write(true).open(file).unwrap();
        file.write_all_at(b"damage", at).unwrap();
    }
}

async fn assert_has(node: &Node, expected: impl IntoIterator<Item = u64>) {
    let (api, mut read) = (node.api().await, Vec::new());
    until("the stream has a leader", async || match api.read_all("s").await {
        Ok(all) => {
            read = all;
            true
        }
        Err(failure) => {
            assert!(
                !["DAMAGED", "STORAGE_FAILED"].contains(&failure.reason.as_str()),
                "{failure:?}"
            );
            false
        }
    })
    .await;
    assert!(read.iter().all(|m| m.record.payload == payload(m.sequence)));
    assert_eq!(
        read.iter().map(|m| m.sequence).collect::<Vec<_>>(),
        Vec::from_iter(expected)
    );
}

/// Asserts that exactly the messages `lost` are reported, and accepts their loss.
fn accept_loss(node: &Node, lost: &[u64]) {
    let text = run(node, "cluster verify", 10);
    for n in 1..=COUNT {
        assert_eq!(
            text.contains(&format!("sequences {n} to {n} of s/0")),
            lost.contains(&n),
            "{text}"
        );
    }
    let shard = text.split("shard ID ").nth(1).unwrap().split(')').next().unwrap();
    run(node, &format!("cluster accept-loss {shard}"), 2);
    run(node, &format!("cluster accept-loss {shard} --yes"), 0);
}

/// Asserts that every node serves `expected` from identical data, and returns how many replicas were replaced.
async fn assert_healed(mut cluster: Cluster, expected: &[u64]) -> usize {
    cluster.wait().healthy().await;
    for node in &cluster.nodes {
        assert_has(node, expected.to_vec()).await;
        assert!(!node.has_logged(&["damaged data found"]), "{}", node.log());
    }
    run(&cluster[0], "cluster verify", 0);
    stop(&mut cluster.nodes).await;
    verify::on_disk(&mut cluster).unwrap();
    cluster
        .nodes
        .iter()
        .filter(|node| node.has_logged(&["it will be replaced"]))
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn different_damage_on_every_replica_heals() {
    for in_payload_files in [true, false] {
        let cluster = filled_cluster(in_payload_files).await;
        // Applying a deletion and a trim finds these. One replica has the only good copy, and deletes it.
        for (node, n) in [(0, 4), (1, 4), (1, 1), (2, 2)] {
            damage(&cluster[node], n);
        }
        publish(&cluster[0].api().await, "s", COUNT + 1).await.unwrap();
        run(&cluster[0], "stream delete-message s 4 --yes", 0);
        // Readers find these.
        for (node, n) in [(0, 6), (1, 7), (2, 8), (0, 9), (1, 9)] {
            damage(&cluster[node], n);
        }
        let expected: Vec<_> = (2..=COUNT + 1).filter(|n| *n != 4).collect();
        assert_eq!(assert_healed(cluster, &expected).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_and_deleted_files_are_repaired() {
    let cluster = filled_cluster(true).await;
    // Reading a directory fails with an I/O error instead of a wrong checksum.
    let (unreadable, _) = find(&cluster[0], 5).remove(0);
    std::fs::remove_file(&unreadable).unwrap();
    std::fs::create_dir(&unreadable).unwrap();
    assert_has(&cluster[0], 1..=COUNT).await;
    // The node has this file open, so only a verification notices that it is gone.
    assert_has(&cluster[1], 1..=COUNT).await;
    std::fs::remove_file(find(&cluster[1], 5).remove(0).0).unwrap();
    let repaired = || {
        let text = run(&cluster[2], "cluster verify --format json", 0).replace(' ', "");
        text.split("\"repaired_batches\":")
            .skip(1)
            .any(|count| !count.starts_with('0'))
    };
    assert!(repaired());
    until("a later verification reports no repairs", async || !repaired()).await;
    assert!(cluster[1].metric("mainstem_storage_repaired_batches_total").await > 0.0);
    assert_eq!(assert_healed(cluster, &Vec::from_iter(1..=COUNT)).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_and_truncated_blob_files_are_repaired() {
    let mut cluster = filled_cluster(false).await;
    stop(&mut cluster.nodes).await;
    std::fs::remove_file(find(&cluster[0], 5).remove(0).0).unwrap();
    let (file, at) = find(&cluster[1], 5).remove(0);
    std::fs::File::options()
        .write(true)
        .open(file)
        .unwrap()
        .set_len(at)
        .unwrap();
    cluster.start_all().await;
    assert_eq!(assert_healed(cluster, &Vec::from_iter(1..=COUNT)).await, 0);
}

/// The other copies are missing the deleted message. This replica would diverge if it applied the deletion to one.
#[tokio::test(flavor = "multi_thread")]
async fn replica_is_replaced_if_its_version_of_a_batch_is_gone() {
    let mut cluster = filled_cluster(false).await;
    stop(&mut cluster.nodes[2..]).await;
    run(&cluster[0], "stream delete-message s 4 --yes", 0);
    assert_has(&cluster[1], (1..=COUNT).filter(|n| *n != 4)).await;
    stop(&mut cluster.nodes[..2]).await;
    damage(&cluster[2], 4);
    cluster.start_all().await;
    // If the leader has purged the entry, it sends a snapshot instead.
    until("the damage is found", async || {
        cluster[2].has_logged(&["damaged batch found"])
    })
    .await;
    let expected: Vec<_> = (1..=COUNT).filter(|n| *n != 4).collect();
    assert!(assert_healed(cluster, &expected).await <= 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_entry_waits_until_the_loss_is_accepted() {
    let mut cluster = filled_cluster(true).await;
    for node in &cluster.nodes {
        damage(node, 2);
        damage(node, 7);
    }
    let api = cluster[0].api().await;
    assert_eq!(api.read_all("s").await.unwrap_err().reason, "DAMAGED");
    // The entry cannot be rejected while a replica that was sent it does not respond.
    let leader = cluster.wait().leader("s").await;
    let (api, silent) = (cluster[leader].api().await, (leader + 1) % 3);
    cluster[silent].pause();
    let trimming = tokio::spawn(async move { publish(&api, "s", COUNT + 1).await });
    let is_blocked = |node: &Node| node.has_logged(&["waits for a damaged batch"]);
    until("two replicas are blocked", async || {
        cluster.nodes.iter().filter(|node| is_blocked(node)).count() == 2
    })
    .await;
    trimming.abort();
    for node in &mut cluster.nodes {
        node.kill9().await;
    }
    cluster.start_all().await;
    until("the third replica is blocked", async || is_blocked(&cluster[silent])).await;
    for node in &cluster.nodes {
        let api = node.api().await;
        until("a read reports the cause", async || {
            format!("{:?}", api.get("s", 0, 3).await).contains("needs the damaged batch")
        })
        .await;
    }
    accept_loss(&cluster[1], &[2, 7]);
    let expected: Vec<_> = (1..=COUNT + 1).filter(|n| ![2, 7].contains(n)).collect();
    assert_eq!(assert_healed(cluster, &expected).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn verification_repairs_the_write_ahead_log() {
    let mut node = Node::start(options(false)).await;
    fill(&node, 1).await;
    let mut files = harness::files(&node.data().join("log"));
    files.retain(|file| file.extension().is_some_and(|end| end == "log"));
    let wal = files.into_iter().max().unwrap();
    let file = std::fs::File::options().write(true).open(&wal).unwrap();
    file.write_all_at(b"damage", 1_000).unwrap();
    run(&node, "cluster verify", 0);
    until("the damaged file is deleted", async || !wal.exists()).await;
    node.kill9().await;
    node.restart().await;
    assert_has(&node, 1..=COUNT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_batch_is_reported_after_a_restart_without_a_read() {
    let mut node = Node::start(options(false)).await;
    fill(&node, 1).await;
    stop(std::slice::from_mut(&mut node)).await;
    damage(&node, 6);
    node.restart().await;
    run(&node, "cluster verify", 10);
    until("the list is saved", async || {
        node.data().join("state/DAMAGED_BATCHES").exists()
    })
    .await;
    node.kill9().await;
    node.restart().await;
    until("the loss is reported", async || {
        node.cli_output("cluster verify --status")
            .contains("sequences 6 to 6 of s/0")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_replica_contains_lost_batches() {
    for in_payload_files in [true, false] {
        let mut node = Node::start(options(in_payload_files)).await;
        fill(&node, 1).await;
        node.api().await.create_simple("other", 1).await;
        node.wait_for_log_purge().await;
        let lost = [1, 2, 6, COUNT];
        lost.iter().for_each(|n| damage(&node, *n));
        for round in 1..=2 {
            node.kill9().await;
            node.restart().await;
            let api = node.api().await;
            assert_eq!(publish(&api, "s", COUNT + 1).await.unwrap_err().reason, "DAMAGED");
            assert_eq!(api.read_all("s").await.unwrap_err().reason, "DAMAGED");
            assert!(node.cli_output("stream delete-message s 6 --yes").contains("[DAMAGED]"));
            api.get("s", 0, 3).await.unwrap();
            publish(&api, "other", 100).await.unwrap();
            assert_eq!(api.read_all("other").await.unwrap().len(), round);
        }
        accept_loss(&node, &lost);
        run(&node, "cluster verify", 0);
        assert_has(&node, (1..=COUNT).filter(|n| !lost.contains(n))).await;
        let api = node.api().await;
        for n in COUNT + 1..=2 * COUNT {
            publish(&api, "s", n).await.unwrap();
        }
        assert_has(&node, COUNT + 1..=2 * COUNT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_starts_if_an_acknowledged_entry_cannot_be_replayed() {
    let options = Options::plain().flag("--storage-flush-interval", "1h");
    let mut node = Node::start(options.flag("--storage-reclaim-interval", "1h")).await;
    fill(&node, 1).await;
    stop(std::slice::from_mut(&mut node)).await;
    node.restart().await;
    for n in COUNT + 1..=COUNT + 3 {
        publish(&node.api().await, "s", n).await.unwrap();
    }
    node.kill9().await;
    damage(&node, 2);
    node.restart().await;
    accept_loss(&node, &[2]);
    assert_has(&node, 4..=COUNT + 3).await;
}
