//! Rolling upgrade from the latest release under load, including a hold and rollbacks. `make test-upgrade` builds the
//! released binary and runs these tests.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use mainstem::client::{Client, ClientConfig};
use mainstem::machine::CLUSTER_VERSION;

use super::kafka::{self, KafkaLoad};
use super::random::{name_of, streams};
use super::verify;
use crate::harness::kafka::Connection;
use crate::harness::net::own_address;
use crate::harness::{Cluster, Crowd, History, Node, Options, cli, seed, until};
use crate::regions::forwarding::{Region, link};

fn released() -> PathBuf {
    let program = std::env::var_os("MAINSTEM_RELEASED");
    program
        .expect("MAINSTEM_RELEASED must be the path of a released binary")
        .into()
}

/// Returns the cluster version of a node that runs the released binary.
async fn released_version(node: &Node) -> u32 {
    node.api().await.info().await.unwrap().cluster_version
}

/// Runs a CLI command that must succeed, and returns its stdout.
#[track_caller]
fn ok(server: &str, line: &str) -> String {
    let out = cli(server, env!("CARGO_TARGET_TMPDIR"), line).output().unwrap();
    assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Shuts a node down cleanly and restarts it with another binary. `None` selects the binary under test.
async fn restart_with(cluster: &mut Cluster, i: usize, program: Option<PathBuf>) {
    let node = &mut cluster[i];
    node.term();
    let ended = node.wait_exit().await;
    assert!(ended.success(), "{ended}\n{}", node.log());
    node.options.program = program;
    node.restart().await;
    cluster.wait().healthy().await;
}

/// Runs admin commands through every node of a mixed-version cluster, and checks that all nodes agree on the result.
async fn administer(cluster: &Cluster, name: &str) {
    let servers = cluster.addresses();
    ok(
        &servers[0],
        &format!("stream create {name} --replicas 3 --subject {name}.>"),
    );
    for (i, server) in servers.iter().enumerate() {
        ok(server, &format!("stream create {name}-{i}"));
        for subject in ["old", "new"] {
            ok(
                server,
                &format!("pub {name} --subject {name}.{subject} {subject}{i} -q"),
            );
        }
    }
    ok(&servers[1], &format!("stream purge {name} --filter {name}.old --yes"));
    ok(&servers[2], &format!("stream edit {name} --max-messages 2 --yes"));
    for server in &servers {
        until("the limit holds at every node", async || {
            let held = ok(server, &format!("sub {name} --raw -q --no-learn"));
            held.split_whitespace().eq(["new1", "new2"])
        })
        .await;
    }
}

/// Makes node `i` the catalog leader.
async fn lead_catalog(cluster: &Cluster, i: usize) {
    let node = &cluster[i];
    let client = Client::new(ClientConfig::new([node.client_addr()])).unwrap();
    let name = format!("node-{}", i + 1);
    until("the node leads the catalog", async || {
        node.cli_output(&format!("shard leader step-down --group 1 --to {name}"));
        client.node(&name).await.is_ok_and(|node| node.meta_role == "leader")
    })
    .await;
}

/// Checks that the catalog works while node `old`, which runs the released binary, leads it, and that the
/// upgrade cannot be finished.
async fn administer_under_old_leader(cluster: &Cluster, old: usize, name: &str) {
    lead_catalog(cluster, old).await;
    let upgraded = &cluster[(old + 1) % 3];
    let version = released_version(&cluster[old]).await;
    ok(&upgraded.client_addr(), &format!("user create {name}"));
    if version < CLUSTER_VERSION {
        let refused = upgraded.cli_output("cluster upgrade --finish");
        assert!(
            refused.contains(&format!("node-{} runs an older binary", old + 1)),
            "{refused}"
        );
    }
    ok(&cluster[old].client_addr(), "cluster settings --no-learn");
    administer(cluster, name).await;
}

fn create_consumer_and_bucket(cluster: &Cluster) {
    let server = cluster[0].client_addr();
    ok(&server, "stream create jobs --replicas 3 --retention interest");
    ok(&server, "consumer create jobs w --filter jobs.a");
    ok(&server, "kv create settings --replicas 3");
}

/// Uses the consumer and the bucket through every node.
fn use_consumer_and_bucket(cluster: &Cluster) {
    for (i, server) in cluster.addresses().iter().enumerate() {
        for subject in ["a", "b"] {
            ok(
                server,
                &format!(
                    "pub jobs --subject jobs.{subject} {subject}{i} --msg-id {} -q",
                    rand::random::<u64>()
                ),
            );
        }
        assert_eq!(
            ok(server, "consume jobs w --ack --raw --no-learn").trim(),
            format!("a{i}")
        );
        ok(server, &format!("kv put settings key {i} --create"));
        assert_eq!(ok(server, "kv get settings key").trim(), i.to_string());
        ok(server, "kv rm settings key");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn cluster_is_upgraded_node_by_node() {
    let released = released();
    let seed = seed("cluster_is_upgraded_node_by_node");
    let options = Options {
        program: Some(released.clone()),
        ..Options::plain()
    };
    let mut cluster = Cluster::networked(3, options).await;
    let streams = streams(&cluster, false).await;
    let names: Vec<String> = streams.iter().map(name_of).collect();
    let history = Arc::new(History::default());
    let crowd = Crowd::start(&history, &cluster.addresses(), &streams, seed);
    let more = async || history.wait_acked(history.acked_batches() + 100).await;
    more().await;
    let released_version = released_version(&cluster[0]).await;
    create_consumer_and_bucket(&cluster);

    for (i, program) in [(0, None), (1, None), (1, Some(released.clone())), (1, None)] {
        restart_with(&mut cluster, i, program).await;
        if i == 0 {
            ok(&cluster[0].client_addr(), "cluster upgrade --hold");
        }
        more().await;
        use_consumer_and_bucket(&cluster);
    }
    let version = async |i: usize| cluster[i].api().await.info().await.unwrap().cluster_version;
    assert_eq!(
        version(0).await,
        released_version,
        "one node does not support the next version"
    );
    administer_under_old_leader(&cluster, 2, "mixed").await;

    // Every node runs the new binary, and the node that was upgraded first can still return and lead.
    restart_with(&mut cluster, 2, None).await;
    let held = format!("Cluster version {released_version} is active and held.");
    assert!(ok(&cluster[2].client_addr(), "cluster upgrade").contains(&held));
    more().await;
    administer(&cluster, "held").await;
    restart_with(&mut cluster, 0, Some(released)).await;
    administer_under_old_leader(&cluster, 0, "returned").await;
    more().await;
    assert!(ok(&cluster[1].client_addr(), "cluster upgrade").contains(&held));

    restart_with(&mut cluster, 0, None).await;
    ok(&cluster[1].client_addr(), "cluster upgrade --finish");
    ok(&cluster[2].client_addr(), "user create anna");
    let version = async |i: usize| cluster[i].api().await.info().await.unwrap().cluster_version;
    until("the new version is active", async || {
        version(0).await == CLUSTER_VERSION
    })
    .await;
    more().await;
    administer(&cluster, "upgraded").await;
    use_consumer_and_bucket(&cluster);

    let counts = crowd.stop().await;
    let tally = verify::at_every_node(&cluster, &history, &names).await;
    let tally = tally.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}\n{counts}"));
    println!("{tally:?}\n{counts}");
}

/// The two binaries have different versions of openraft, which authorise the votes of a transfer differently.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn leaders_change_in_a_mixed_cluster() {
    let seed = seed("leaders_change_in_a_mixed_cluster");
    let options = Options {
        program: Some(released()),
        ..Options::plain()
    };
    let mut cluster = Cluster::networked(3, options).await;
    let streams = streams(&cluster, false).await;
    let names: Vec<String> = streams.iter().map(name_of).collect();
    let history = Arc::new(History::default());
    let crowd = Crowd::start(&history, &cluster.addresses(), &streams, seed);
    let more = async || history.wait_acked(history.acked_batches() + 20).await;
    let transfer = async |cluster: &mut Cluster, to: usize| {
        if cluster.wait().leader("own").await != to {
            // The command fails unless the named node wins.
            let line = format!("shard leader step-down own --to node-{}", to + 1);
            ok(&cluster[to].client_addr(), &line);
        }
    };

    // The new binary is first in the minority, and then in the majority.
    for upgraded in 0..2 {
        restart_with(&mut cluster, upgraded, None).await;
        cluster.wait().settled().await;
        for to in [0, 1, 2, 0, 2, 1, 0] {
            transfer(&mut cluster, to).await;
            more().await;
        }
        for leader in [0, 2] {
            transfer(&mut cluster, leader).await;
            cluster.pause(leader);
            cluster.wait().new_leader("own", leader).await;
            more().await;
            cluster.resume(leader);
            cluster.wait().healthy().await;

            transfer(&mut cluster, leader).await;
            cluster.kill(leader).await;
            cluster.wait().new_leader("own", leader).await;
            more().await;
            cluster[leader].restart().await;
            cluster.wait().healthy().await;
        }
    }

    let counts = crowd.stop().await;
    let tally = verify::at_every_node(&cluster, &history, &names).await;
    tally.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}\n{counts}"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn standalone_node_returns_to_the_released_binary() {
    let options = Options {
        program: Some(released()),
        ..Options::plain()
    };
    let mut node = Node::start(options).await;
    let released_version = released_version(&node).await;
    ok(&node.client_addr(), "stream create orders");
    for (round, program) in [None, Some(released()), None].into_iter().enumerate() {
        ok(&node.client_addr(), &format!("pub orders {round} --msg-id {round} -q"));
        node.kill9().await;
        node.options.program = program;
        node.restart().await;
        if round == 0 {
            ok(&node.client_addr(), "cluster upgrade --hold");
            ok(&node.client_addr(), "stream create later");
        }
    }
    assert!(
        ok(&node.client_addr(), "sub orders --raw -q")
            .lines()
            .eq(["0", "1", "2"])
    );
    assert!(ok(&node.client_addr(), "cluster upgrade").contains("and held"));

    // After the upgrade is finished, the released binary starts only if it supports the active version.
    ok(&node.client_addr(), "cluster upgrade --finish");
    node.term();
    node.wait_exit().await;
    node.options.program = Some(released());
    node.launch();
    let has_started = node.try_ready().await.is_ok();
    assert_eq!(has_started, released_version == CLUSTER_VERSION, "{}", node.log());
    if has_started {
        node.kill9().await;
    }
    node.options.program = None;
    node.restart().await;
    assert!(
        ok(&node.client_addr(), "sub orders --raw -q")
            .lines()
            .eq(["0", "1", "2"])
    );
}

