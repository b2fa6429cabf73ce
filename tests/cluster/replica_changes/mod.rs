//! Adding, removing and moving replicas under load.
//!
//! No acknowledged message may be lost, duplicated or reordered. Publishers see only latency, not errors, and tailing
//! readers keep their sessions.

mod workload;

use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mainstem::client::proto::{GetReportResponse, NodeState, ReplicaState, StreamSpec};
use mainstem::client::{Client, Target};
use mainstem::wire::v1;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use workload::{Seen, Workload, client, publish};

use crate::harness::{Cluster, Node, Options, TIMEOUT, cli, until};

fn command(node: &Node, line: &str) -> Command {
    cli(&node.client_addr(), node.place(), line)
}

/// Runs a CLI command without blocking the runtime.
async fn run(node: &Node, line: &str) -> Output {
    let mut command = command(node, line);
    tokio::task::spawn_blocking(move || command.output().unwrap())
        .await
        .unwrap()
}

/// Runs a CLI command that must succeed, and returns its stderr.
async fn run_ok(node: &Node, line: &str) -> String {
    let begun = Instant::now();
    let out = run(node, line).await;
    let said = String::from_utf8(out.stderr).unwrap();
    assert!(out.status.success(), "{line}: {said}");
    println!("$ mainstem {line}   ({:.1} s)", begun.elapsed().as_secs_f64());
    said.lines().for_each(|line| println!("  {line}"));
    said
}

