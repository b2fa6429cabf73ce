//! Atomic publishes across several subjects, with node failures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, ClientConfig, Expectations, Message, Start};
use rand::RngExt as _;

use crate::harness::{Cluster, Node, Options};

const ACCOUNTS: usize = 5;
const EACH: i64 = 100;

fn client_of(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

fn account(n: usize) -> String {
    format!("bank.{n}")
}

/// Transfers money between random accounts until `ended` is set. Each transfer is conditional on the balances that it
/// read.
async fn transfer(client: Client, ended: Arc<AtomicBool>) -> u64 {
    let (mut done, mut rng) = (0, crate::harness::rng());
    while !ended.load(Ordering::Relaxed) {
        let from = rng.random_range(0..ACCOUNTS);
        let to = (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let mut expect = Expectations::new();
        let mut messages = Vec::new();
        for (place, sum) in [(from, -1), (to, 1)] {
            let Ok(last) = client.get_last_by_subject("bank", &account(place)).await else {
                break;
            };
            let has: i64 = std::str::from_utf8(&last.payload).unwrap().parse().unwrap();
            expect = expect.subject(account(place), last.sequence);
            messages.push(Message::new(account(place), (has + sum).to_string()));
        }
        if messages.len() == 2 && client.publish_atomic("bank", messages, expect).await.is_ok() {
            done += 1;
        }
    }
    done
}

#[tokio::test(flavor = "multi_thread")]
async fn atomic_transfers_preserve_the_total_balance() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let spec = StreamSpec {
        name: "bank".into(),
        replicas: 3,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let first = (0..ACCOUNTS).map(|n| Message::new(account(n), EACH.to_string()));
    let acks = client.publish_atomic("bank", first.collect(), Expectations::new().last_sequence(0));
    assert_eq!(acks.await.unwrap().len(), ACCOUNTS);
    let ended = Arc::new(AtomicBool::new(false));
    let workers = (0..6).map(|_| tokio::spawn(transfer(client.clone(), ended.clone())));
    let workers: Vec<_> = workers.collect();
    for victim in 0..3 {
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.kill(victim).await;
        tokio::time::sleep(Duration::from_millis(700)).await;
        cluster.nodes[victim].restart().await;
        cluster.wait().healthy().await;
    }
    ended.store(true, Ordering::Relaxed);
    let mut done = 0;
    for worker in workers {
        done += worker.await.unwrap();
    }
    let mut reader = client
        .reader("bank")
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    let mut has = [0; ACCOUNTS];
    let mut count = 0;
    while let Some(message) = reader.next().await.unwrap() {
        let place: usize = message.subject.strip_prefix("bank.").unwrap().parse().unwrap();
        has[place] = std::str::from_utf8(&message.payload).unwrap().parse().unwrap();
        count += 1;
        if count >= ACCOUNTS && (count - ACCOUNTS).is_multiple_of(2) {
            assert_eq!(
                has.iter().sum::<i64>(),
                EACH * ACCOUNTS as i64,
                "after {}",
                message.sequence
            );
        }
    }
    let transfers = (count - ACCOUNTS) as u64 / 2;
    assert!(
        done > 20 && transfers >= done,
        "{done} of {transfers} were acknowledged"
    );
    assert!(
        transfers <= done + 30,
        "{done} of {transfers} were acknowledged; too many had an unknown outcome"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn atomic_publishes_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    says("stream create s");
    let file = node.place().join("orders.jsonl");
    std::fs::write(
        &file,
        "{\"subject\":\"s.a\",\"payload\":\"1\"}\n{\"subject\":\"s.b\",\"payload\":\"2\"}\n",
    )
    .unwrap();
    let publish = format!("pub s --atomic --jsonl --file {}", file.display());
    let said = says(&format!("{publish} --expect-subject s.a=0 --expect-subject s.b=0"));
    assert!(said.contains("stored 2 messages: shard 0, sequences 1 to 2"), "{said}");
    let said = says(&format!("{publish} --expect-subject s.a=1 --expect-subject s.b=1"));
    assert!(said.contains("subject \"s.b\" is 2, not 1"), "{said}");
    let ids = format!("{publish} --msg-id batch-7-{{n}}");
    assert!(says(&ids).contains("sequences 3 to 4"));
    assert!(says(&ids).contains("duplicates"));
    let said = says("pub s x --atomic --msg-id batch-7-1 --subject s.a");
    assert!(said.contains("duplicates"), "{said}");
    says("stream create wide --shards 8");
    std::fs::write(
        &file,
        (0..30)
            .map(|n| format!("{{\"subject\":\"wide.{n}\"}}\n"))
            .collect::<String>(),
    )
    .unwrap();
    let said = says(&format!("pub wide --atomic --jsonl --file {}", file.display()));
    assert!(said.contains("SEVERAL_SHARDS"), "{said}");
}
