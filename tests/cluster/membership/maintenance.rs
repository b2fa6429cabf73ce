//! Maintenance on a running cluster: draining, restarting and removing nodes, and changing cluster settings.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstem::client::proto::cluster_event::Kind;
use mainstem::client::proto::{ClusterSettings, GroupReport, NodeState, ReplicaState, StreamSpec};
use mainstem::client::{Client, ClientConfig, Message};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, Node, Options, TIMEOUT, cli, until};

const STREAMS: usize = 8;
/// Delay between messages of one stream.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(5);

fn client(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

/// Runs a CLI command without blocking the runtime. Returns the exit code, stdout and stderr.
async fn run(server: &str, line: &str) -> (Option<i32>, String, String) {
    let mut command = cli(server, env!("CARGO_TARGET_TMPDIR"), line);
    let out = tokio::task::spawn_blocking(move || command.output().unwrap());
    let out = out.await.unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (out.status.code(), text(out.stdout), text(out.stderr))
}

/// Runs a CLI command that must succeed, and returns stdout followed by stderr.
async fn run_ok(server: &str, line: &str) -> String {
    let (code, out, said) = run(server, line).await;
    assert_eq!(code, Some(0), "{line}: {said}");
    println!("$ mainstem {line}\n{out}{said}");
    out + &said
}

/// Creates a stream with three replicas in a dedicated group.
async fn create(client: &Client, name: &str) {
    let spec = StreamSpec {
        name: name.into(),
        replicas: 3,
        dedicated: true,
        ..StreamSpec::default()
    };
    super::operations::create(client, spec).await;
}

/// Returns the groups that hold shards.
async fn groups(client: &Client) -> Vec<GroupReport> {
    let report = client.cluster_report(None, Vec::new()).await.unwrap();
    report.groups.into_iter().filter(|g| g.shards > 0).collect()
}

fn led_by(groups: &[GroupReport], node: u64) -> usize {
    groups.iter().filter(|g| g.leader_node == Some(node)).count()
}

/// Publishes messages one at a time in the background. Every publish must be acknowledged.
struct PublishLoop {
    stop: CancellationToken,
    acked: Arc<AtomicU64>,
    /// For each leader change, the time between the old leader's last ack and the new leader's first.
    task: JoinHandle<Vec<Duration>>,
}

impl PublishLoop {
    async fn start(client: &Client, stream: &str) -> Self {
        let publisher = client.publisher(stream).open().await.unwrap();
        let (stop, acked) = (CancellationToken::new(), Arc::<AtomicU64>::default());
        let (stopped, count, subject) = (stop.clone(), acked.clone(), stream.to_owned());
        let task = tokio::spawn(async move {
            let mut changes = Vec::new();
            let mut last: Option<(u64, Instant)> = None;
            while !stopped.is_cancelled() {
                let message = Message::new(subject.clone(), "x");
                let ack = publisher.publish(&message).await.expect("the publisher has capacity");
                let ack = ack.await.expect("the publish must be delayed instead of failing");
                let now = Instant::now();
                if let Some((term, at)) = last
                    && ack.term > term
                {
                    changes.push(now - at);
                }
                last = Some((ack.term, now));
                count.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(PUBLISH_INTERVAL).await;
            }
            publisher.close().await.unwrap();
            changes
        });
        Self { stop, acked, task }
    }

    /// Waits until `messages` more publishes are acknowledged.
    async fn more(&self, messages: u64) {
        let goal = self.acked.load(Ordering::Relaxed) + messages;
        until("publishing continues", async || {
            assert!(!self.task.is_finished(), "a publish has failed");
            self.acked.load(Ordering::Relaxed) >= goal
        })
        .await;
    }

    async fn end(self) -> Vec<Duration> {
        self.stop.cancel();
        self.task.await.unwrap()
    }
}

/// Draining leadership only delays publishes briefly. The node keeps its replicas, can be restarted, and leads again
/// after it is undrained.
#[tokio::test(flavor = "multi_thread")]
async fn node_in_maintenance_can_be_restarted() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let here = client(cluster.addresses());
    let streams: Vec<String> = (0..STREAMS).map(|n| format!("s{n}")).collect();
    for stream in &streams {
        create(&here, stream).await;
    }
    cluster.wait().settled().await;
    let before = groups(&here).await;
    let node = (1..=3).max_by_key(|node| led_by(&before, *node)).unwrap();
    let led = led_by(&before, node);
    assert!(led * 3 >= STREAMS, "{led} of {STREAMS}");

    let mut loops = Vec::new();
    for stream in &streams {
        loops.push(PublishLoop::start(&here, stream).await);
    }
    for publishing in &loops {
        publishing.more(5).await;
    }
    let server = cluster.addresses().join(",");
    let said = run_ok(&server, &format!("node drain n{node} --leaders-only")).await;
    assert!(said.contains("the node is safe to restart"), "{said}");
    let mut took = Vec::new();
    for publishing in loops {
        publishing.more(5).await;
        took.extend(publishing.end().await);
    }
    took.sort();
    println!("{led} leadership transfers; gaps between acks: {took:?}");
    assert!(took.len() >= led, "{took:?}");

    // The node keeps its replicas, and they still count towards the quorum.
    until("every replica is current", async || {
        let groups = groups(&here).await;
        let is_current = |g: &GroupReport| {
            let mut replicas = g.replicas.iter();
            g.quorum_have == 3 && replicas.all(|r| r.state() == ReplicaState::Current)
        };
        assert!(groups.iter().all(|g| g.change.is_none() && g.replicas.len() == 3));
        groups.iter().all(is_current)
    })
    .await;
    assert_eq!(led_by(&groups(&here).await, node), 0);
    let page = run_ok(&server, "cluster nodes").await;
    assert!(page.contains("maintenance"), "{page}");
    // Streams can still be created, but a second node cannot enter maintenance.
    run_ok(&server, "stream create meanwhile --replicas 3").await;
    let other = node % 3 + 1;
    let (code, _, said) = run(&server, &format!("node drain n{other} --leaders-only")).await;
    assert!(code != Some(0) && said.contains("is also in maintenance"), "{said}");

    let at = node as usize - 1;
    cluster[at].term();
    assert!(cluster[at].wait_exit().await.success());
    cluster[at].restart().await;
    let server = cluster.addresses().join(",");
    run_ok(&server, "cluster health --exit-when-healthy --nodes 3 --within 60s").await;
    let here = client(cluster.addresses());
    let nodes = here.nodes(false).await.unwrap();
    assert_eq!(
        nodes[at].state(),
        NodeState::Maintenance,
        "maintenance survives a restart: {nodes:?}"
    );
    run_ok(&server, &format!("node undrain n{node}")).await;
    until("it leads again", async || led_by(&groups(&here).await, node) > 0).await;
}

