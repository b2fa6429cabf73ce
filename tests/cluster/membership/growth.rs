//! Streams that name no number of replicas gain them as the cluster grows.

use std::sync::atomic::{AtomicBool, Ordering};

use mainstem::client::{Client, ClientConfig, Message};

use crate::harness::{Cluster, Options, until};
use crate::nats::{config, jetstream, with_listener};

#[tokio::test(flavor = "multi_thread")]
async fn first_disk_can_be_lost_after_growth_under_load() {
    let mut cluster = Cluster::found(with_listener(Options::plain())).await;
    for line in [
        "stream create orders",
        "kv create settings",
        "kv put settings colour red",
        "lock nightly -- true",
    ] {
        cluster[0].cli_output(line);
    }
    jetstream(&cluster[0])
        .await
        .create_stream(config("nats", 1))
        .await
        .unwrap();
    let client = Client::new(ClientConfig::new([cluster[0].client_addr()])).unwrap();
    let has_grown = AtomicBool::new(false);
    let publish = async {
        let mut acknowledged = Vec::new();
        while !has_grown.load(Ordering::Relaxed) {
            let number = acknowledged.len().to_string();
            let message = Message::new("orders", number.clone()).with_message_id(number.clone());
            client.publish("orders", vec![message], None).await.unwrap();
            acknowledged.push(number);
        }
        acknowledged
    };
    let grow = async {
        cluster.join().await;
        cluster.join().await;
        cluster.voters_are(3).await;
        until("every stream has three replicas", async || {
            let streams = client.list_streams("").await.unwrap();
            assert_eq!(streams.len(), 4);
            streams.iter().all(|stream| stream.spec.as_ref().unwrap().replicas == 3)
        })
        .await;
        cluster.wait().settled().await;
        cluster.wait().healthy().await;
        has_grown.store(true, Ordering::Relaxed);
    };
    let (acknowledged, ()) = tokio::join!(publish, grow);

    cluster.kill(0).await;
    cluster.wipe(0);
    let survivor = &cluster[1];
    assert!(
        survivor
            .cli_output("sub orders --raw -q")
            .lines()
            .eq(acknowledged.iter().map(String::as_str))
    );
    assert_eq!(survivor.cli_output("kv get settings colour").trim(), "red");
    let nats = jetstream(survivor).await;
    let stream = nats.create_stream(config("nats", 1)).await.unwrap();
    assert_eq!(stream.cached_info().config.num_replicas, 1);
}
