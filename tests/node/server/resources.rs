//! A node that runs short of disk space or file descriptors.

use mainstem::client::{Client, ClientConfig, Message};

use super::faults::has_alarm;
use crate::harness::{Node, Options, random_bytes, until};

/// The purged stream is a twentieth of every file, in payload files and then in blob files.
#[tokio::test(flavor = "multi_thread")]
async fn small_purge_frees_space_on_full_disk() {
    for payload_min in ["0", "8MiB"] {
        let options = Options::faulty()
            .flag("--storage-min-free", "32MiB")
            .flag("--storage-payload-min", payload_min)
            .flag("--storage-flush-interval", "100ms")
            .flag("--storage-flush-min", "0")
            .flag("--storage-reclaim-interval", "200ms");
        let node = Node::start(options).await;
        let (api, client) = (
            node.api().await,
            Client::new(ClientConfig::new([node.client_addr()])).unwrap(),
        );
        let streams = [("small", random_bytes(25_000)), ("large", random_bytes(475_000))];
        for (stream, _) in &streams {
            api.create_simple(stream, 1).await;
        }
        for (stream, payload) in streams.iter().cycle().take(60) {
            client
                .publish(stream, vec![Message::new(*stream, payload.clone())], None)
                .await
                .unwrap();
        }
        node.wait_for_log_purge().await;
        let is_low = async || has_alarm(&api.info().await.unwrap(), "disk_low");
        node.faults("space 30000000");
        until("space is low", async || is_low().await).await;
        // The alarm clears at 40 MiB.
        node.faults(&format!("space {}", (40 << 20) - 300_000));
        node.cli_output("stream purge small --yes");
        until("the purged space is free", async || !is_low().await).await;
        assert_eq!(api.read_all("large").await.unwrap().len(), 30);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_leave_file_descriptors_for_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let (script, program) = (dir.path().join("script"), dir.path().join("limited"));
    let binary = crate::harness::binary();
    std::fs::write(&script, format!("#!/bin/sh\nulimit -n 300\nexec {binary:?} \"$@\"\n")).unwrap();
    // Another process creates the executable, because a concurrent fork could keep it open for writing.
    assert!(
        std::process::Command::new("install")
            .args([&script, &program])
            .status()
            .unwrap()
            .success()
    );
    let mut options = Options::plain()
        .flag("--storage-payload-min", "0")
        .flag("--storage-blob-file", "1MiB");
    options.program = Some(program);
    let node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(tokio::net::TcpStream::connect(node.client_addr()).await.unwrap());
    }
    for n in 1..=6 {
        super::faults::publish(&api, n, 600_000).await.unwrap();
    }
    assert!(node.has_logged(&["allows only 150 connections"]), "{}", node.log());
}
