//! Scheduled messages. Each is delivered exactly once, regardless of node failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mainstem::client::proto::{ConsumerSpec, RetentionPolicy, StreamSpec};
use mainstem::client::{Client, ClientConfig, Message, Start};

use crate::harness::{Cluster, Node, Options, until};
use crate::regions::forwarding::{Region, spec};
use crate::regions::mirrors::two_regions;

fn client_of(addresses: Vec<String>) -> Client {
    Client::new(ClientConfig::new(addresses)).unwrap()
}

/// Returns the stored payloads, grouped by subject and by whether the message is still scheduled.
async fn stored(client: &Client, stream: &str) -> BTreeMap<(String, bool), Vec<String>> {
    let reader = client.reader(stream).from(Start::Beginning).stop_at_tail();
    let mut reader = reader.open().await.unwrap();
    let mut found: BTreeMap<_, Vec<String>> = BTreeMap::new();
    while let Some(message) = reader.next().await.unwrap() {
        let waits = message.headers.iter().any(|(name, _)| name == "Mainstem-Schedule");
        let payload = String::from_utf8(message.payload.to_vec()).unwrap();
        found.entry((message.subject.clone(), waits)).or_default().push(payload);
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_messages_are_delivered_once_across_crashes() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let spec = StreamSpec {
        name: "jobs".into(),
        shards: 2,
        replicas: 3,
        allow_schedules: true,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let (count, begun) = (600, Instant::now());
    let publisher = client.publisher("jobs").open().await.unwrap();
    let mut acks = Vec::new();
    for n in 0..count {
        // Spread the due times over the period in which leaders are killed.
        let delay = Duration::from_millis(3_000 + 20 * n);
        let message = Message::new(format!("jobs.{}", n % 7), n.to_string()).with_delay(delay);
        acks.push(publisher.publish(&message).await.unwrap());
    }
    for ack in acks {
        ack.await.unwrap();
    }
    publisher.close().await.unwrap();
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let leader = cluster.wait().leader("jobs").await;
        cluster.kill(leader).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.nodes[leader].restart().await;
    }
    let expected: BTreeSet<String> = (0..count).map(|n| n.to_string()).collect();
    until("everything is delivered", async || {
        let found = stored(&client, "jobs").await;
        let delivered = found.iter().filter(|((_, waits), _)| !waits);
        let delivered: Vec<&String> = delivered.flat_map(|(_, payloads)| payloads).collect();
        let distinct: BTreeSet<String> = delivered.iter().map(|payload| payload.to_string()).collect();
        assert_eq!(delivered.len(), distinct.len(), "a message was delivered twice");
        distinct == expected
    })
    .await;
    let found = stored(&client, "jobs").await;
    assert!(found.keys().all(|(_, waits)| !waits), "no message is still scheduled");
    assert!(begun.elapsed() >= Duration::from_millis(3_000 + 20 * (count - 1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_receive_scheduled_messages_when_due() {
    let cluster = Cluster::networked(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let spec = StreamSpec {
        name: "jobs".into(),
        replicas: 1,
        retention: RetentionPolicy::WorkQueue.into(),
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    let workers = ConsumerSpec {
        name: "workers".into(),
        max_deliver: 2,
        ..ConsumerSpec::default()
    };
    client.create_consumer("jobs", workers).await.unwrap();
    // Open a session on every node, including those without the shard, before schedules are enabled.
    let mut consumers = Vec::new();
    for address in cluster.addresses() {
        consumers.push(
            client_of(vec![address])
                .consumer("jobs", "workers")
                .open()
                .await
                .unwrap(),
        );
    }
    let node = &cluster.nodes[0];
    node.cli_output("stream edit jobs --allow-schedules");
    let (delay, begun) = (Duration::from_secs(3), Instant::now());
    let mut all: Vec<Message> = (0..30)
        .map(|n| Message::new("jobs", format!("later {n}")).with_delay(delay))
        .collect();
    all.extend((0..30).map(|n| Message::new("jobs", format!("now {n}"))));
    client.publish("jobs", all, None).await.unwrap();
    let mut got = BTreeSet::new();
    while got.len() < 60 {
        for consumer in &mut consumers {
            let next = tokio::time::timeout(Duration::from_millis(50), consumer.next()).await;
            let Ok(Ok(Some(message))) = next else { continue };
            let payload = String::from_utf8(message.payload.to_vec()).unwrap();
            assert!(
                payload.starts_with("now") || begun.elapsed() >= delay,
                "{payload} was delivered early"
            );
            assert_eq!(message.attempt(), 1);
            message.ack_confirmed().await.unwrap();
            assert!(got.insert(payload), "a message was redelivered");
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{got:?}");
    }
    for consumer in consumers {
        consumer.close().await.unwrap();
    }
    assert_eq!(stored(&client, "jobs").await, BTreeMap::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn promoted_region_delivers_pending_schedules() {
    let (eu, us) = two_regions().await;
    eu.client().create_stream(spec("jobs")).await.unwrap();
    us.says("mirror create jobs --from eu");
    // The mirror receives the messages before it receives the new setting.
    eu.says("stream edit jobs --allow-schedules");
    let delay = |n: u64| Duration::from_secs(if n < 10 { 1 } else { 8 });
    let all = (0..20).map(|n| Message::new("jobs", n.to_string()).with_delay(delay(n)));
    eu.client()
        .publish("jobs", all.collect::<Vec<_>>(), None)
        .await
        .unwrap();
    let delivered = async |region: &Region| {
        let found = stored(&region.client(), "jobs").await;
        found.get(&("jobs".to_owned(), false)).cloned().unwrap_or_default()
    };
    until("the mirror has the delivered messages", async || {
        delivered(&us).await.len() == 10
    })
    .await;
    let said = us.says("mirror promote jobs");
    assert!(said.contains("written here, epoch 2"), "{said}");
    until("the rest is delivered", async || delivered(&us).await.len() >= 20).await;
    let expected: Vec<String> = (0..20).map(|n| n.to_string()).collect();
    assert_eq!(delivered(&us).await, expected, "each message is delivered once");
    until("eu has mirrored the deliveries", async || {
        delivered(&eu).await == expected
    })
    .await;
}

/// A rejoining region copies the common prefix from its quarantined stream. Scheduled messages in that prefix must stay
/// scheduled.
#[tokio::test(flavor = "multi_thread")]
async fn rejoined_region_delivers_pending_schedules() {
    let (eu, us) = two_regions().await;
    eu.client().create_stream(spec("jobs")).await.unwrap();
    eu.says("stream edit jobs --allow-schedules");
    us.says("mirror create jobs --from eu");
    let later = (0..3).map(|n| Message::new("jobs", n.to_string()).with_delay(Duration::from_secs(15)));
    eu.client()
        .publish("jobs", later.collect::<Vec<_>>(), None)
        .await
        .unwrap();
    let stored_in = async |region: &Region, waits: bool| {
        let found = stored(&region.client(), "jobs").await;
        found.get(&("jobs".to_owned(), waits)).map_or(0, Vec::len)
    };
    until("the mirror has them", async || stored_in(&us, true).await == 3).await;
    us.says("gateway pause eu");
    eu.client()
        .publish("jobs", vec![Message::new("jobs", "only eu")], None)
        .await
        .unwrap();
    let said = us.says("mirror promote jobs --force --yes");
    assert!(said.contains("written here, epoch 3"), "{said}");
    us.says("gateway resume eu");
    until("eu rejoins", async || {
        eu.says("mirror rejoin jobs --yes").contains("jobs-aside-1")
    })
    .await;
    until("eu has them again", async || stored_in(&eu, true).await == 3).await;
    let said = eu.says("mirror failback jobs --yes");
    assert!(said.contains("written here, epoch 4"), "{said}");
    until("they are delivered", async || {
        stored_in(&eu, true).await == 0 && stored_in(&eu, false).await == 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn schedules_from_the_command_line() {
    let node = Node::start(Options::plain()).await;
    let says = |line: &str| node.cli_output(line);
    says("stream create jobs");
    let refused = says("pub jobs first --delay 1s");
    assert!(
        refused.contains("HEADER_NOT_ALLOWED") && refused.contains("--allow-schedules"),
        "{refused}"
    );
    says("stream edit jobs --allow-schedules");
    let info = says("stream info jobs");
    let allows_schedules = |line: &str| line.contains("schedules") && line.contains("allowed");
    assert!(info.lines().any(allows_schedules), "{info}");
    for (line, why) in [
        ("pub jobs x -H Mainstem-Schedule:soon", "in 10m"),
        ("pub jobs x -H Mainstem-Schedule-Target:jobs.run", "requires the header"),
        ("pub jobs x --subject jobs.t --delay 1s --target elsewhere", "does not"),
        ("pub jobs x --subject jobs.t --every 10ms --target jobs.run", "every 1s"),
        ("pub jobs x --every 1m", "--target"),
        ("pub jobs x --at 10m", "--delay"),
    ] {
        let refused = says(line);
        assert!(refused.contains(why), "{line}: {refused}");
    }
    says("stream create parts --shards 8 --allow-schedules");
    let refused = says("pub parts x --subject parts.a --delay 1s --target parts.b");
    assert!(refused.contains("is in shard"), "{refused}");
    says("stream create brief --max-age 1m --allow-schedules");
    assert!(says("pub brief x --delay 2m").contains("would expire before"));
    assert!(says("pub brief x --at 2999-01-01T00:00:00Z").contains("would expire before"));
    assert!(says("stream create sums --counters --allow-schedules").contains("--allow-schedules"));

    says("pub jobs one --delay 300ms");
    says("pub jobs two --at 2020-01-01T00:00:00Z");
    says("pub jobs old --subject jobs.report --delay 1h --target jobs.run");
    says("pub jobs new --subject jobs.report --delay 1s --target jobs.run");
    says("pub jobs tick --subject jobs.clock --every 1s --target jobs.ticks");
    until("all are delivered", async || {
        let all = says("sub jobs --jsonl");
        assert!(!all.contains("old"), "the schedule was replaced: {all}");
        let has = |subject: &str| {
            all.lines()
                .filter(|line| line.contains(&format!("{subject:?}")))
                .count()
        };
        has("jobs") == 2 && !all.contains("in 300ms") && has("jobs.run") == 1 && has("jobs.ticks") > 2
    })
    .await;
    says("stream purge jobs --filter jobs.clock --yes");
    let ticks = || says("sub jobs --jsonl").matches("jobs.ticks").count();
    let before = ticks();
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert_eq!(ticks(), before, "the purge removed the schedule");
}

#[tokio::test(flavor = "multi_thread")]
async fn schedules_fire_without_a_catalog_quorum() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let alone = StreamSpec {
        replicas: 1,
        shards: 1,
        allow_schedules: true,
        ..spec("jobs")
    };
    client_of(cluster.addresses()).create_stream(alone).await.unwrap();
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("jobs").await;
    let client = client_of(vec![cluster[leader].client_addr()]);
    let later = Message::new("jobs", "later").with_delay(Duration::from_secs(3));
    client.publish("jobs", vec![later], None).await.unwrap();
    for other in (0..3).filter(|node| *node != leader) {
        cluster.kill(other).await;
    }
    until("it is delivered", async || {
        stored(&client, "jobs").await.contains_key(&("jobs".to_owned(), false))
    })
    .await;
}
