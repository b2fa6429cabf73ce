//! Data that a rescue has dropped from the catalog. It must be kept until an administrator drops it.
//!
//! The tests roll the catalog back on stopped nodes, because a partition cannot reliably produce a given loss.

use bytes::Bytes;
use mainstem::client::proto::{QuarantineCause, StreamSpec, StreamState};
use mainstem::client::{Client, ClientConfig, Message};
use mainstem::machine::port::{MetaKind, ShardSink as _};
use mainstem::machine::{MetaMachine, MetaOutcome};
use mainstem::model::GroupId;
use mainstem::storage::{Store, StoreOptions};
use mainstem::wire::internal::{self as pb, meta_command::Op};
use mainstem::wire::spec::normalise;

use super::operations::create;
use crate::harness::{Cluster, Node, Options, cli, until};

type CatalogRecords = Vec<(MetaKind, Bytes, Bytes)>;

async fn stop(node: &mut Node) {
    node.term();
    assert!(node.wait_exit().await.success(), "{}", node.log());
}

fn with_store<T>(node: &Node, work: impl FnOnce(&Store) -> T) -> T {
    let store = Store::open(StoreOptions::new(node.data()), None).unwrap();
    let result = work(&store);
    store.close().unwrap();
    result
}

fn catalog_records(store: &Store) -> CatalogRecords {
    let of_kind = |kind| {
        let records = store.state().meta_records(kind).unwrap();
        records.into_iter().map(move |(key, record)| (kind, key, record))
    };
    MetaKind::ALL.into_iter().flat_map(of_kind).collect()
}

/// Replaces a stopped node's catalog with `earlier`, and applies `ops` to it.
fn roll_back(node: &Node, earlier: &CatalogRecords, ops: &[Op]) {
    with_store(node, |store| {
        let mut batch = store.state().batch();
        for (kind, key, _) in catalog_records(store) {
            batch.drop_meta(kind, &key);
        }
        for (kind, key, record) in earlier {
            batch.put_meta(*kind, key, record);
        }
        let records = earlier.iter().map(|(kind, key, record)| (*kind, &key[..], &record[..]));
        let mut machine = MetaMachine::load(records).unwrap();
        let time_us = machine.nodes().map(|node| node.registered_us).max().unwrap();
        for op in ops {
            let command = pb::MetaCommand {
                time_us,
                op: Some(op.clone()),
                ..pb::MetaCommand::default()
            };
            let outcome = machine.apply(&mut batch, &command).unwrap();
            assert!(!matches!(outcome, MetaOutcome::Rejected(_)), "{outcome:?}");
        }
        store.state().write(batch).unwrap();
        store.state().flush().unwrap();
    });
}

fn remove(name: &str, grace_us: u64) -> Op {
    Op::RemoveStream(pb::RemoveStream {
        namespace: "default".into(),
        name: name.into(),
        grace_us,
        ..pb::RemoveStream::default()
    })
}

fn rescued() -> Op {
    Op::Rescued(pb::Rescued::default())
}

fn spec(name: &str, dedicated: bool) -> StreamSpec {
    StreamSpec {
        name: name.into(),
        replicas: 1,
        dedicated,
        ..StreamSpec::default()
    }
}

fn client(node: &Node) -> Client {
    Client::new(ClientConfig::new([node.client_addr()])).unwrap()
}

/// Runs a CLI command. Returns its standard output if it succeeds, and its standard error otherwise.
fn run(node: &Node, line: &str) -> Result<String, String> {
    let out = cli(&node.client_addr(), node.place(), line).output().unwrap();
    if out.status.success() {
        Ok(String::from_utf8(out.stdout).unwrap())
    } else {
        Err(String::from_utf8(out.stderr).unwrap())
    }
}

async fn publish(client: &Client, stream: &str, payloads: &[String]) {
    let messages = payloads
        .iter()
        .map(|text| Message::new(stream, text.clone().into_bytes()));
    client
        .publish(stream, messages.collect::<Vec<_>>(), None)
        .await
        .unwrap();
}