/// Replicas of an offline node in maintenance are never rebuilt elsewhere. They are once the node is undrained.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_in_maintenance_are_not_rebuilt() {
    let mut cluster = Cluster::start(4, Options::plain()).await;
    let here = client(cluster.addresses());
    create(&here, "s").await;
    run_ok(&cluster.addresses().join(","), "cluster set replace-after=4s").await;
    cluster.wait().settled().await;
    let before = groups(&here).await.remove(0);
    let ids = |group: &GroupReport| -> BTreeSet<u64> { group.replicas.iter().map(|r| r.replica_id).collect() };
    let holds = |group: &GroupReport, node: u64| group.replicas.iter().any(|r| r.node_id == node);
    // Pick a catalog voter. Its demotion shows that `replace_after` has passed.
    let nodes = here.nodes(false).await.unwrap();
    let found = nodes
        .iter()
        .find(|n| n.meta_role == "voter" && holds(&before, n.node_id));
    let node = found.unwrap().node_id;
    let at = node as usize - 1;
    run_ok(
        &cluster.addresses().join(","),
        &format!("node drain n{node} --leaders-only"),
    )
    .await;
    cluster[at].kill9().await;

    let mut others = cluster.addresses();
    others.remove(at);
    let server = others.join(",");
    let here = client(others);
    until("the node has been offline for longer than replace_after", async || {
        let report = here.cluster_report(None, Vec::new()).await.unwrap();
        let meta = report.meta.unwrap();
        meta.leader_node.is_some() && !meta.replicas.iter().any(|r| r.node_id == node && r.voter)
    })
    .await;
    until("the plan reports the withheld replacement", async || {
        let plan = here.plan().await.unwrap();
        plan.actions.iter().any(|a| a.blocked_by.contains("is in maintenance"))
    })
    .await;
    let now = groups(&here).await.remove(0);
    assert!(ids(&now) == ids(&before) && now.change.is_none(), "{now:?}");
    let (code, out, said) = run(&server, "cluster health").await;
    assert_eq!(code, Some(10), "{out}{said}");
    assert!(
        out.contains("1 in maintenance") && out.contains("is in maintenance and is not responding"),
        "{out}"
    );

    run_ok(&server, &format!("node undrain n{node}")).await;
    until("its replica is rebuilt on the fourth node", async || {
        let now = groups(&here).await.remove(0);
        now.change.is_none() && now.voters == 3 && !holds(&now, node)
    })
    .await;
}

