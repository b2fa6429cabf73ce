//! The membership of closed clusters: admin keys, tokens, and nodes that other machines can reach.

use std::path::Path;

use mainstem::client::ApiKey;
use mainstem::wire::v1::AccessMode;
use tonic::Code;

use crate::harness::{Cluster, Node, Options, cli, until};

fn write_token(dir: &Path) -> String {
    let file = dir.join("token");
    std::fs::write(&file, "a token of the test's own").unwrap();
    file.to_str().unwrap().to_owned()
}

async fn assert_refused(node: &mut Node, code: i32, words: &[&str]) {
    node.launch();
    assert_eq!(node.try_ready().await.unwrap_err().code(), Some(code), "{}", node.log());
    assert!(node.has_logged(words), "{}", node.log());
}

async fn stop(node: &mut Node) {
    node.term();
    assert!(node.wait_exit().await.success());
}

/// Makes a node's NATS listener reachable from other machines.
fn expose(node: &mut Node) {
    node.options = node
        .options
        .clone()
        .flag("--insecure", "true")
        .flag("--nats-listen", "0.0.0.0:0");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_founder_with_an_admin_key_closes_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::planned(
        3,
        &[0, 1, 2],
        Options::plain().flag("--token-file", &write_token(dir.path())),
    );
    let keys = [ApiKey::generate(), ApiKey::generate()];
    let files = ["admin.key", "recovered.key"].map(|name| cluster[2].place().join(name));
    for (key, file) in keys.iter().zip(&files) {
        std::fs::write(file, key.expose()).unwrap();
    }
    let [admin_file, recovered_file] = files.each_ref().map(|file| file.to_str().unwrap());
    cluster[2].options = cluster[2].options.clone().flag("--admin-key-file", admin_file);
    cluster.start_all().await;
    assert!(cluster[2].has_logged(&["bootstrapping a new cluster"]));
    for node in &cluster.nodes {
        let denied = node.api().await.info().await.unwrap_err();
        assert_eq!(denied.code, Code::Unauthenticated, "{denied:?}");
    }
    cluster.voters_are(3).await;

    // The recovery waits for a quorum, and then applies to every node.
    for i in 0..3 {
        cluster.kill(i).await;
    }
    cluster[0].options = cluster[0].options.clone().flag("--recover-admin", recovered_file);
    cluster[0].restart().await;
    assert!(cluster[0].has_logged(&["cannot recover the admin key yet"]));
    cluster[1].restart().await;
    for key in &keys {
        until("the key is accepted", async || {
            let mut command = cli(&cluster[1].client_addr(), cluster[1].place(), "user ls");
            command
                .env("MAINSTEM_KEY", key.expose())
                .output()
                .unwrap()
                .status
                .success()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_cluster_admits_only_nodes_with_its_generated_token() {
    let mut cluster = Cluster::found(Options::plain()).await;
    cluster.join().await;
    cluster.secure(AccessMode::Closed).await;
    let mut joiner = cluster.joiner(1);
    assert_refused(&mut joiner, 1, &["the cluster is closed", "--token-file"]).await;
    let token = cluster[0].data().join("token");
    joiner.options = joiner.options.clone().flag("--token-file", token.to_str().unwrap());
    joiner.restart().await;
    joiner.api().await.info().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_cluster_gets_its_first_token_node_by_node() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let key = cluster.secure(AccessMode::Closed).await;
    // Earlier releases generated no token.
    for node in &mut cluster.nodes {
        stop(node).await;
        std::fs::remove_file(node.data().join("token")).unwrap();
    }
    assert_refused(&mut cluster[0], 2, &["no cluster token", "--token-optional"]).await;
    for node in &mut cluster.nodes {
        node.options.flags.push("--token-optional".into());
    }
    cluster.start_all().await;

    let token = write_token(cluster[0].place());
    for step in 0..6 {
        let node = &mut cluster[step % 3];
        stop(node).await;
        if step < 3 {
            node.options = node.options.clone().flag("--token-file", &token);
        } else {
            node.options.flags.retain(|flag| flag != "--token-optional");
        }
        node.restart().await;
        until("the node reaches a quorum", async || {
            let mut command = cli(
                &node.client_addr(),
                node.place(),
                &format!("role create r{step} --no-learn"),
            );
            command
                .env("MAINSTEM_KEY", key.expose())
                .output()
                .unwrap()
                .status
                .success()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exposed_node_belongs_only_to_a_closed_cluster() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let mut joiner = cluster.joiner(0);
    expose(&mut joiner);
    assert_refused(&mut joiner, 2, &["cannot join", "nats.listen", "--allow-open"]).await;
    let mut exposed = cluster.nodes.pop().unwrap();
    stop(&mut exposed).await;
    expose(&mut exposed);
    assert_refused(&mut exposed, 2, &["the cluster is open", "The data was not changed"]).await;

    // The node's own catalog still says that the cluster is open.
    let key = cluster.secure(AccessMode::Closed).await;
    exposed.restart().await;
    let open = || {
        let mut command = cli(
            &cluster[0].client_addr(),
            cluster[0].place(),
            "access open --yes --no-learn",
        );
        command.env("MAINSTEM_KEY", key.expose()).output().unwrap()
    };
    let refused = String::from_utf8(open().stderr).unwrap();
    assert!(
        refused.contains("node-3") && refused.contains("--allow-open"),
        "{refused}"
    );

    // A node that missed the change stops when it learns of it.
    stop(&mut exposed).await;
    assert!(open().status.success());
    exposed.launch();
    assert_eq!(exposed.wait_exit().await.code(), Some(2), "{}", exposed.log());
}