/// The rescued log ends with an uncommitted create and remove. Lost entries gave the same IDs to another stream.
#[tokio::test(flavor = "multi_thread")]
async fn forgotten_streams_are_kept_until_they_are_dropped() {
    let mut node = Node::start(Options::plain()).await;
    create(&client(&node), spec("kept", true)).await;
    stop(&mut node).await;
    let earlier = with_store(&node, catalog_records);
    node.restart().await;
    let before = client(&node);
    create(&before, spec("dedicated", true)).await;
    create(&before, spec("pooled", false)).await;
    // One batch that spans two pages, then a batch with a deleted message.
    let large: Vec<String> = (0..4).map(|n| n.to_string().repeat(600_000)).collect();
    publish(&before, "dedicated", &large).await;
    for stream in ["kept", "dedicated", "pooled"] {
        publish(&before, stream, &["a", "b", "c"].map(String::from)).await;
    }
    run(&node, "stream delete-message dedicated 6 --yes").unwrap();
    let exports = ["dedicated", "pooled"].map(|stream| run(&node, &format!("sub {stream} --jsonl")).unwrap());
    assert_eq!(exports[0].lines().count(), 6);
    stop(&mut node).await;
    let stale = Op::CreateStream(pb::CreateStream {
        stream_id: format!("{:032x}", 77),
        spec: Some(
            normalise(&mainstem::protocol::v1::StreamSpec {
                name: "stale".into(),
                dedicated: true,
                ..Default::default()
            })
            .unwrap(),
        ),
        ..pb::CreateStream::default()
    });
    roll_back(&node, &earlier, &[stale, remove("stale", 0), rescued()]);
    node.restart().await;
    let client = client(&node);

    // A group with a tombstone is still deleted. That also shows that the reconciler has run.
    create(&client, spec("temporary", true)).await;
    client.delete_stream("temporary", Some(0)).await.unwrap();
    let deleted = ["deleted the data of a removed replica"];
    until("the removed stream is deleted", async || node.has_logged(&deleted)).await;
    let copies = client.list_quarantined(None).await.unwrap().shards;
    let found: Vec<_> = copies
        .iter()
        .map(|copy| (copy.shard_id, copy.messages, copy.cause()))
        .collect();
    let unknown = QuarantineCause::UnknownStream;
    assert_eq!(found, [(2, 6, unknown), (3, 3, unknown)]);
    let table = run(&node, "quarantine ls").unwrap();
    assert!(table.contains(&copies[0].stream_id), "{table}");
    let has_alarm = || run(&node, "info").unwrap().contains("quarantine");
    until("the alarm is raised", async || has_alarm()).await;

    // A live shard cannot be read or dropped through the quarantine.
    let kept = client.get_stream("kept").await.unwrap().shards[0].group_id;
    assert_eq!(client.drop_quarantined(1, kept).await.unwrap_err().reason, "BAD_CHANGE");
    let mut live = copies[0].clone();
    live.shard_id = 1;
    assert_eq!(
        client.read_quarantined(&live, 1).await.unwrap_err().reason,
        "BAD_REQUEST"
    );
    assert!(
        run(&node, "quarantine drop 1 --yes")
            .unwrap_err()
            .contains("not quarantined")
    );
    // A tombstone that names another group deletes nothing.
    client.drop_quarantined(1, copies[0].group_id).await.unwrap();

    for (shard, export) in [2, 3].into_iter().zip(&exports) {
        assert!(
            run(&node, &format!("quarantine drop {shard}"))
                .unwrap_err()
                .contains("not confirmed")
        );
        assert!(
            run(&node, &format!("quarantine read s{shard}")).unwrap() == *export,
            "shard {shard}"
        );
        run(&node, &format!("quarantine drop {shard} --yes")).unwrap();
    }
    assert_eq!(client.list_quarantined(None).await.unwrap().shards, []);
    until("the alarm is cleared", async || !has_alarm()).await;
    assert_eq!(run(&node, "sub kept --jsonl").unwrap().lines().count(), 3);
    stop(&mut node).await;
    with_store(&node, |store| {
        assert_eq!(store.state().shards().unwrap().len(), 1);
        assert!(!store.log().groups().contains(&GroupId::new(copies[0].group_id)));
    });
}