/// Runs the released CLI against a region. Returns stdout on success and stderr on failure.
fn old_client(region: &Region, line: &str) -> Result<String, String> {
    let out = Command::new(released())
        .args(line.split(' '))
        .env("MAINSTEM_SERVER", region.node.client_addr())
        .env("XDG_CONFIG_HOME", region.node.place())
        .output()
        .unwrap();
    if out.status.success() {
        Ok(String::from_utf8(out.stdout).unwrap())
    } else {
        Err(String::from_utf8(out.stderr).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn regions_upgrade_in_either_order_with_released_clients() {
    let names = ["eu", "us"];
    for order in [[0, 1], [1, 0]] {
        let mut regions = Vec::new();
        for name in names {
            let options = Options {
                program: Some(released()),
                ..Options::plain().flag("--cluster-name", name)
            };
            let (node, gateway) = (Node::start(options).await, own_address());
            regions.push(Region { node, gateway });
        }
        old_client(&regions[0], "stream create orders").unwrap();
        old_client(&regions[0], "pub orders before").unwrap();
        for at in order {
            let (name, url) = (names[1 - at], regions[1 - at].gateway.clone());
            let Region { node, gateway } = &mut regions[at];
            node.term();
            assert!(node.wait_exit().await.success());
            node.options = Options::plain()
                .flag("--cluster-name", names[at])
                .flag("--upgrade-delay", "0s")
                .flag("--gateway-listen", gateway)
                .flag(
                    "--gateway-remotes",
                    &format!("{name} {url} allow=mirror,take-over,publish"),
                );
            node.restart().await;
            old_client(&regions[0], "pub orders between").unwrap();
        }
        let (eu, us) = (&regions[0], &regions[1]);
        until(
            "the mirror has the messages that the released binary stored",
            async || {
                us.says("mirror create orders --from eu");
                old_client(us, "sub orders --raw -q")
                    .is_ok_and(|read| read.lines().eq(["before", "between", "between"]))
            },
        )
        .await;
        old_client(us, "pub orders redirected").unwrap();
        ok(&us.node.client_addr(), "mirror promote orders");
        old_client(us, "pub orders after").unwrap();
        until("the former writer follows", async || {
            old_client(eu, "sub orders --raw -q").is_ok_and(|read| read.lines().skip(3).eq(["redirected", "after"]))
        })
        .await;
    }
}

/// Waits until the first shard of a stream has no local messages.
async fn await_offload(node: &Node, stream: &str) {
    until("all messages are offloaded", async || {
        let info = ok(&node.client_addr(), &format!("stream info {stream} --json"));
        let shard = &serde_json::from_str::<serde_json::Value>(&info).unwrap()["shards"][0];
        shard["offloaded_bytes"] == shard["bytes"] && shard["bytes"] != 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn tier_and_kafka_groups_survive_an_upgrade_and_a_rollback() {
    let tier = tempfile::tempdir().unwrap();
    let options = Options {
        program: Some(released()),
        ..Options::plain().flag("--kafka-listen", "127.0.0.1:0")
    };
    let mut cluster = Cluster::start(3, options).await;
    cluster.wait().healthy().await;
    let server = cluster[0].client_addr();
    ok(&server, "cluster upgrade --hold");
    ok(&server, &format!("cluster tier set {}", tier.path().display()));
    ok(&server, "stream create cold --replicas 3 --local-bytes 1");
    let mut load = KafkaLoad::start(&cluster).await;

    // The leader writes an object, which every node must be able to read.
    let mut expected = Vec::new();
    let mut offload_at = async |cluster: &mut Cluster, i: usize| {
        until("the node leads the stream", async || {
            cluster[i].cli_output(&format!("shard leader step-down cold/0 --to node-{}", i + 1));
            cluster.wait().leader("cold").await == i
        })
        .await;
        let id = expected.len().to_string();
        let payload = id.repeat(500);
        ok(
            &cluster[i].client_addr(),
            &format!("pub cold {payload} --msg-id {id} -q"),
        );
        expected.push(payload);
        await_offload(&cluster[i], "cold").await;
        for server in cluster.addresses() {
            assert_eq!(
                Vec::from_iter(ok(&server, "sub cold --raw -q --no-learn").lines()),
                expected
            );
        }
    };
    offload_at(&mut cluster, 0).await;
    for (i, program) in [(0, None), (1, None), (0, Some(released())), (2, None), (0, None)] {
        restart_with(&mut cluster, i, program).await;
        offload_at(&mut cluster, i).await;
        load.await_progress().await;
    }
    ok(&cluster[0].client_addr(), "cluster upgrade --finish");
    offload_at(&mut cluster, 0).await;
    ok(&cluster[0].client_addr(), "cluster tier verify");
    load.finish().await;
    let mut connection = Connection::to_node(&cluster[0].ports_file()).await.unwrap();
    for (offset, record) in connection
        .read_all(kafka::NAME, 0)
        .await
        .unwrap()
        .into_iter()
        .enumerate()
    {
        assert_eq!(record.value.unwrap(), offset.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn mirrored_durability_holds_between_releases() {
    let mut regions = Vec::new();
    for name in ["eu", "us"] {
        let gateway = own_address();
        let options = Options {
            program: Some(released()),
            ..Options::plain()
                .flag("--cluster-name", name)
                .flag("--gateway-listen", &gateway)
        };
        let node = Node::start(options).await;
        ok(&node.client_addr(), "cluster upgrade --hold");
        regions.push(Region { node, gateway });
    }
    link(&regions[0], &regions[1], "read,publish,mirror,take-over").await;
    old_client(&regions[1], "region protect --from eu */*").unwrap();
    until("the stream has a standby", async || {
        old_client(&regions[0], "stream create payments --durability mirrored").is_ok()
    })
    .await;
    let publish = async |writer: &Region, id: usize| {
        until("both regions store the message", async || {
            old_client(writer, &format!("pub payments {id} --msg-id {id}")).is_ok()
        })
        .await;
    };
    publish(&regions[0], 0).await;
    // These steps cover every pair of binaries.
    for (id, (at, program)) in (1..).zip([(0, None), (1, None), (0, Some(released()))]) {
        let node = &mut regions[at].node;
        node.kill9().await;
        node.options.program = program;
        node.restart().await;
        publish(&regions[0], id).await;
    }
    regions[0].node.kill9().await;
    old_client(&regions[1], "region failover --from eu --force --yes").unwrap();
    publish(&regions[1], 3).await;
    assert_eq!(
        old_client(&regions[1], "sub payments --raw -q").unwrap(),
        "0\n1\n2\n3\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn upgrade_replicates_streams_and_stops_queues_from_dropping_jobs() {
    let options = Options {
        program: Some(released()),
        ..Options::plain()
    };
    let mut cluster = Cluster::start(3, options).await;
    let queue = "stream create jobs --retention work-queue --max-messages 2";
    let server = cluster[0].client_addr();
    for line in [
        "stream create orders",
        "stream create scratch --compact-after 1h",
        queue,
    ] {
        ok(&server, line);
    }
    for line in ["pub orders first --msg-id 1", "pub jobs a", "pub jobs b"] {
        ok(&server, line);
    }
    let vault = tempfile::tempdir().unwrap();
    let location = vault.path().display();
    for i in 0..3 {
        restart_with(&mut cluster, i, None).await;
        cluster.addresses().iter().for_each(|server| drop(ok(server, queue)));
    }
    let server = cluster[0].client_addr();
    ok(&server, &format!("backup run old --stream jobs --to {location}"));
    let preview = ok(&server, "cluster upgrade");
    for text in ["default/orders", "total of 3 streams", "--one-replica", "--discard old"] {
        assert!(preview.contains(text), "{preview}");
    }
    ok(&server, "cluster upgrade --finish --one-replica scratch");
    cluster.wait().settled().await;
    cluster.wait().healthy().await;
    for line in [
        queue,
        "stream create orders --replicas 1",
        "pub orders again --msg-id 1",
    ] {
        ok(&server, line);
    }
    assert!(cluster[0].cli_output("pub jobs c").contains("STREAM_FULL"));
    assert!(
        cluster[0]
            .cli_output("pub scratch 1 --key pear")
            .contains("BAD_MESSAGE")
    );
    let client = Client::new(ClientConfig::new([server])).unwrap();
    assert_eq!(client.get_stream("scratch").await.unwrap().spec.unwrap().replicas, 1);
    for lost in 0..3 {
        cluster.kill(lost).await;
        let survivor = cluster[(lost + 1) % 3].client_addr();
        assert!(ok(&survivor, "sub orders --raw -q").lines().eq(["first"]));
        assert!(ok(&survivor, "sub jobs --raw -q").lines().eq(["a", "b"]));
        cluster[lost].restart().await;
        cluster.wait().healthy().await;
    }
    let server = cluster[0].client_addr();
    ok(&server, "stream rm jobs --now --yes");
    ok(&server, &format!("backup restore jobs --from {location}"));
    assert!(cluster[0].cli_output("pub jobs c").contains("STREAM_FULL"));
}
