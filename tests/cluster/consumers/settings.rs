//! Consumer start positions, delivery options and listing, and direct message lookups.

use std::time::Duration;

use futures_util::StreamExt as _;
use mainstem::client::proto::get_request::By;
use mainstem::client::proto::{ConsumerSpec, GetBySequence};
use mainstem::client::{Client, ClientError};
use serde_json::Value;

use crate::consumers::{client_of, number, publish, spec, stream};
use crate::harness::{Node, Options, cli};

/// Starts a node whose stream `jobs` holds the numbers 0 to 9.
async fn with_ten() -> (Node, Client) {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    publish(&client, 0..10).await;
    (node, client)
}

/// Runs a command that prints JSON lines, and returns the sequences of the messages.
fn sequences(node: &Node, line: &str) -> Vec<u64> {
    let out = cli(&node.client_addr(), node.place(), line).output().unwrap();
    assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
    let sequence = |line: &str| {
        serde_json::from_str::<Value>(line).unwrap()["sequence"]
            .as_u64()
            .unwrap()
    };
    String::from_utf8(out.stdout).unwrap().lines().map(sequence).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_starts_at_the_requested_position() {
    let (node, client) = with_ten().await;
    let last = client.get_by_sequence("jobs", 0, 10).await.unwrap();
    let after = std::time::UNIX_EPOCH + Duration::from_micros(last.append_time_us + 1);
    let after = humantime::format_rfc3339_micros(after).to_string();
    node.cli_output("consumer create jobs new --from new");
    publish(&client, 10..12).await;
    for (name, from) in [("time", after.as_str()), ("last", "last-3"), ("sequence", "9")] {
        node.cli_output(&format!("consumer create jobs {name} --from {from}"));
    }
    for (name, first) in [("new", 11), ("time", 11), ("last", 10), ("sequence", 9)] {
        let got = sequences(&node, &format!("consume jobs {name} --ack --jsonl"));
        assert_eq!(got, (first..=12).collect::<Vec<_>>(), "{name}");
    }
    node.cli_output("consumer edit jobs last --max-deliver 7");
    let edited = client.get_consumer("jobs", "last").await.unwrap();
    assert_eq!(edited.spec.unwrap().max_deliver, 7);
    let listed = node.cli_output("consumer ls jobs");
    assert!(
        ["new", "time", "last"].iter().all(|name| listed.contains(name)),
        "{listed}"
    );
    assert_eq!(node.cli_output("consumer report jobs"), listed);
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_only_consumer_receives_no_payloads() {
    let (_node, client) = with_ten().await;
    let headers = ConsumerSpec {
        headers_only: true,
        ack_wait_us: None,
        ..spec("headers")
    };
    client.create_consumer("jobs", headers).await.unwrap();
    let fetched = client.pull("jobs", "headers", 2, Duration::ZERO);
    let fetched = fetched.await.unwrap().into_iter().map(|one| one.message);
    let fetched: Vec<_> = fetched
        .map(|message| (message.subject, message.payload.len()))
        .collect();
    assert_eq!(fetched, [("jobs.0".to_owned(), 0), ("jobs.1".to_owned(), 0)]);
    let consumer = client.consumer("jobs", "headers").open().await.unwrap();
    let rest = consumer.take(8).map(Result::unwrap);
    let rest: Vec<_> = rest
        .map(|message| (message.sequence, message.payload.len()))
        .collect()
        .await;
    assert_eq!(rest, (3..=10).map(|sequence| (sequence, 0)).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn in_progress_ack_prevents_redelivery() {
    let (_node, client) = with_ten().await;
    let one = ConsumerSpec {
        filters: vec!["jobs.5".into()],
        ..spec("slow")
    };
    client.create_consumer("jobs", one).await.unwrap();
    let mut consumer = client.consumer("jobs", "slow").open().await.unwrap();
    let message = consumer.next().await.unwrap().unwrap();
    // Longer than the ack wait.
    for _ in 0..20 {
        message.in_progress();
        let again = tokio::time::timeout(Duration::from_millis(200), consumer.next());
        assert!(again.await.is_err());
    }
    let again = consumer.next().await.unwrap().unwrap();
    assert_eq!((number(&again.payload), again.attempt()), (5, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn get_by_subject_and_in_batches() {
    let (node, client) = with_ten().await;
    let by = |sequence| By::Sequence(GetBySequence { shard: 0, sequence });
    let found = client.get_many("jobs", vec![by(3), by(99), by(1)]).await.unwrap();
    let found = found.into_iter().map(|one| one.map(|message| number(&message.payload)));
    let found: Vec<_> = found
        .map(|one| one.map_err(|error: ClientError| error.reason))
        .collect();
    assert_eq!(found, [Ok(2), Err("NOT_RETAINED".into()), Ok(0)]);
    assert_eq!(sequences(&node, "stream get jobs 4 2"), [4, 2]);
    let lasts = "stream get jobs --last-by-subject jobs.1 --last-by-subject jobs.5";
    assert_eq!(sequences(&node, lasts), [9, 6]);
    assert!(
        node.cli_output("stream get jobs 3 --next-by-subject jobs.1")
            .starts_with('8')
    );
    assert!(
        node.cli_output("stream get jobs --next-by-subject jobs.1")
            .starts_with('1')
    );
    let partly = cli(&node.client_addr(), node.place(), "stream get jobs 1 99 2")
        .output()
        .unwrap();
    let lines = String::from_utf8(partly.stdout).unwrap().lines().count();
    assert_eq!((lines, partly.status.success()), (2, false));
}