/// The rescue loses the move of a shard to the second node. The first node still leads the shard's former group.
#[tokio::test(flavor = "multi_thread")]
async fn undelete_does_not_replace_a_quarantined_shard() {
    let mut cluster = Cluster::found(Options::plain()).await;
    create(&client(&cluster[0]), spec("orders", false)).await;
    publish(&client(&cluster[0]), "orders", &["only copy".to_owned()]).await;
    let mut second = cluster.joiner(0);
    second.options.flags.extend(["--zone".into(), "b".into()]);
    second.restart().await;
    cluster.nodes.push(second);
    cluster.wait().settled().await;
    assert_eq!(cluster.wait().leader("orders").await, 0);
    stop(&mut cluster[0]).await;
    let earlier = with_store(&cluster[0], catalog_records);
    cluster[0].restart().await;
    until("the shard has moved", async || {
        run(&cluster[0], "stream edit orders --placement zone=b").is_ok()
    })
    .await;
    cluster.wait().settled().await;
    assert_eq!(cluster.wait().leader("orders").await, 1);
    // The first node is the catalog's only voter, so it is stopped last and started first.
    stop(&mut cluster[1]).await;
    stop(&mut cluster[0]).await;
    // The restore is already in the catalog, as if the second node had been offline for the check that precedes it.
    let undelete = Op::UndeleteStream(pb::UndeleteStream {
        namespace: "default".into(),
        name: "orders".into(),
        ..pb::UndeleteStream::default()
    });
    for node in &cluster.nodes {
        roll_back(
            node,
            &earlier,
            &[remove("orders", 3_600_000_000), rescued(), undelete.clone()],
        );
    }

    for (i, waits_for) in [(0, r#"unresponsive=["node-2"]"#), (1, r#"holders=["node-2"]"#)] {
        cluster[i].restart().await;
        let client = client(&cluster[0]);
        until("the first node refuses to create the shard", async || {
            let stream = client.get_stream("orders").await;
            assert!(
                !stream.is_ok_and(|stream| stream.state() == StreamState::Active),
                "the shard was replaced"
            );
            cluster[0].has_logged(&["not creating a missing shard", waits_for])
        })
        .await;
    }
    let node = &cluster[0];
    // The missing shard cannot confirm the removal.
    assert!(run(node, "stream rm orders --yes").unwrap_err().contains("NOT_SETTLED"));
    let refusal = run(node, "stream undelete orders").unwrap_err();
    assert!(refusal.contains("quarantined on node node-2"), "{refusal}");
    assert!(run(node, "quarantine ls").unwrap().contains("orders/0"));
    assert!(
        run(node, "quarantine read 1 --node node-2")
            .unwrap()
            .contains("only copy")
    );

    run(node, "quarantine drop 1 --yes").unwrap();
    let client = client(node);
    if let Err(error) = client.undelete_stream("orders", None).await {
        assert_eq!(error.reason, "NOT_SETTLED");
    }
    until("the stream is restored with an empty shard", async || {
        client.get_stream("orders").await.unwrap().state() == StreamState::Active
    })
    .await;
    publish(&client, "orders", &["new".to_owned()]).await;
    let shard = &client.get_stream("orders").await.unwrap().shards[0];
    assert!(
        shard.floor > 1 && shard.messages == 1,
        "sequence 1 was reused: {shard:?}"
    );
}

/// The rescue loses the end of one stream's grace period.
#[tokio::test(flavor = "multi_thread")]
async fn undelete_fails_if_the_shard_was_deleted() {
    let mut cluster = Cluster::found(Options::plain()).await;
    let node = &mut cluster[0];
    for name in ["deleted", "kept"] {
        create(&client(node), spec(name, false)).await;
        publish(&client(node), name, &["first".to_owned()]).await;
    }
    stop(node).await;
    let earlier = with_store(node, catalog_records);
    node.restart().await;
    client(node).delete_stream("deleted", Some(0)).await.unwrap();
    until("the shard is deleted", async || {
        !run(node, "stream ls --removed --format json")
            .unwrap()
            .contains("\"deleted\"")
    })
    .await;
    stop(node).await;
    roll_back(node, &earlier, &[remove("deleted", 1), remove("kept", 1), rescued()]);
    node.restart().await;
    run(node, "stream undelete kept").unwrap();
    assert!(run(node, "sub kept --jsonl").unwrap().contains("first"));
    let refusal = run(node, "stream undelete deleted").unwrap_err();
    assert!(refusal.contains("would reuse its sequences"), "{refusal}");
}
