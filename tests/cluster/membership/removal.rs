//! Concurrent removal of nodes and replicas, some of which have already failed. Every group that still has a majority
//! must stay available.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, ClientConfig, Message};

use crate::harness::{Cluster, Options, TIMEOUT, cli, until};

/// Runs a CLI command, and returns whether it succeeded and its stderr.
async fn run(server: &str, line: &str) -> (bool, String) {
    let mut command = cli(server, env!("CARGO_TARGET_TMPDIR"), line);
    let out = tokio::task::spawn_blocking(move || command.output().unwrap());
    let out = out.await.unwrap();
    (out.status.success(), String::from_utf8(out.stderr).unwrap())
}

fn spec(name: &str, replicas: u32) -> StreamSpec {
    StreamSpec {
        name: name.into(),
        replicas,
        dedicated: true,
        ..StreamSpec::default()
    }
}

/// Each removal alone leaves a majority of the catalog's five voters. All three together do not, unless the membership
/// changes in between.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_node_removals_keep_the_catalog_quorum() {
    let mut cluster = Cluster::start(5, Options::faulty().run("sync-delay-us 50000")).await;
    cluster.wait().settled().await;
    let server = cluster[0].client_addr();
    let lines: Vec<String> = (3..=5).map(|n| format!("node remove node-{n} --force --yes")).collect();
    let removed = join_all(lines.iter().map(|line| run(&server, line))).await;
    println!("{removed:?}");
    let client = Client::new(ClientConfig::new([server])).unwrap();
    let created = client.create_stream(spec("after", 1)).await;
    assert!(created.is_ok(), "{created:?}; {removed:?}");
    // Temporarily rejected removals succeed on retry.
    for (line, (done, said)) in lines.iter().zip(&removed) {
        if !done {
            let again = run(&cluster[0].client_addr(), line).await;
            assert!(again.0, "{line}: {said}; again: {}", again.1);
        }
    }
    client.create_stream(spec("last", 2)).await.unwrap();
}

/// When a stream shrinks just after a node has crashed, it must keep the two live replicas.
#[tokio::test(flavor = "multi_thread")]
async fn streams_shrinking_during_a_crash_stay_available() {
    const STREAMS: usize = 9;
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    for n in 0..STREAMS {
        super::operations::create(&client, spec(&format!("s{n}"), 3)).await;
    }
    cluster.wait().settled().await;
    cluster.kill(2).await;
    let killed = Instant::now();
    let server = cluster[0].client_addr();
    let edits = (0..STREAMS).map(|n| {
        let line = format!("stream edit s{n} --replicas 2 --no-wait");
        let server = server.clone();
        async move { run(&server, &line).await }
    });
    for (done, said) in join_all(edits).await {
        assert!(done, "{said}");
    }
    // Each change either completes, or is aborted and planned again.
    let waits = (0..STREAMS).map(|n| {
        let line = format!("stream edit s{n} --replicas 2 --within 60s");
        let server = server.clone();
        async move { run(&server, &line).await }
    });
    let publishes = (0..STREAMS).map(|n| {
        let client = &client;
        async move {
            let subject = format!("s{n}");
            tokio::time::sleep(Duration::from_secs(12).saturating_sub(killed.elapsed())).await;
            let sent = client.publish(&subject, vec![Message::new(&subject, b"x".to_vec())], None);
            (n, tokio::time::timeout(TIMEOUT, sent).await)
        }
    });
    let (published, waited) = tokio::join!(join_all(publishes), join_all(waits));
    let still: Vec<_> = published
        .iter()
        .filter(|(_, sent)| !matches!(sent, Ok(Ok(_))))
        .collect();
    assert!(still.is_empty(), "{still:?}");
    for (done, said) in waited {
        assert!(done, "{said}");
    }
}

/// Two of three disks are lost. A rescue rebuilds the catalog from the third, and is rejected if a majority could still
/// be restored.
#[tokio::test(flavor = "multi_thread")]
async fn catalog_is_rescued_from_one_node() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    super::operations::create(&client, spec("before", 3)).await;
    cluster.wait().settled().await;
    let sent = client
        .publish("before", vec![Message::new("before", b"x".to_vec())], None)
        .await;
    assert!(sent.is_ok(), "{sent:?}");
    // Wait for all replicas to have the message before the other nodes are lost.
    cluster.wait().settled().await;
    let data = cluster[0].data().display().to_string();
    let rescue = |gone: &str| format!("rescue --data-dir {data} --gone {gone}");
    let (done, said) = run("-", &rescue("n2,n3")).await;
    assert!(!done && said.contains("in use by process"), "{said}");
    for i in [1, 2] {
        cluster.kill(i).await;
        cluster[i].retire();
    }
    cluster.kill(0).await;
    let (done, said) = run("-", &rescue("n3")).await;
    assert!(
        !done && said.contains("node-1 (#1), node-2 (#2) are a majority of its voters"),
        "{said}"
    );
    let (done, said) = run("-", &rescue("n2,n3")).await;
    assert!(done, "{said}");
    let (done, said) = run("-", &(rescue("n2,n3") + " --yes")).await;
    assert!(done, "{said}");

    cluster[0].launch();
    cluster[0].ready().await;
    let server = cluster[0].client_addr();
    for node in ["n2", "n3"] {
        // Retry, because the lost nodes must first lose their catalog votes.
        until("a lost node is removed", async || {
            let (done, said) = run(&server, &format!("node remove {node} --force --accept-loss --yes")).await;
            assert!(done || said.contains("WOULD_BREAK_QUORUM"), "{said}");
            done
        })
        .await;
    }
    let client = Client::new(ClientConfig::new([server.clone()])).unwrap();
    client.create_stream(spec("after", 1)).await.unwrap();
    let sent = client
        .publish("after", vec![Message::new("after", b"y".to_vec())], None)
        .await;
    assert!(sent.is_ok(), "{sent:?}");
    // New ids skip ahead, because the lost nodes may have assigned the next ones.
    let after = client.get_stream("after").await.unwrap();
    assert!(after.shards[0].group_id > 1_000_000, "{after:?}");
    let known = client.list_streams("").await.unwrap();
    let names: Vec<String> = known.into_iter().filter_map(|stream| Some(stream.spec?.name)).collect();
    assert_eq!(names, ["after", "before"]);
}

/// The node still responds to pings, but the removal would leave only one of three catalog replicas working.
#[tokio::test(flavor = "multi_thread")]
async fn voter_with_hung_disk_blocks_a_removal() {
    let mut cluster = Cluster::start(3, Options::faulty()).await;
    cluster.wait().settled().await;
    let server = cluster[0].client_addr();
    cluster[2].faults("sync-delay-us 600000000");
    let (done, said) = run(&server, "node remove node-2 --force --accept-loss --yes").await;
    assert!(!done && said.contains("has a lagging or failed replica"), "{said}");
    assert!(said.contains("WOULD_BREAK_QUORUM"), "{said}");
}
