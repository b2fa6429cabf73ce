//! Streams that transform the subjects of published messages.

use std::time::Duration;

use mainstem::client::proto::{StreamSpec, SubjectTransform};
use mainstem::client::{Client, ClientConfig, Expect, Message, Start};

use crate::harness::{Cluster, Options};

fn spec(shards: u32) -> StreamSpec {
    StreamSpec {
        name: "s".into(),
        subjects: vec!["in.>".into(), "out.>".into()],
        shards,
        replicas: 3,
        transform: Some(SubjectTransform {
            filter: "in.*.*".into(),
            subject: "out.by-*.*".into(),
        }),
        ..StreamSpec::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transformed_subject_determines_the_shard() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = Client::new(ClientConfig::new(cluster.addresses())).unwrap();
    let refused = client.create_stream(spec(4)).await.unwrap_err();
    assert_eq!(refused.reason, "BAD_SPEC", "a wildcard must be a whole token");
    let mut spec = spec(4);
    spec.transform.as_mut().unwrap().subject = "out.all.*.*".into();
    client.create_stream(spec).await.unwrap();

    // Retried batches are deduplicated by their content before the transform.
    let publisher = client
        .publisher("s")
        .linger(Duration::from_millis(5))
        .open()
        .await
        .unwrap();
    let mut acks = Vec::new();
    for n in 0..3_000 {
        let message = Message::new(format!("in.{}.{}", n % 10, n % 7), n.to_string());
        acks.push(publisher.publish(&message).await.unwrap());
        if n % 1_000 == 500 {
            let victim = n / 1_000;
            cluster.kill(victim).await;
            cluster.nodes[victim].restart().await;
        }
    }
    for ack in acks {
        ack.await.unwrap();
    }
    cluster.wait().healthy().await;
    let mut reader = client
        .reader("s")
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    let mut last = std::collections::BTreeMap::new();
    let mut count = 0;
    while let Some(message) = reader.next().await.unwrap() {
        assert!(message.subject.starts_with("out.all."), "{}", message.subject);
        last.insert(message.subject, (message.shard, message.payload));
        count += 1;
    }
    assert_eq!((count, last.len()), (3_000, 70));
    for (subject, (shard, payload)) in &last {
        let found = client.get_last_by_subject("s", subject).await.unwrap();
        assert_eq!((found.shard, &found.payload), (*shard, payload), "{subject}");
    }
    let shards: std::collections::BTreeSet<_> = last.values().map(|(shard, _)| shard).collect();
    assert_eq!(shards.len(), 4);

    // Unary publishes are transformed too. A condition can name the transformed subject.
    let last = client.get_last_by_subject("s", "out.all.3.3").await.unwrap();
    let expect = |sequence| Some(Expect::subject_last_sequence("out.all.3.3", sequence));
    let message = || vec![Message::new("in.3.3", "x")];
    let error = client
        .publish("s", message(), expect(last.sequence + 1))
        .await
        .unwrap_err();
    assert_eq!(error.actual, Some(last.sequence));
    let ack = client.publish("", message(), expect(last.sequence)).await.unwrap();
    assert_eq!(ack[0].shard, last.shard);
    // A condition can also name the original subject.
    let last = client.get_last_by_subject("s", "out.all.3.3").await.unwrap();
    let expect = |sequence| Some(Expect::subject_last_sequence("in.3.3", sequence));
    let error = client.publish("s", message(), expect(0)).await.unwrap_err();
    assert_eq!(error.actual, Some(last.sequence));
    let ack = client.publish("s", message(), expect(last.sequence)).await.unwrap();
    assert_eq!(ack[0].shard, last.shard);
    let plain = client
        .publish("s", vec![Message::new("in.3", "x")], None)
        .await
        .unwrap();
    let stored = client
        .get_by_sequence("s", plain[0].shard, plain[0].sequence.unwrap())
        .await
        .unwrap();
    assert_eq!(stored.subject, "in.3", "a subject that does not match is unchanged");
    let long = format!("in.{}.a", "x".repeat(2_039));
    let error = client
        .publish("s", vec![Message::new(long, "x")], None)
        .await
        .unwrap_err();
    assert_eq!(error.reason, "BAD_MESSAGE");
}