async fn create(client: &Client, name: &str, shards: u32, replicas: u32, dedicated: bool) {
    let spec = StreamSpec {
        name: name.into(),
        shards,
        replicas,
        dedicated,
        ..StreamSpec::default()
    };
    let begun = Instant::now();
    while let Err(e) = client.create_stream(spec.clone()).await {
        assert!(begun.elapsed() < TIMEOUT && e.is_unavailable(), "{name}: {e}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns true if every shard has exactly `replicas` current voters on distinct nodes, and no change in progress.
fn has_replicas(report: &GetReportResponse, replicas: u32) -> bool {
    report.shards.iter().all(|shard| {
        let group = report.groups.iter().find(|g| g.group_id == shard.group_id).unwrap();
        let current = |r: &&mainstem::client::proto::ReplicaReport| r.voter && r.state() == ReplicaState::Current;
        let nodes: std::collections::BTreeSet<u64> = group.replicas.iter().filter(current).map(|r| r.node_id).collect();
        group.voters == replicas && group.learners == 0 && nodes.len() == replicas as usize && group.change.is_none()
    })
}

async fn set_replicas(cluster: &Cluster, client: &Client, flow: &Workload, replicas: u32) {
    let said = run_ok(
        &cluster[0],
        &format!("stream edit {} --replicas {replicas} --within 120s", flow.stream),
    )
    .await;
    assert!(said.contains("replicas are in place"), "{said}");
    // Poll, because a replica may lag briefly under load.
    until("every replica is current", async || {
        let report = client.cluster_report(Some(&flow.stream), Vec::new()).await.unwrap();
        has_replicas(&report, replicas)
    })
    .await;
    flow.wait_for_progress(50).await;
    println!(
        "  {} with {replicas} replicas; longest publish so far {:?}",
        flow.stream,
        flow.longest()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_becomes_dedicated_under_load() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let (client, api) = (client(&cluster), cluster[0].api().await);
    until("cluster version 4 is active", async || {
        api.info().await.is_ok_and(|info| info.cluster_version >= 4)
    })
    .await;
    create(&client, "busy", 2, 3, false).await;
    let flow = Workload::start(&cluster, "busy", 0);
    for dedicated in [true, false] {
        flow.wait_for_progress(20).await;
        run_ok(
            &cluster[0],
            &format!("stream edit busy --dedicated={dedicated} --within 60s"),
        )
        .await;
        let report = client.cluster_report(Some("busy"), Vec::new()).await.unwrap();
        assert!(report.groups.iter().all(|g| !g.pooled && g.shards == 1), "{report:#?}");
        assert_eq!(api.stream("busy").await.unwrap().spec.unwrap().dedicated, dedicated);
    }
    flow.end(&cluster[1]).await;
}

/// Scales a pooled stream and a dedicated stream from one replica to three, five and back to one.
#[tokio::test(flavor = "multi_thread")]
async fn replica_count_changes_under_load() {
    let cluster = Cluster::start(5, Options::plain()).await;
    let client = client(&cluster);
    create(&client, "pooled", 2, 1, false).await;
    create(&client, "own", 1, 1, true).await;
    create(&client, "beside", 1, 1, false).await;
    let refused = run(&cluster[0], "stream edit own --replicas 6").await;
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(
        !refused.status.success() && said.contains("6 replicas need 6 nodes"),
        "{said}"
    );
    let flows = [
        Workload::start(&cluster, "pooled", 0),
        Workload::start(&cluster, "own", 1),
        Workload::start(&cluster, "beside", 2),
    ];
    for flow in &flows {
        flow.wait_for_progress(50).await;
    }
    for replicas in [3, 5, 1] {
        tokio::join!(
            set_replicas(&cluster, &client, &flows[0], replicas),
            set_replicas(&cluster, &client, &flows[1], replicas),
        );
    }
    // The pooled stream has moved to its own groups, and its neighbour has not moved.
    let report = client.cluster_report(Some("pooled"), Vec::new()).await.unwrap();
    assert!(report.groups.iter().all(|g| !g.pooled && g.shards == 1), "{report:#?}");
    let report = client.cluster_report(Some("beside"), Vec::new()).await.unwrap();
    assert!(report.groups[0].pooled && report.groups[0].voters == 1, "{report:#?}");
    for flow in flows {
        flow.end(&cluster[3]).await;
    }
    // All removed replicas are deleted, nothing is quarantined, and no change is pending.
    until("every removed replica is confirmed and the plan is empty", async || {
        let plan = client.plan().await.unwrap();
        plan.actions.is_empty()
    })
    .await;
    for node in &cluster.nodes {
        assert!(!node.has_logged(&["that belong to no stream"]), "{}", node.log());
    }
}

/// A shard can leave its group only if every replica confirms the seal. If one stops responding, the move is aborted
/// and retried when the node returns. Publishes are not blocked during that time.
#[tokio::test(flavor = "multi_thread")]
async fn shard_does_not_move_while_a_node_is_offline() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client(&cluster);
    create(&client, "pooled", 1, 3, false).await;
    // Wait for leader balancing to finish.
    let (mut leader, mut since) = (None, Instant::now());
    until("the leader is stable", async || {
        let report = client.cluster_report(Some("pooled"), Vec::new()).await.unwrap();
        if std::mem::replace(&mut leader, report.groups[0].leader_node) != leader {
            since = Instant::now();
        }
        leader.is_some() && since.elapsed() > Duration::from_secs(2) && client.plan().await.unwrap().actions.is_empty()
    })
    .await;
    let led_by = leader.unwrap();
    // Publish through the leader. A client of the paused node would take longer to detect the pause.
    let flow = Workload::start_at(&cluster, "pooled", led_by as usize - 1);
    flow.wait_for_progress(50).await;
    let silent = (0..3).rev().find(|i| *i as u64 + 1 != led_by).unwrap();
    let asked = (0..3).find(|i| *i != silent).unwrap();
    cluster.pause(silent);
    let out = run(&cluster[asked], "stream edit pooled --replicas 1 --within 1s").await;
    assert!(!out.status.success(), "a replica is unresponsive");
    until("the move is aborted", async || {
        cluster
            .nodes
            .iter()
            .any(|node| node.has_logged(&["aborting the shard move"]))
    })
    .await;
    until("the plan reports the unavailable replica", async || {
        let plan = client.plan().await.unwrap();
        let blocked: Vec<_> = plan.actions.iter().map(|action| action.blocked_by.clone()).collect();
        blocked
            .iter()
            .any(|why| why.contains("only while all its replicas are available"))
    })
    .await;
    flow.wait_for_progress(50).await;
    let longest = flow.longest();
    assert!(longest < Duration::from_secs(3), "a publish took {longest:?}");
    cluster.resume(silent);
    let said = run_ok(&cluster[asked], "stream edit pooled --replicas 1 --within 120s").await;
    assert!(said.contains("replicas are in place"), "{said}");
    flow.wait_for_progress(50).await;
    flow.end(&cluster[asked]).await;
}

/// After a replica moves away, its node can receive a new replica of the same group, with a new id.
#[tokio::test(flavor = "multi_thread")]
async fn replica_moves_to_another_node_and_back() {
    let cluster = Cluster::start(3, Options::plain()).await;
    let client = client(&cluster);
    create(&client, "there", 1, 1, true).await;
    let flow = Workload::start(&cluster, "there", 0);
    flow.wait_for_progress(50).await;
    let place = async || {
        let report = client.cluster_report(Some("there"), Vec::new()).await.unwrap();
        let group = report.groups[0].clone();
        let replica = group
            .replicas
            .iter()
            .find(|r| r.voter)
            .map(|r| (r.node_name.clone(), r.replica_id));
        (replica.unwrap(), has_replicas(&report, 1))
    };
    let mut ids = Vec::new();
    let ((first, id), _) = place().await;
    ids.push(id);
    let mut at = first.clone();
    let names: Vec<String> = client.nodes(false).await.unwrap().into_iter().map(|n| n.name).collect();
    let other = names.iter().find(|name| **name != first).unwrap().clone();
    for to in [&other, &first, &other, &first] {
        let shard = Target::Shard {
            stream: "there".into(),
            index: 0,
        };
        let begun = Instant::now();
        // Retry, because the node may not have deleted its previous replica yet.
        let moved = async || client.move_replica(shard.clone(), &at, to, false).await;
        until("the move has begun", async || match moved().await {
            Ok(_) => true,
            Err(e) => {
                assert_ne!(e.retry, mainstem::client::RetryClass::CannotWork, "{e}");
                false
            }
        })
        .await;
        let to = to.clone();
        until("only the target node has a replica", async || {
            let ((name, _), alone) = place().await;
            alone && name == to
        })
        .await;
        flow.wait_for_progress(20).await;
        println!(
            "{at} → {to} in {:?}, longest publish {:?}",
            begun.elapsed(),
            flow.longest()
        );
        let ((_, id), _) = place().await;
        assert!(!ids.contains(&id), "replica ids are never reused: {ids:?}, {id}");
        ids.push(id);
        at = to;
    }
    // A retry with the same request id returns the same response.
    let order = v1::MoveReplicaRequest {
        target: Some(v1::move_replica_request::Target::Shard(v1::ShardAddress {
            stream: "there".into(),
            ..v1::ShardAddress::default()
        })),
        from_node: first,
        to_node: other,
        request_id: "twice".into(),
        ..v1::MoveReplicaRequest::default()
    };
    let api = cluster[0].api().await;
    let send = async || api.cluster().move_replica(order.clone()).await;
    until("the move has begun", async || send().await.is_ok()).await;
    until("the replica has moved", async || place().await.0.0 == order.to_node).await;
    assert!(send().await.unwrap().into_inner().change.is_some());
    flow.end(&cluster[1]).await;
}

/// After a node is drained and removed, a new node can take its name and receives a new id.
#[tokio::test(flavor = "multi_thread")]
async fn node_is_drained_and_removed() {
    let mut cluster = Cluster::start(4, Options::plain()).await;
    let client = client(&cluster);
    create(&client, "pooled", 2, 3, false).await;
    create(&client, "own", 1, 3, true).await;
    create(&client, "single", 1, 1, true).await;
    let flows = [
        Workload::start(&cluster, "pooled", 0),
        Workload::start(&cluster, "own", 0),
        Workload::start(&cluster, "single", 0),
    ];
    for flow in &flows {
        flow.wait_for_progress(50).await;
    }
    let said = String::from_utf8(run(&cluster[0], "node remove node-4 --yes").await.stderr).unwrap();
    assert!(
        said.contains("still holds"),
        "the error gives the replica count: {said}"
    );
    let said = run_ok(&cluster[0], "node drain node-4 --within 120s").await;
    assert!(said.contains("the node is empty"), "{said}");
    for flow in &flows {
        flow.wait_for_progress(50).await;
        println!("{}: longest publish {:?}", flow.stream, flow.longest());
    }
    let drained = client
        .nodes(false)
        .await
        .unwrap()
        .into_iter()
        .find(|n| n.name == "node-4")
        .unwrap();
    assert_eq!((drained.replicas, drained.leaders), (0, 0), "{drained:?}");
    // The drained node can be removed, because three nodes remain.
    run_ok(&cluster[0], "node remove node-4 --yes").await;
    cluster[3].term();
    cluster[3].wait_exit().await;
    let mut again = cluster.joiner(0);
    let at = again.options.flags.iter().position(|f| f == "--name").unwrap();
    again.options.flags[at + 1] = "node-4".into();
    again.launch();
    again.ready().await;
    cluster.nodes.push(again);
    let new = client
        .nodes(false)
        .await
        .unwrap()
        .into_iter()
        .find(|n| n.name == "node-4")
        .unwrap();
    assert!(new.node_id > drained.node_id, "{new:?}");
    let removed = client
        .nodes(true)
        .await
        .unwrap()
        .into_iter()
        .find(|n| n.node_id == drained.node_id)
        .unwrap();
    assert_eq!(removed.state(), NodeState::Removed);
    for flow in flows {
        flow.wait_for_progress(20).await;
        flow.end(&cluster[1]).await;
    }
}

/// The replicas of a node that is offline for longer than `replace_after` are rebuilt on other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn replicas_of_a_lost_node_are_rebuilt() {
    let mut cluster = Cluster::start(4, Options::plain().flag("--replace-after", "4s")).await;
    let client = client(&cluster);
    create(&client, "pooled", 2, 3, false).await;
    create(&client, "own", 1, 3, true).await;
    let flows = [
        Workload::start(&cluster, "pooled", 0),
        Workload::start(&cluster, "own", 0),
    ];
    for flow in &flows {
        flow.wait_for_progress(50).await;
    }
    let report = client.cluster_report(None, Vec::new()).await.unwrap();
    let held = report.groups.iter().filter(|g| g.voters == 3).flat_map(|g| &g.replicas);
    let mut count: BTreeMap<u64, u32> = BTreeMap::new();
    held.for_each(|r| *count.entry(r.node_id).or_default() += 1);
    // Do not kill the node that serves the readers.
    let lost = *count
        .iter()
        .filter(|(id, _)| **id > 1)
        .max_by_key(|(_, n)| **n)
        .unwrap()
        .0;
    let begun = Instant::now();
    cluster[lost as usize - 1].kill9().await;
    until("every group has three replicas on live nodes", async || {
        let Ok(report) = client.cluster_report(None, Vec::new()).await else {
            return false;
        };
        report
            .groups
            .iter()
            .filter(|g| g.replicas_wanted == 3 && g.shards > 0)
            .all(|g| {
                let current =
                    |r: &&mainstem::client::proto::ReplicaReport| r.voter && r.state() == ReplicaState::Current;
                g.voters == 3 && g.change.is_none() && g.replicas.iter().filter(current).count() == 3
            })
    })
    .await;
    println!(
        "n{lost} held {} replicas of three; all are rebuilt after {:?}",
        count[&lost],
        begun.elapsed()
    );
    for flow in &flows {
        flow.wait_for_progress(50).await;
        println!("{}: longest publish {:?}", flow.stream, flow.longest());
    }
    // The node returns with replicas that were removed in the meantime.
    cluster[lost as usize - 1].restart().await;
    until("the obsolete replicas are deleted", async || {
        cluster[lost as usize - 1].has_logged(&["deleted the data of a removed replica"])
    })
    .await;
    for flow in flows {
        flow.end(&cluster[0]).await;
    }
}

/// A rolling restart delays publishes only briefly.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_barely_delays_publishes() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client(&cluster);
    create(&client, "pooled", 3, 3, false).await;
    create(&client, "own", 1, 3, true).await;
    let publish_only = |stream: &str| {
        let (stop, seen) = (CancellationToken::new(), Arc::new(Mutex::new(Seen::default())));
        let task = tokio::spawn(publish(client.clone(), stream.into(), stop.clone(), seen.clone()));
        (stop, seen, task)
    };
    let flows = [publish_only("pooled"), publish_only("own")];
    let goes_on = async || {
        for (_, seen, _) in &flows {
            let before = seen.lock().acked.len();
            until("publishing continues", async || {
                assert!(seen.lock().failures.is_empty(), "{:#?}", seen.lock().failures);
                seen.lock().acked.len() > before + 100
            })
            .await;
        }
    };
    goes_on().await;
    let mut longest = Duration::ZERO;
    for at in 0..3 {
        for (_, seen, _) in &flows {
            seen.lock().longest = Duration::ZERO;
        }
        // Restart at the same client address.
        let client_addr = cluster[at].client_addr();
        cluster[at].set_client_listen(&client_addr);
        let begun = Instant::now();
        cluster[at].term();
        assert!(cluster[at].wait_exit().await.success());
        let stopped = begun.elapsed();
        goes_on().await;
        cluster[at].restart().await;
        until("all replicas are current again", async || {
            let Ok(report) = client.cluster_report(None, Vec::new()).await else {
                return false;
            };
            report.problems.is_empty() && report.groups.iter().all(|g| !g.under_replicated && !g.leaderless)
        })
        .await;
        goes_on().await;
        let stall = flows.iter().map(|(_, seen, _)| seen.lock().longest).max().unwrap();
        println!("node {at}: stopped in {stopped:?}, longest publish during the restart {stall:?}");
        longest = longest.max(stall);
    }
    println!("longest publish of the rolling restart: {longest:?}");
    for ((stop, seen, task), stream) in flows.into_iter().zip(["pooled", "own"]) {
        stop.cancel();
        tokio::time::timeout(TIMEOUT, task)
            .await
            .expect("the publisher ends")
            .unwrap();
        let stored = cluster[0].api().await.read_all(stream).await.unwrap();
        let seen = seen.lock();
        assert!(seen.failures.is_empty(), "{:#?}", seen.failures);
        let mut found = BTreeMap::new();
        for m in &stored {
            let text = String::from_utf8(m.record.payload.clone()).unwrap();
            let n: u64 = text.strip_prefix("message ").unwrap().parse().unwrap();
            assert!(found.insert(n, (m.shard, m.sequence)).is_none(), "{text} is duplicated");
        }
        assert_eq!(found, seen.acked);
    }
    // The target is one second. `make bench FIGURE=rolling-restart` measures it with a release build on an idle
    // machine.
    assert!(longest < Duration::from_secs(3), "{longest:?}");
}

/// A node exits when its disk fails. Until then it returns retryable errors, so that clients move to other nodes.
#[tokio::test(flavor = "multi_thread")]
async fn failing_disk_returns_only_retryable_errors() {
    const VICTIM: usize = 1;
    let mut cluster = Cluster::start(3, Options::faulty()).await;
    create(&client(&cluster), "s", 1, 3, true).await;
    let (stop, acked) = (CancellationToken::new(), Arc::new(AtomicU64::new(0)));
    let mut publishers = tokio::task::JoinSet::new();
    for _ in 0..16 {
        let (api, stop, acked) = (cluster[VICTIM].api().await, stop.clone(), acked.clone());
        publishers.spawn(async move {
            while !stop.is_cancelled() {
                let message = v1::Message {
                    subject: "s.a".into(),
                    payload: "a message".into(),
                    ..v1::Message::default()
                };
                match api.publish("s", vec![message]).await {
                    Ok(_) => drop(acked.fetch_add(1, Ordering::Relaxed)),
                    Err(failure) => {
                        assert_ne!(failure.retry, "cannot_work", "{failure:?}");
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                }
            }
        });
    }
    until("publishing has started", async || acked.load(Ordering::Relaxed) > 500).await;
    cluster[VICTIM].faults("fail-sync 1 1000000 EIO /log/");
    assert!(!cluster[VICTIM].wait_exit().await.success());
    stop.cancel();
    while let Some(ended) = publishers.join_next().await {
        ended.unwrap();
    }
}
