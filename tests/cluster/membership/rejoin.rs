//! Nodes that wait to join their cluster, and nodes that rejoin with an empty or a removed data directory.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixDatagram};
use tokio::time::timeout;

use crate::harness::{Cluster, Node, Options, TIMEOUT, cli, until};

async fn run(node: &Node, line: &str) {
    until(line, async || {
        let output = cli(&node.client_addr(), node.place(), line).output().unwrap();
        output.status.success()
    })
    .await;
}

async fn wait_for_three_voters(cluster: &mut Cluster) {
    until("the catalog leader has two more voters", async || {
        cluster[0]
            .cli_output("node ls --json")
            .matches(r#""meta_role": "voter""#)
            .count()
            == 2
    })
    .await;
    cluster.wait().healthy().await;
}

async fn exchange(address: &str, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    response
}

async fn notification(systemd: &UnixDatagram) -> String {
    let mut buffer = [0; 4096];
    let length = timeout(TIMEOUT, systemd.recv(&mut buffer)).await.unwrap().unwrap();
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_node_tells_clients_and_systemd_why() {
    let mut cluster = Cluster::planned(2, &[0], Options::plain());
    let reason = format!("no response from {}", cluster[1].peer_addr());
    let first = &mut cluster[0];
    let (address, nats) = (first.reserve_address(), first.reserve_address());
    let socket = first.place().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    first.set_client_listen(&address);
    first.options.flags.extend(["--nats-listen".into(), nats.clone()]);
    first
        .options
        .env
        .push(("NOTIFY_SOCKET".into(), socket.display().to_string()));
    first.launch();

    let mut message = notification(&systemd).await;
    while !message.contains(&reason) {
        message = notification(&systemd).await;
    }
    assert!(message.starts_with("READY=1\nSTATUS="), "{message}");
    let api = first.api().await;
    let failure = api.info().await.unwrap_err();
    assert!(failure.message.contains(&reason), "{failure:?}");
    assert_eq!(failure.retry, "did_not_happen");
    let page = exchange(&address, "GET / HTTP/1.0\r\n\r\n").await;
    assert!(page.contains(" 503 ") && page.contains(&reason), "{page}");
    let error = exchange(&nats, "").await;
    assert!(error.starts_with("-ERR") && error.contains(&reason), "{error}");

    cluster[1].launch();
    while !notification(&systemd).await.contains("serving clients") {}
    until("the rejected client is served", async || api.info().await.is_ok()).await;
    async_nats::connect(nats).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_rejoins_only_when_no_data_is_at_risk() {
    let mut options = Options::plain();
    options.env.push(("MAINSTEM_REJOIN".into(), "true".into()));
    let mut cluster = Cluster::planned(3, &[0], options);
    let address = cluster[2].reserve_address();
    cluster[2].set_client_listen(&address);
    cluster[2].options.flags.extend(["--tags".into(), "disk=weak".into()]);
    cluster.start_all().await;
    cluster.voters_are(3).await;
    run(&cluster[0], "stream create kept --replicas 3").await;
    run(&cluster[0], "pub kept survivor").await;
    run(
        &cluster[0],
        "stream create single --replicas 1 --placement tag:disk=weak",
    )
    .await;

    // The lost disk had the only replica of a stream.
    cluster.kill(2).await;
    cluster.wipe(2);
    cluster[2].launch();
    let refusal = ["cannot be removed yet", "single/0"];
    until("the join is refused", async || cluster[2].has_logged(&refusal)).await;
    until("clients get the remedy", async || {
        let message = cluster[2].api().await.info().await.unwrap_err().message;
        assert!(
            !message.contains("single"),
            "an unauthenticated client sees a stream name: {message}"
        );
        message.contains("mainstem node remove node-3 --force --accept-loss")
    })
    .await;
    cluster[0].cli_output("stream rm single --now --yes");
    cluster[2].ready().await;
    wait_for_three_voters(&mut cluster).await;

    // A removal lasts until the node is started again.
    run(&cluster[0], "node remove node-3 --force --yes").await;
    until("the node detects its removal", async || {
        cluster[2].monitor("/readyz").await.contains("removed")
    })
    .await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!cluster[2].has_logged(&["rejoining as a new node"]));
    cluster.kill(2).await;
    cluster[2].launch();
    until("the node rejoins", async || {
        cluster[2].has_logged(&["joined the cluster"])
    })
    .await;
    cluster[2].ready().await;
    wait_for_three_voters(&mut cluster).await;
    assert!(
        cluster[2]
            .cli_output("sub kept --consistency local")
            .contains("survivor")
    );
    let mut entries = std::fs::read_dir(cluster[2].data()).unwrap();
    assert!(
        entries.any(|entry| entry.unwrap().path().join("IDENTITY").exists()),
        "the old data must be kept"
    );

    // The founder has the only replica of some empty groups, which no client depends on.
    cluster.kill(0).await;
    until("health reports no lost quorum", async || {
        let health = cluster[1].cli_output("cluster health");
        health.contains("node-1 is not responding") && !health.contains("no quorum")
    })
    .await;
}
