//! Streams that copy messages from sources.

use mainstem::client::proto::{StreamSource, StreamSpec};
use mainstem::client::{Message, Start};

use crate::harness::copies::{Source, check_sourced_once};
use crate::harness::until;
use crate::regions::forwarding::{Region, link, spec};

fn source(cluster: &str, stream: &str, filter: &str, subject: &str) -> StreamSource {
    StreamSource {
        cluster: cluster.into(),
        stream: stream.into(),
        filter: filter.into(),
        subject: subject.into(),
    }
}

async fn publish(region: &Region, stream: &str, from: u64, count: u64) {
    let publisher = region.client().publisher(stream).open().await.unwrap();
    let mut acks = Vec::new();
    for n in from..from + count {
        let subject = format!("{stream}.{}", if n % 2 == 0 { "even" } else { "odd" });
        let message = Message::new(subject, n.to_string()).with_message_id(n.to_string());
        acks.push(publisher.publish(&message).await.unwrap());
    }
    for ack in acks {
        ack.await.unwrap();
    }
    publisher.close().await.unwrap();
}

/// Returns all subjects and payloads, sorted.
async fn read(region: &Region, stream: &str) -> Vec<(String, String)> {
    let client = region.client();
    let reader = client.reader(stream).from(Start::Beginning).stop_at_tail().open();
    let mut reader = reader.await.unwrap();
    let mut read = Vec::new();
    while let Some(message) = reader.next().await.unwrap() {
        let payload = String::from_utf8(message.payload.to_vec()).unwrap();
        read.push((message.subject.to_string(), payload));
    }
    read.sort();
    read
}

async fn wait_for(region: &Region, stream: &str, messages: usize) -> Vec<(String, String)> {
    until("all source messages are copied", async || {
        let stream = region.client().get_stream(stream).await.unwrap();
        stream.shards.iter().map(|shard| shard.messages).sum::<u64>() >= messages as u64
    })
    .await;
    read(region, stream).await
}

