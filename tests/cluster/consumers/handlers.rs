//! Handlers of the Rust client.

use std::time::Duration;

use mainstem::client::current::Client;
use parking_lot::Mutex;

use crate::harness::{Node, Options, until};

#[tokio::test(flavor = "multi_thread")]
async fn slow_handler_keeps_its_message_and_its_error_is_stored() {
    let node = Node::start(Options::plain()).await;
    for line in [
        "stream create s",
        "consumer create s w --sharing keyed --backoff 2s --max-deliver 1",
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
