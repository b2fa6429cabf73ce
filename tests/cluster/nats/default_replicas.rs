//! The cluster's default number of replicas, through NATS, the CLI and the Rust client.

use mainstem::client::{Client, ClientConfig, StreamConfig};

use super::{config, jetstream, with_listener};
use crate::harness::{Cluster, Options, cli};

#[tokio::test(flavor = "multi_thread")]
async fn default_applies_only_to_new_streams_without_a_number() {
    let mut cluster = Cluster::start(3, with_listener(Options::plain().flag("--default-replicas", "2"))).await;
    cluster.wait().settled().await;
    let node = &cluster[1];
    let client = Client::new(ClientConfig::new([node.client_addr()])).unwrap();
    let nats = jetstream(node).await;
    let replicas = async |name: &str| client.get_stream(name).await.unwrap().spec.unwrap().replicas;
    node.cli_output("stream create explicit --replicas 1");
    for default in [2, 1] {
        let shown: serde_json::Value =
            serde_json::from_str(&node.cli_output("cluster settings --format json")).unwrap();
        assert_eq!(shown["settings"]["default_replicas"], default);
        for line in ["stream create cli", "kv create bucket", "stream create explicit"] {
            node.cli_output(line);
        }
        client.create_stream(StreamConfig::new("rust").build()).await.unwrap();
        nats.create_stream(config("nats", 0)).await.unwrap();
        nats.update_stream(config("nats", 0)).await.unwrap();
        for name in ["cli", "KV_bucket", "rust", "nats"] {
            assert_eq!(replicas(name).await, 2, "{name}");
        }
        assert_eq!(replicas("explicit").await, 1);
        node.cli_output("cluster set default-replicas=1");
    }
    node.cli_output("stream create later");
    assert_eq!(replicas("later").await, 1);
    for (line, error) in [
        ("stream create cli --replicas 3", "STREAM_DIFFERS"),
        ("cluster set default-replicas=0", "1-7"),
        ("cluster set default-replicas=8", "1-7"),
    ] {
        let output = cli(&node.client_addr(), node.place(), line).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(error), "{output:?}");
    }
}
