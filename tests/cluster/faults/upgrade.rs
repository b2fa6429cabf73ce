//! A cluster of the released program is upgraded node by node while clients are at work, and one node goes back on the way.
//! `make test-upgrade` builds the released program and runs this.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mainstem::client::{Client, ClientConfig};
use mainstem::machine::CLUSTER_VERSION;

use super::random::{name_of, streams};
use super::verify;
use crate::harness::{Cluster, Crowd, History, Options, cli, seed, until};

/// What a line that must work prints.
#[track_caller]
fn ok(server: &str, line: &str) -> String {
    let out = cli(server, env!("CARGO_TARGET_TMPDIR"), line).output().unwrap();
    assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Ends a node in order and starts it again with another program; `None`: the one under test.
async fn restart_with(cluster: &mut Cluster, i: usize, program: Option<PathBuf>) {
    let node = &mut cluster[i];
    node.term();
    let ended = node.wait_exit().await;
    assert!(ended.success(), "{ended}\n{}", node.log());
    node.options.program = program;
    node.restart().await;
    cluster.wait().healthy().await;
}

/// What admins do in a mixed cluster, asked of each node: all nodes come to hold the same.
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
    ok(&servers[2], &format!("stream edit {name} --max-messages 2"));
    for server in &servers {
        until("the limit holds at every node", async || {
            let held = ok(server, &format!("sub {name} --raw -q --no-learn"));
            held.split_whitespace().eq(["new1", "new2"])
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released program: make test-upgrade"]
async fn a_cluster_is_upgraded_node_by_node() {
    let released = std::env::var_os("MAINSTEM_RELEASED").expect("MAINSTEM_RELEASED names the released program");
    let released = PathBuf::from(released);
    let seed = seed("a_cluster_is_upgraded_node_by_node");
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

    for (i, program) in [(0, None), (1, None), (1, Some(released)), (1, None)] {
        restart_with(&mut cluster, i, program).await;
        more().await;
    }
    let version = async |i: usize| cluster[i].api().await.info().await.unwrap().cluster_version;
    assert_eq!(version(0).await, 1, "one node does not know the next version");
    administer(&cluster, "mixed").await;
    // The released program would take it for a purge of everything, and so would an entry of level 1.
    for server in cluster.addresses() {
        let mut config = ClientConfig::new([server.clone()]);
        (config.learn_nodes, config.retry_for) = (false, Duration::ZERO);
        let removed = Client::new(config).unwrap().delete_message("mixed", 0, 6).await;
        assert!(removed.is_err(), "{removed:?}");
        assert_eq!(ok(&server, "sub mixed --raw -q").split_whitespace().count(), 2);
    }

    restart_with(&mut cluster, 2, None).await;
    let version = async |i: usize| cluster[i].api().await.info().await.unwrap().cluster_version;
    until("the new version is in force", async || {
        version(0).await == CLUSTER_VERSION
    })
    .await;
    more().await;
    administer(&cluster, "upgraded").await;

    let counts = crowd.stop().await;
    let tally = verify::at_every_node(&cluster, &history, &names).await;
    let tally = tally.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}\n{counts}"));
    println!("{tally:?}\n{counts}");
}
