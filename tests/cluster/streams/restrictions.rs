//! Stream restrictions such as sealing. They apply on every node as soon as the command returns.

use std::time::Duration;

use mainstem::client::proto::{self, DiscardPolicy, Limits, StreamSpec};
use mainstem::client::{Client, ClientConfig, ClientError, Message, Purge, RetryClass};

use crate::harness::{Cluster, Node, Options, until};

fn client_of(address: String) -> Client {
    Client::new(ClientConfig::new(vec![address])).unwrap()
}

/// Publishes until a permanent rejection. Returns the number of stored messages and the error.
async fn fill(client: Client, subject: String) -> (u64, ClientError) {
    let mut stored = 0;
    loop {
        let message = Message::new(subject.as_str(), "x").with_message_id(format!("{subject}-{stored}"));
        match client.publish("s", vec![message], None).await {
            Ok(_) => stored += 1,
            Err(error) if error.retry == RetryClass::CannotWork => return (stored, error),
            Err(_) => {}
        }
    }
}

async fn messages(client: &Client) -> u64 {
    let stream = client.get_stream("s").await.unwrap();
    stream.shards.iter().map(|shard| shard.messages).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn sealed_stream_never_changes() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let clients: Vec<Client> = cluster.addresses().into_iter().map(client_of).collect();
    let spec = StreamSpec {
        name: "s".into(),
        shards: 2,
        replicas: 3,
        limits: Some(Limits {
            max_age_us: Some(4_000_000),
            ..Limits::default()
        }),
        ..StreamSpec::default()
    };
    clients[0].create_stream(spec).await.unwrap();
    let writers = (0..6).map(|n| tokio::spawn(fill(clients[n % 3].clone(), format!("s.{n}"))));
    let writers: Vec<_> = writers.collect();
    until("messages are stored", async || messages(&clients[0]).await >= 30).await;
    let seal = |sealed| StreamSpec {
        name: "s".into(),
        sealed,
        ..StreamSpec::default()
    };
    let sealed = clients[1].update_stream(seal(true), vec!["sealed".into()], None).await;
    assert!(sealed.unwrap().spec.unwrap().sealed);
    let there = messages(&clients[2]).await;
    let mut stored = 0;
    for writer in writers {
        let (count, error) = writer.await.unwrap();
        assert_eq!(error.reason, "STREAM_SEALED");
        stored += count;
    }
    assert_eq!(there, stored);
    assert!(stored > 0);

    // Wait until every message is older than `max_age`.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.kill(0).await;
    cluster.nodes[0].restart().await;
    cluster.wait().healthy().await;
    for address in cluster.addresses() {
        let client = client_of(address);
        assert_eq!(messages(&client).await, stored);
        for purge in [
            Purge::default(),
            Purge {
                before_sequence: Some(2),
                ..Purge::default()
            },
        ] {
            let error = client.purge_stream("s", purge).await.unwrap_err();
            assert_eq!(
                (error.reason.as_str(), error.retry),
                ("STREAM_SEALED", RetryClass::CannotWork)
            );
        }
        let error = client.delete_message("s", 0, 1).await.unwrap_err();
        assert_eq!(error.reason, "STREAM_SEALED");
        let error = client
            .publish("s", vec![Message::new("s", "x")], None)
            .await
            .unwrap_err();
        assert_eq!(error.reason, "STREAM_SEALED");
        let error = client.update_stream(seal(false), vec!["sealed".into()], None).await;
        assert_eq!(error.unwrap_err().reason, "BAD_SPEC");
    }
    clients[0].delete_stream("s", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn full_subject_does_not_block_other_subjects() {
    // Use one node, because a batch that is in flight during a leader change is not split.
    let node = Node::start(Options::plain()).await;
    let client = client_of(node.client_addr());
    let spec = StreamSpec {
        name: "s".into(),
        max_per_subject: 1,
        discard_new_per_subject: true,
        limits: Some(Limits {
            discard: DiscardPolicy::New.into(),
            ..Limits::default()
        }),
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    for strict in [false, true] {
        let publisher = client.publisher("s").linger(Duration::from_millis(20));
        let publisher = publisher.stop_at_failure(strict).open().await.unwrap();
        let mut acks = Vec::new();
        for n in 0..200 {
            // Publish to each subject twice.
            let message = Message::new(format!("s.{strict}.{}", n / 2), "x");
            acks.push(publisher.publish(&message).await);
        }
        for (n, ack) in acks.into_iter().enumerate() {
            let outcome = match ack {
                Ok(ack) => ack.await.map(drop),
                Err(error) => Err(error),
            };
            match (n % 2, strict) {
                (0, false) => outcome.unwrap(),
                (1, false) => assert_eq!(outcome.unwrap_err().reason, "SUBJECT_FULL"),
                _ if n == 0 => outcome.unwrap(),
                // With `stop_at_failure`, everything after the first failure is rejected.
                _ => assert!(outcome.is_err()),
            }
        }
    }
    assert_eq!(messages(&client).await, 101);
    let twice = vec![
        Message::new("s.a", "x"),
        Message::new("s.b", "x"),
        Message::new("s.a", "x"),
    ];
    let error = client.publish("s", twice, None).await.unwrap_err();
    assert_eq!(error.reason, "SUBJECT_FULL");
    assert!(error.message.contains("message 2"), "{}", error.message);
    let by = proto::get_request::By::LastBySubject(proto::GetLastBySubject { subject: "s.b".into() });
    assert_eq!(client.get("s", by).await.unwrap_err().reason, "NO_MESSAGE");
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_and_sealing_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    says("stream create s --max-per-subject 2 --discard new-per-subject");
    for subject in ["s.a", "s.a", "s.b"] {
        says(&format!("pub s x --subject {subject}"));
    }
    assert!(says("pub s x --subject s.a").contains("SUBJECT_FULL"));
    assert!(says("stream rmm s 1 --yes").contains("message 1 is removed"));
    assert!(says("stream rmm s 1 --yes").contains("has no message 1"));
    assert!(says("pub s x --subject s.a").contains("sequence 4"));
    assert!(says("stream edit s --discard old").contains("the oldest messages are discarded"));
    says("stream edit s --deny-delete --yes");
    assert!(says("stream rmm s 2 --yes").contains("REMOVAL_DENIED"));
    assert!(says("stream purge s --filter s.b --yes").contains("1 message is removed"));
    let said = says("stream edit s --deny-purge --yes");
    assert!(said.contains("not allowed"), "{said}");
    assert!(says("stream purge s --yes").contains("REMOVAL_DENIED"));
    assert!(says("stream seal s").contains("not confirmed"));
    assert!(says("stream seal s --yes").contains("stream s is sealed"));
    assert!(says("pub s x").contains("STREAM_SEALED"));
    let said = says("stream edit s --max-age 1s --yes");
    assert!(said.contains("the stream is sealed"), "{said}");
    assert!(says("stream edit s --description done").contains("done"));
    says("stream create w --retention work-queue");
    assert!(says("stream seal w --yes").contains("cannot be sealed"));
}
