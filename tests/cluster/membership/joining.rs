//! Founding and joining clusters, node restarts, and catalog availability.

use std::time::{Duration, Instant};

use mainstem::storage::{Store, StoreOptions};
use mainstem::wire::v1;
use tonic::Code;

use crate::harness::{self, Cluster, Failure, Node, Options, cli, until};

fn spec(name: &str, replicas: u32, shards: u32) -> v1::StreamSpec {
    v1::StreamSpec {
        name: name.into(),
        replicas,
        shards,
        ..v1::StreamSpec::default()
    }
}

/// Creates a stream through a node, retrying temporary failures.
async fn create(node: &Node, name: &str, replicas: u32) -> v1::Stream {
    let begun = Instant::now();
    loop {
        match node.api().await.create(spec(name, replicas, 1)).await {
            Ok(stream) => return stream,
            Err(failure) => {
                let again = failure.retry != "cannot_work" && begun.elapsed() < harness::TIMEOUT;
                assert!(again, "{name}: {failure:?}\n{}", node.log());
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn rejected_create(node: &Node, spec: v1::StreamSpec) -> Failure {
    node.api()
        .await
        .create(spec)
        .await
        .expect_err("the request must be rejected")
}

fn write(node: &Node, name: &str, text: &str) -> String {
    let path = node.place().join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_form_a_cluster_and_hold_a_stream() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let stream = create(&cluster[1], "three", 3).await;
    assert_eq!(stream.shards[0].replicas.len(), 3, "{stream:?}");
    // Every node has a replica of the group and knows its leader.
    for node in &cluster.nodes {
        until("the group runs on every node", async || {
            let stream = node.api().await.stream("three").await.expect("found");
            let shard = &stream.shards[0];
            shard.leader_node.is_some() && shard.replicas.iter().any(|replica| replica.state == "current")
        })
        .await;
    }
    // Every node reports a missing stream as not found.
    for node in &cluster.nodes {
        let failure = node
            .api()
            .await
            .stream("nothing")
            .await
            .expect_err("the stream does not exist");
        assert_eq!(failure.code, Code::NotFound, "{failure:?}");
    }
    // Restart each node in turn. The cluster stays available.
    for at in 0..3 {
        cluster[at].term();
        cluster[at].wait_exit().await;
        let other = (at + 1) % 3;
        create(&cluster[other], &format!("without-{at}"), 1).await;
        cluster[at].restart().await;
        create(&cluster[at], &format!("with-{at}"), 3).await;
        cluster[at]
            .api()
            .await
            .stream("three")
            .await
            .expect("found after a restart");
    }
    let all = cluster[0]
        .api()
        .await
        .streams()
        .list_streams(v1::ListStreamsRequest::default())
        .await
        .unwrap();
    assert_eq!(all.into_inner().streams.len(), 7);
    // Restart all nodes together, so that none has a running peer at startup.
    for node in &mut cluster.nodes {
        node.kill9().await;
    }
    for node in &mut cluster.nodes {
        node.launch();
    }
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    create(&cluster[2], "again", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_leader_is_replaced_and_a_lost_quorum_is_reported() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    create(&cluster[0], "before", 3).await;
    // The founder leads the catalog until it is killed.
    cluster[0].kill9().await;
    let begun = Instant::now();
    create(&cluster[1], "after", 1).await;
    println!("admin calls work again after {:?}", begun.elapsed());
    create(&cluster[2], "degraded", 3).await;
    let failure = rejected_create(&cluster[2], spec("too-many", 5, 1)).await;
    assert_eq!(failure.reason, "NOT_ENOUGH_NODES", "{failure:?}");
    assert!(failure.message.contains("the cluster has 3"), "{failure:?}");
    cluster[1].kill9().await;
    // An isolated leader needs a moment to detect the lost quorum. Until then, its proposals have an unknown outcome.
    until("the quorum is known to be lost", async || {
        rejected_create(&cluster[2], spec("alone", 1, 1)).await.reason == "NO_QUORUM"
    })
    .await;
    let begun = Instant::now();
    let failure = rejected_create(&cluster[2], spec("still-alone", 1, 1)).await;
    let took = begun.elapsed();
    println!("rejected after {took:?}: {}", failure.message);
    assert_eq!(
        (failure.reason.as_str(), failure.retry.as_str()),
        ("NO_QUORUM", "did_not_happen")
    );
    for at in [0, 1] {
        cluster[at].restart().await;
    }
    create(&cluster[0], "all-again", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_joins_while_its_contact_restarts() {
    let mut cluster = Cluster::found(Options::plain()).await;
    create(&cluster[0], "one", 1).await;
    let mut joiner = cluster.joiner(0);
    cluster[0].kill9().await;
    joiner.launch();
    until("the joiner has tried", async || {
        joiner.has_logged(&["cannot join the cluster yet"])
    })
    .await;
    cluster[0].restart().await;
    joiner.ready().await;
    joiner
        .api()
        .await
        .stream("one")
        .await
        .expect("the joiner knows the cluster's streams");
    create(&joiner, "two", 2).await;
    // A member ignores `--join` when it restarts.
    joiner.kill9().await;
    joiner.restart().await;
    joiner.api().await.stream("two").await.expect("found");
}

#[tokio::test(flavor = "multi_thread")]
async fn misconfigured_nodes_are_rejected_with_a_reason() {
    let first = Node::new("tokens", Options::plain());
    let (right, wrong) = (
        write(&first, "right", "the cluster's own token\n"),
        write(&first, "wrong", "some other token\n"),
    );
    let mut cluster = Cluster::found(Options::plain().flag("--token-file", &right)).await;
    let refused = async |mut node: Node, words: &[&str]| {
        node.launch();
        let status = node.try_ready().await.expect_err("the node must be rejected");
        assert_eq!(status.code(), Some(1), "{}", node.log());
        assert!(node.has_logged(words), "{words:?}\n{}", node.log());
    };
    let with = |cluster: &Cluster, flag: &str, value: &str| {
        let mut node = cluster.joiner(0);
        // A repeated flag is an error, so replace the existing value.
        let flags = &mut node.options.flags;
        match flags.iter().position(|known| known == flag) {
            Some(at) => flags[at + 1] = value.into(),
            None => flags.extend([flag.into(), value.into()]),
        }
        node
    };
    refused(with(&cluster, "--token-file", &wrong), &["the tokens differ"]).await;
    refused(
        with(&cluster, "--cluster-name", "other"),
        &["belongs to cluster \"mainstem\""],
    )
    .await;
    // A name conflict is retryable, because the other node may be removed. The log explains how.
    let mut same = with(&cluster, "--name", "node-1");
    same.launch();
    let words = [
        "is already named \"node-1\"",
        "--name",
        "mainstem node remove node-1 --force",
    ];
    until("the log explains the next step", async || same.has_logged(&words)).await;
    assert!(same.is_running(), "{}", same.log());
    same.kill9().await;
    let mut lost = Node::new("lost", Options::plain());
    lost.set_peer_listen("127.0.0.1:0");
    refused(lost, &["--bootstrap", "--join"]).await;
    cluster.join().await;
    // A member's data directory cannot be used by a standalone node.
    let mut node = cluster.nodes.pop().unwrap();
    node.kill9().await;
    let mut alone = Node::new("alone", Options::plain());
    alone.set_data(node.data());
    refused(alone, &["--peer-listen"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cloned_disk_does_not_replace_the_original_node() {
    let mut cluster = Cluster::found(Options::plain()).await;
    let mut first = cluster.joiner(0);
    drop(Store::open(StoreOptions::new(first.data()), None).unwrap());
    let image = tempfile::tempdir().unwrap();
    harness::copy_dir(first.data(), image.path());
    first.launch();
    first.ready().await;
    cluster.nodes.push(first);
    let mut second = cluster.joiner(0);
    harness::copy_dir(image.path(), second.data());
    second.launch();
    let is_refused = async |node: &Node| {
        until("the node is rejected", async || {
            node.has_logged(&["this disk is a copy"])
        })
        .await
    };
    is_refused(&second).await;
    // The clone is also rejected after a restart, while the original is offline.
    cluster.wait().settled().await;
    second.kill9().await;
    cluster.kill(1).await;
    let mut third = cluster.joiner(0);
    third.set_data(second.data());
    third.launch();
    is_refused(&third).await;
}

/// Returns the id of the node's cluster.
async fn id_of(node: &Node) -> String {
    node.api().await.info().await.unwrap().cluster_id
}

const WAITS: &str = "no cluster has been founded yet";
const FOUNDS: &str = "bootstrapping a new cluster";

#[tokio::test(flavor = "multi_thread")]
async fn founder_waits_for_every_join_address() {
    let mut cluster = Cluster::planned(3, &[0], Options::plain());
    let [first, second, third] = [0, 1, 2].map(|at| cluster[at].peer_addr());
    cluster[0].launch();
    let both = format!("from {second}, {third}, where");
    until("it waits for both", async || cluster[0].has_logged(&[WAITS, &both])).await;
    cluster[1].launch();
    let one = format!("from {third}, where");
    until("it waits for the last one", async || {
        cluster[0].has_logged(&[WAITS, &one])
    })
    .await;
    until("the second node logs that there is no cluster yet", async || {
        cluster[1].has_logged(&["cannot join the cluster yet", &first, "it is not in a cluster yet"])
    })
    .await;
    assert!(!cluster[0].has_logged(&[FOUNDS]), "{}", cluster[0].log());
    cluster[2].launch();
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    assert!(cluster[0].has_logged(&[FOUNDS]));
    let id = id_of(&cluster[0]).await;
    for node in &cluster.nodes[1..] {
        assert_eq!(id_of(node).await, id);
    }
    create(&cluster[2], "together", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_founder_rejoins_its_cluster() {
    let mut cluster = Cluster::planned(3, &[0], Options::plain());
    cluster.start_all().await;
    cluster.voters_are(3).await;
    create(&cluster[0], "kept", 3).await;
    let id = id_of(&cluster[0]).await;
    for node in &mut cluster.nodes {
        node.kill9().await;
    }
    cluster.wipe(0);
    cluster[0].launch();
    // No running node can report the existing cluster.
    until("it waits", async || cluster[0].has_logged(&[WAITS])).await;
    for at in [1, 2] {
        cluster[at].restart().await;
    }
    let words = ["is already named \"node-1\"", "mainstem node remove node-1 --force"];
    until("the log explains the next step", async || cluster[0].has_logged(&words)).await;
    let address = cluster[1].client_addr();
    until("the previous identity is removed", async || {
        // Remove by id. A retry by name could remove the new node.
        let mut command = cli(&address, env!("CARGO_TARGET_TMPDIR"), "node remove n1 --force --yes");
        let done = command.output().unwrap();
        println!("{}", String::from_utf8_lossy(&done.stderr));
        done.status.success()
    })
    .await;
    cluster[0].ready().await;
    assert!(!cluster[0].has_logged(&[FOUNDS]), "{}", cluster[0].log());
    assert_eq!(id_of(&cluster[0]).await, id);
    cluster[0].api().await.stream("kept").await.expect("found");
    cluster.wait().healthy().await;
}

/// A node that was added later has the same configuration, which lists only the original nodes. They never contact it.
#[tokio::test(flavor = "multi_thread")]
async fn unlisted_node_never_founds_a_cluster() {
    let mut cluster = Cluster::planned(3, &[2], Options::plain());
    let named = [0, 1].map(|at| cluster[at].peer_addr()).join(",");
    for node in &mut cluster.nodes {
        let flags = &mut node.options.flags;
        let at = flags.iter().position(|flag| flag == "--join").unwrap();
        flags[at + 1].clone_from(&named);
        node.launch();
    }
    until("the log explains why it waits", async || {
        cluster[2].has_logged(&[WAITS, "does not list this node"])
    })
    .await;
    cluster[0].kill9().await;
    cluster[0].options.flags.push("--bootstrap".into());
    cluster[0].launch();
    for node in &mut cluster.nodes {
        node.ready().await;
    }
    let id = id_of(&cluster[0]).await;
    assert_eq!(id_of(&cluster[2]).await, id, "{}", cluster[2].log());
    assert!(!cluster[2].has_logged(&[FOUNDS]));
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_bootstrap_node_founds_the_cluster() {
    for n in [2, 3, 2, 3] {
        let all: Vec<usize> = (0..n).collect();
        let mut cluster = Cluster::planned(n, &all, Options::plain());
        cluster.start_all().await;
        let id = id_of(&cluster[0]).await;
        for node in &cluster.nodes {
            assert_eq!(id_of(node).await, id, "{}\n{}", cluster[0].log(), node.log());
        }
        let founders = cluster.nodes.iter().filter(|node| node.has_logged(&[FOUNDS]));
        assert_eq!(founders.count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_a_client_address_gives_a_hint() {
    let cluster = Cluster::found(Options::plain()).await;
    let mut node = Node::new("misled", Options::plain().flag("--join", &cluster[0].client_addr()));
    node.set_peer_listen("127.0.0.1:0");
    node.launch();
    until("the log names the peer port", async || {
        node.has_logged(&["cannot join the cluster yet", "that is a client address", "7412"])
    })
    .await;
}

/// All stored addresses are stale, and the catalog cannot be updated without a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn readdressed_nodes_reconnect_through_join_addresses() {
    let mut cluster = Cluster::planned(3, &[0], Options::plain());
    cluster.start_all().await;
    cluster.voters_are(3).await;
    create(&cluster[0], "kept", 3).await;
    for node in &mut cluster.nodes {
        node.kill9().await;
    }
    cluster.readdress();
    cluster.start_all().await;
    create(&cluster[1], "moved", 3).await;
    cluster.wait().healthy().await;
    let addresses: Vec<String> = cluster.nodes.iter().map(Node::peer_addr).collect();
    until("the catalog has the new addresses", async || {
        let asked = cluster[2]
            .api()
            .await
            .cluster()
            .list_nodes(v1::ListNodesRequest::default())
            .await;
        let nodes = asked.map(|nodes| nodes.into_inner().nodes).unwrap_or_default();
        nodes.len() == 3 && nodes.iter().all(|node| addresses.contains(&node.peer_address))
    })
    .await;
    // From now on the nodes start without `--join`.
    for node in &mut cluster.nodes {
        node.kill9().await;
        let flags = &mut node.options.flags;
        let at = flags.iter().position(|flag| flag == "--join").unwrap();
        flags.drain(at..=at + 1);
    }
    cluster.start_all().await;
    create(&cluster[2], "still", 3).await;
}