/// Describes a region's `orders` stream for the source checker.
async fn orders_of(region: &Region, subject: fn(&str) -> Option<String>) -> Source {
    let api = region.node.api().await;
    Source {
        stream_id: api.stream("orders").await.unwrap().stream_id,
        messages: api.read_all("orders").await.unwrap(),
        subject,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_source_message_is_copied_once() {
    let (mut eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, "mirror").await;
    for region in [&eu, &us] {
        let orders = StreamSpec {
            shards: 2,
            ..spec("orders")
        };
        region.client().create_stream(orders).await.unwrap();
        publish(region, "orders", 0, 100).await;
    }
    let all = StreamSpec {
        shards: 3,
        sources: vec![
            source("us", "orders", "", "us.>"),
            source("", "orders", "orders.even", "eu.even"),
        ],
        ..spec("all")
    };
    eu.client().create_stream(all).await.unwrap();
    let gathered = wait_for(&eu, "all", 150).await;
    assert_eq!(gathered.len(), 150, "message ids of different sources do not collide");
    assert_eq!(gathered.iter().filter(|(subject, _)| subject == "eu.even").count(), 50);
    assert_eq!(
        gathered
            .iter()
            .filter(|(subject, _)| subject == "us.orders.odd")
            .count(),
        50
    );

    // A restart of the reading node neither loses nor duplicates messages.
    let more = publish(&us, "orders", 100, 1_000);
    let restart = async {
        eu.node.kill9().await;
        eu.node.restart().await;
    };
    tokio::join!(more, restart);
    let gathered = wait_for(&eu, "all", 1_150).await;
    assert_eq!(gathered.len(), 1_150);
    let sources = [
        orders_of(&us, |subject| Some(format!("us.{subject}"))).await,
        orders_of(&eu, |subject| (subject == "orders.even").then(|| "eu.even".to_owned())).await,
    ];
    let stored = eu.node.api().await.read_all("all").await.unwrap();
    assert_eq!(check_sourced_once(&sources, &stored), Ok(1_150));
    let said = eu.says("mirror status all");
    assert!(said.contains("us:orders >=us.>") && said.contains("nothing"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_sources_do_not_loop() {
    let eu = Region::start("eu", &[]).await;
    eu.client().create_stream(spec("a")).await.unwrap();
    let b = StreamSpec {
        sources: vec![source("", "a", "", "")],
        ..spec("b")
    };
    eu.client().create_stream(b).await.unwrap();
    let said = eu.says("stream edit a --source b");
    assert!(!said.contains("error"), "{said}");
    publish(&eu, "a", 0, 5).await;
    publish(&eu, "b", 0, 7).await;
    assert_eq!(wait_for(&eu, "a", 12).await.len(), 12);
    assert_eq!(wait_for(&eu, "b", 12).await.len(), 12);
    // Sources are copied in order, so a message that looped would arrive before this one.
    publish(&eu, "b", 7, 1).await;
    until("the last message is copied", async || {
        read(&eu, "a").await.iter().any(|(_, payload)| payload == "7")
    })
    .await;
    assert_eq!(read(&eu, "a").await.len(), 13);
    let said = eu.says("stream edit a --source a");
    assert!(said.contains("its own source"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sourcing_continues_after_a_failover() {
    let (eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, "mirror,take-over,read").await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    let all = StreamSpec {
        shards: 2,
        sources: vec![source("", "orders", "", "all.>")],
        ..spec("all")
    };
    eu.client().create_stream(all).await.unwrap();
    publish(&eu, "orders", 0, 100).await;
    wait_for(&eu, "all", 100).await;
    us.says("mirror create all --from eu");
    wait_for(&us, "all", 100).await;
    publish(&eu, "orders", 100, 100).await;
    for (here, there, messages) in [(&us, &eu, 300), (&eu, &us, 400)] {
        until("the mirror has everything", async || {
            here.says("mirror status all").contains("0 ms")
        })
        .await;
        let said = here.says("mirror promote all");
        assert!(said.contains("written here"), "{said}");
        publish(&eu, "orders", messages - 100, 100).await;
        let gathered = wait_for(here, "all", messages as usize).await;
        assert_eq!(gathered.len() as u64, messages, "each message once");
        let sources = [orders_of(&eu, |subject| Some(format!("all.{subject}"))).await];
        let stored = here.node.api().await.read_all("all").await.unwrap();
        assert_eq!(check_sourced_once(&sources, &stored), Ok(gathered.len()));
        assert_eq!(wait_for(there, "all", messages as usize).await, gathered);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_deleted_at_the_source_are_logged_and_skipped() {
    let (mut eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, "mirror").await;
    us.client().create_stream(spec("orders")).await.unwrap();
    publish(&us, "orders", 0, 10).await;
    eu.says("stream create all --source us:orders");
    wait_for(&eu, "all", 10).await;
    eu.node.kill9().await;
    publish(&us, "orders", 10, 10).await;
    us.says("stream purge orders --yes");
    eu.node.restart().await;
    until("nothing is missing", async || {
        eu.says("mirror status all").contains("nothing")
    })
    .await;
    assert!(eu.node.has_logged(&["may not have been copied", "11", "21"]));
    publish(&us, "orders", 20, 1).await;
    assert_eq!(wait_for(&eu, "all", 11).await.len(), 11);
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_filter_continues_from_the_same_position() {
    let eu = Region::start("eu", &[]).await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    eu.client().create_stream(spec("all")).await.unwrap();
    let edit = |filters: &[&str]| {
        let mut command = crate::harness::cli(&eu.node.client_addr(), eu.node.place(), "stream edit all");
        command.args(filters.iter().map(|filter| format!("--source=orders {filter}")));
        assert!(command.output().unwrap().status.success());
    };
    // The last edit returns to a filter that had a position before.
    for (round, filter) in (0..).zip(["orders.*", "orders.>", "orders.*"]) {
        edit(&[filter]);
        publish(&eu, "orders", round * 2, 2).await;
        let last = ("orders.odd".to_owned(), (round * 2 + 1).to_string());
        until("the last message is copied", async || {
            read(&eu, "all").await.contains(&last)
        })
        .await;
        assert_eq!(read(&eu, "all").await, read(&eu, "orders").await);
    }
    edit(&["orders.*", "orders.odd=again"]);
    assert_eq!(
        wait_for(&eu, "all", 9).await.len(),
        9,
        "an additional source starts at the beginning"
    );
}

/// Follows "Move to more shards" in `docs/develop/streams.md`.
#[tokio::test(flavor = "multi_thread")]
async fn cutover_to_more_shards_keeps_each_subject_in_order() {
    let eu = Region::start("eu", &[]).await;
    eu.says("stream create visits --subjects visits.>");
    publish(&eu, "visits", 0, 50).await;
    eu.says("stream create visits-v2 --shards 4 --source visits");
    publish(&eu, "visits", 50, 50).await;
    eu.says("stream edit visits --subjects visits-retired");
    eu.says("pub visits late --subject visits.even");
    assert_eq!(wait_for(&eu, "visits-v2", 100).await, read(&eu, "visits").await);
    eu.says("stream edit visits-v2 --source none --subjects visits.>");
    eu.says("pub visits.even 100");
    eu.says("pub visits.odd 101");
    eu.says("stream rm visits --now --yes");

    let client = eu.client();
    let reader = client.reader("visits-v2").from(Start::Beginning).stop_at_tail().open();
    let (mut reader, mut expected) = (reader.await.unwrap(), [0, 1]);
    while let Some(message) = reader.next().await.unwrap() {
        let next = &mut expected[usize::from(message.subject.ends_with("odd"))];
        assert_eq!(String::from_utf8_lossy(&message.payload), next.to_string());
        *next += 2;
    }
    assert_eq!(expected, [102, 103]);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_single_messages_are_copied_together() {
    const PROPOSALS: &str = "mainstem_raft_proposals_total";
    let ((eu, proxy), us) = (Region::behind_proxy("eu").await, Region::start("us", &[]).await);
    link(&eu, &us, "mirror").await;
    eu.says("stream create orders");
    us.says("stream create copy --source eu:orders");
    publish(&eu, "orders", 0, 1).await;
    wait_for(&us, "copy", 1).await;

    let before = us.node.metric(PROPOSALS).await;
    let publisher = eu.client().publisher("orders").open().await.unwrap();
    proxy.stall(true);
    for n in 1..=40 {
        let message = Message::new("orders.even".to_owned(), n.to_string());
        publisher.publish(&message).await.unwrap().await.unwrap();
    }
    proxy.stall(false);
    assert_eq!(wait_for(&us, "copy", 41).await.len(), 41);
    let proposals = us.node.metric(PROPOSALS).await - before;
    assert!(proposals < 25.0, "{proposals}");
}
