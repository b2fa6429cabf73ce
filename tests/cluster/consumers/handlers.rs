//! Handlers of the Rust client.

use std::time::Duration;

use mainstem::client::{Client, Message};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::harness::{Node, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn slow_handler_keeps_its_message_and_its_error_is_stored() {
    let node = Node::start(Options::plain()).await;
    for line in [
        "stream create s",
        "consumer create s w --sharing keyed --ack-wait 2s --max-deliver 1",
        "pub s a",
        "pub s b",
    ] {
        node.cli_output(line);
    }
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let (mut consumer, calls) = (client.consumer("s", "w").open().await.unwrap(), Mutex::new(Vec::new()));
    let work = consumer.run(4, async |message| {
        calls.lock().push(message.sequence);
        tokio::time::sleep(Duration::from_secs(if message.sequence == 1 { 5 } else { 0 })).await;
        calls.lock().push(message.sequence);
        if message.sequence == 1 {
            Ok(())
        } else {
            Err("bank is down")
        }
    });
    tokio::select! {
        end = work => panic!("{end:?}"),
        () = until("both messages are handled", async || calls.lock().len() >= 4) => {}
    }
    consumer.close().await.unwrap();
    assert_eq!(*calls.lock(), [1, 1, 2, 2]);
    assert!(node.cli_output("consumer dlq ls s w").contains("bank is down"));
}

#[tokio::test(flavor = "multi_thread")]
async fn output_stores_the_results_of_a_redelivered_message_once() {
    let node = Node::start(Options::plain()).await;
    for line in ["stream create s", "stream create t", "consumer create s w", "pub s a"] {
        node.cli_output(line);
    }
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let hour = Duration::from_hours(1);
    let consumer = client.consumer("s", "w").open().await.unwrap();
    let error = consumer.output("t", hour).await.unwrap_err();
    assert!(
        error.message.contains("stream edit t --duplicate-window 3630s"),
        "{error}"
    );
    consumer.close().await.unwrap();
    node.cli_output("stream edit t --duplicate-window 3630s");

    for duplicates in [vec![false], vec![true, false]] {
        node.cli_output("consumer reset s w --from beginning --yes");
        let mut consumer = client.consumer("s", "w").open().await.unwrap();
        let output = consumer.output("t", hour).await.unwrap();
        let input = consumer.next().await.unwrap().unwrap();
        // The Python client's test expects the same ID.
        let digest = Sha256::digest(format!("s/w/0/1/{}", input.append_time_us));
        let prefix = u128::from_be_bytes(digest[..16].try_into().unwrap());
        let results = vec![Message::new("t", "result"); duplicates.len()];
        let acks = output.publish_and_ack(input, results).await.unwrap();
        assert_eq!(Vec::from_iter(acks.iter().map(|ack| ack.duplicate)), duplicates);
        consumer.close().await.unwrap();
        assert_eq!(client.get_consumer("s", "w").await.unwrap().shards[0].ack_floor, 2);
        let stored = node.cli_output("stream get t 1 --format json");
        assert!(stored.contains(&format!("{prefix:032x}-0")), "{stored}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_output_stops_the_worker_and_costs_no_attempt() {
    let node = Node::start(Options::plain()).await;
    for line in [
        "stream create s",
        "stream create t --duplicate-window 1h",
        "consumer create s w --max-deliver 1",
        "pub s a",
        "pub s b",
    ] {
        node.cli_output(line);
    }
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let mut consumer = client.consumer("s", "w").open().await.unwrap();
    let output = consumer.output("t", Duration::from_secs(60)).await.unwrap();
    node.cli_output("stream rm t --yes");
    let input = consumer.next().await.unwrap().unwrap();
    let error = output.publish_and_ack(input, vec![Message::new("t", "x")]).await;
    assert_eq!(consumer.next().await.unwrap_err().reason, error.unwrap_err().reason);
    consumer.close().await.unwrap();
    let again = client.pull("s", "w", 2, Duration::ZERO).await.unwrap();
    assert_eq!(Vec::from_iter(again.iter().map(|one| one.attempt)), [1, 1]);
}