/// With three nodes and three replicas, a drain has no node to move a replica to.
#[tokio::test(flavor = "multi_thread")]
async fn blocked_drain_completes_after_a_node_joins() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let here = client(cluster.addresses());
    create(&here, "s").await;
    cluster.wait().settled().await;
    let server = cluster.addresses().join(",");
    let (code, _, said) = run(&server, "node drain node-3").await;
    assert_eq!(code, Some(10), "{said}");
    assert!(
        said.contains("no other node can take") && said.contains("--leaders-only") && said.contains("add another node"),
        "{said}"
    );
    // With `--within`, the command waits for a new node.
    let waiting = tokio::spawn(async move { run(&server, "node drain node-3 --within 120s").await });
    cluster.join().await;
    let (code, _, said) = waiting.await.unwrap();
    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains("the node is empty"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_shown_changed_and_announced() {
    let node = Node::start(Options::plain()).await;
    let server = node.client_addr();
    let here = client(vec![server.clone()]);
    let mut events = here.watch_cluster(Some(100_000)).await.unwrap();
    assert!(matches!(
        events.next().await.unwrap().unwrap().kind,
        Some(Kind::Watching(_))
    ));
    let page = run_ok(&server, "cluster settings").await;
    for words in ["replace-after", "5m", "moves-per-node", "meta-voters", "default"] {
        assert!(page.contains(words), "{words}: {page}");
    }
    for (settings, words) in [
        ("meta-voters=0", "1, 3 or 5"),
        ("meta-voters=4", "1, 3 or 5"),
        ("meta-voters=7", "1, 3 or 5"),
        ("moves-per-node=0", "1-64"),
        ("moves-per-node=65", "1-64"),
        ("replace-after=0", "1s to 30days"),
        ("replace-after=500ms", "1s to 30days"),
        ("replace-after=31days", "1s to 30days"),
        ("replace-after=never", "--leaders-only"),
        ("replace-after=9m replace-after=9m", "twice"),
        ("replace-after=9m moves-per-node=0", "1-64"),
        ("size=3", "unknown setting"),
    ] {
        let (code, _, said) = run(&server, &format!("cluster set {settings}")).await;
        assert_eq!(code, Some(2), "{settings}: {said}");
        assert!(said.contains(words), "{settings}: {said}");
    }
    let cluster = here.cluster().await.unwrap();
    assert_eq!(cluster.settings, cluster.default_settings, "nothing was changed");

    run_ok(&server, "cluster set replace-after=10m moves-per-node=4").await;
    let wanted = ClusterSettings {
        meta_voters_max: 5,
        replace_after_us: 600_000_000,
        moves_per_node_max: 4,
    };
    assert_eq!(here.cluster().await.unwrap().settings, Some(wanted));
    let announced = async {
        loop {
            let event = events.next().await.unwrap().unwrap();
            if let Some(Kind::Settings(changed)) = event.kind {
                return (changed.settings, event.text);
            }
        }
    };
    let (settings, text) = tokio::time::timeout(TIMEOUT, announced)
        .await
        .expect("the change is announced");
    assert_eq!(settings, Some(wanted));
    assert!(
        text.contains("replace_after is 10m, was 5m") && text.contains("moves_per_node_max is 4, was 2"),
        "{text}"
    );
}

/// The second-to-last voter must be demoted before it is removed. Afterwards there would be no quorum to demote it.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_can_shrink_to_one_node() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    cluster.voters_are(3).await;
    let server = cluster[0].client_addr();
    run_ok(&server, "stream create before").await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("export.toml");
    std::fs::write(&file, "[streams.before]\nreplicas = 1\n").unwrap();
    let (code, _, said) = run(&server, &format!("apply {} --yes", file.display())).await;
    assert!(code == Some(2) && said.contains("--shrink"), "{said}");
    for name in ["node-3", "node-2"] {
        let (code, _, said) = run(&server, &format!("node drain {name} --no-wait")).await;
        assert_eq!(code, Some(if name == "node-2" { 2 } else { 0 }), "{said}");
        run_ok(&server, &format!("node drain {name} --within 60s --yes")).await;
        run_ok(&server, &format!("node remove {name} --yes")).await;
    }
    run_ok(&server, "stream create after").await;
    run_ok(&server, "cluster health --exit-when-healthy --nodes 1 --within 60s").await;
    for stream in ["before", "after"] {
        run_ok(&server, &format!("pub {stream} x")).await;
    }
}

/// The other nodes ignore a removed node that keeps running, and elect new leaders for its groups.
#[tokio::test(flavor = "multi_thread")]
async fn removed_running_node_loses_leadership() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let here = client(cluster.addresses());
    for n in 0..3 {
        create(&here, &format!("s{n}")).await;
    }
    cluster.wait().settled().await;
    let before = groups(&here).await;
    let node = (1..=3).max_by_key(|node| led_by(&before, *node)).unwrap();
    let at = node as usize - 1;
    let mut others = cluster.addresses();
    let removed = others.remove(at);
    let server = others.join(",");
    let line = format!("node remove n{node} --force --yes");
    until("the other replicas are reported as caught up", async || {
        run(&server, &line).await.0 == Some(0)
    })
    .await;
    for n in 0..3 {
        let publishing = async || run(&server, &format!("pub s{n} x --no-learn")).await.0 == Some(0);
        until("the stream accepts a publish", publishing).await;
    }
    until("the node learns of its removal", async || {
        cluster[at].has_logged(&["was permanently removed from"])
    })
    .await;
    let (code, _, said) = run(&removed, "pub s0 x --no-learn --retry-for 1s").await;
    assert_ne!(code, Some(0), "{said}");
    let now = groups(&client(others)).await;
    assert_eq!(led_by(&now, node), 0, "{now:?}");
}
