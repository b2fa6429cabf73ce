//! A client stays away from an unrelated cluster at one of its addresses.

use std::time::Duration;

use mainstem::client::{Client, ClientConfig, Message, StreamConfig};

use crate::harness::{Node, Options};

#[tokio::test(flavor = "multi_thread")]
async fn client_does_not_move_to_an_unrelated_cluster() {
    let (mut own, other) = tokio::join!(Node::start(Options::plain()), Node::start(Options::plain()));
    let message = || vec![Message::new("s", "x")];
    for node in [&own, &other] {
        node.cli_output("stream create s");
        node.cli_output("pub s first");
    }
    let mut clients = Vec::new();
    for learn_nodes in [true, false] {
        let mut config = ClientConfig::new([own.client_addr(), other.client_addr()]);
        (config.learn_nodes, config.retry_for) = (learn_nodes, Duration::from_millis(100));
        let client = Client::new(config).unwrap();
        client.publish("s", message(), None).await.unwrap();
        clients.push(client);
    }
    own.set_client_listen(&own.client_addr());
    own.kill9().await;
    for client in &clients {
        assert!(client.get_by_sequence("s", 0, 1).await.is_err());
        assert!(client.publish("s", message(), None).await.is_err());
        assert!(client.create_stream(StreamConfig::new("t").build()).await.is_err());
        assert!(client.delete_stream("s", None).await.is_err());
    }
    let unrelated = Client::connect(&other.client_addr()).await.unwrap();
    assert_eq!(unrelated.get_last_by_subject("s", "s").await.unwrap().payload, "first");
    own.restart().await;
    for client in &clients {
        crate::harness::until("the client is back", async || {
            client.get_by_sequence("s", 0, 3).await.is_ok()
        })
        .await;
    }
}
