//! Resuming producers, fencing, and the meaning of acks.

use mainstem::wire::v1;

use crate::harness::api::{Api, Failure, Session};
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::{Node, Options, until};

const ENTRIES: &str = "mainstem_broker_entry_items_count";

fn batch(payload: &str) -> Vec<u8> {
    encode(&[Record::new("s", payload.as_bytes().to_vec())], Codec::None).to_vec()
}

async fn open(api: &Api, epoch: u64) -> Result<Session, Failure> {
    let open = v1::PublishOpen {
        stream: "s".into(),
        producer_id: Some(7),
        producer_epoch: Some(epoch),
        ..v1::PublishOpen::default()
    };
    api.session(open).await
}

async fn payloads(api: &Api) -> Vec<String> {
    let read = api.read_all("s").await.unwrap();
    let texts = read.into_iter().map(|m| String::from_utf8(m.record.payload));
    texts.collect::<Result<_, _>>().unwrap()
}

/// A process exits while its batch is being written, and its successor resumes with the same ID and epoch.
#[tokio::test(flavor = "multi_thread")]
async fn resumed_producer_sees_in_flight_batch() {
    let node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut first = open(&api, 1).await.unwrap();
    first.ask(1, batch("before")).await.unwrap();
    let entries = node.metric(ENTRIES).await;
    node.faults("sync-delay-us 500000");
    let in_flight = v1::PublishBatch {
        map_epoch: first.map_epoch(),
        producer_sequence: 2,
        batch: batch("A").into(),
        ..v1::PublishBatch::default()
    };
    assert!(first.send(in_flight).await);
    until("A is proposed", async || node.metric(ENTRIES).await > entries).await;
    drop(first);
    let mut second = open(&api, 1).await.unwrap();
    assert_eq!(
        second.opened.last_producer_sequence[&0], 2,
        "A has consumed the sequence"
    );
    node.faults("sync-delay-us 0");
    let ack = second.ask(3, batch("B")).await.unwrap();
    assert_eq!((ack.first, ack.duplicate), (Some(3), false));
    // A different batch with a used sequence is rejected, not acknowledged.
    let error = second.ask(2, batch("B")).await.unwrap_err();
    assert_eq!(
        (error.reason.as_str(), error.retry.as_str()),
        ("PRODUCER_SEQUENCE_REUSED", "cannot_work")
    );
    let again = second.ask(2, batch("A")).await.unwrap();
    assert_eq!((again.first, again.duplicate), (Some(2), true));
    assert_eq!(payloads(&api).await, ["before", "A", "B"]);
}

/// If a new producer's first batch is rejected, it has stored nothing, so the batches after it are reported as not
/// stored.
#[tokio::test(flavor = "multi_thread")]
async fn batches_after_rejected_first_batch_are_out_of_order() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let two = |other: &str| encode(&[Record::new("s", vec![1]), Record::new(other, vec![2])], Codec::None).to_vec();
    for (is_map_old, reason) in [(false, "SUBJECT_NOT_IN_STREAM"), (true, "MAP_CHANGED")] {
        let mut session = api.session_on("s").await.unwrap();
        let first = v1::PublishBatch {
            map_epoch: session.map_epoch() + u64::from(is_map_old),
            producer_sequence: 1,
            batch: two("other").into(),
            divisible: true,
            ..v1::PublishBatch::default()
        };
        assert!(session.send(first).await);
        let gap = ("OUT_OF_ORDER".to_owned(), "did_not_happen".to_owned());
        for n in 2..4 {
            let error = session.ask(n, batch("behind")).await.unwrap_err();
            let reported = (error.reason, error.retry);
            // The response to the first batch arrives first.
            assert_eq!(
                reported,
                if n == 2 {
                    (reason.to_owned(), gap.1.clone())
                } else {
                    gap.clone()
                }
            );
        }
        let Ok(Some(v1::publish_session_response::Frame::Error(last))) = session.next().await else {
            panic!("the last batch gets a response too");
        };
        let last = Failure::from(last);
        assert_eq!((last.reason, last.retry), gap);
        // Resending in order succeeds.
        for n in 1..4 {
            session.ask(n, batch("in order")).await.unwrap();
        }
    }
    // A resuming producer may have stored the batch in an earlier session.
    let mut session = open(&api, 1).await.unwrap();
    let error = session.ask(2, batch("long ago")).await.unwrap_err();
    assert_eq!(
        (error.reason.as_str(), error.retry.as_str()),
        ("UNKNOWN_PRODUCER", "may_have_happened")
    );
    assert_eq!(payloads(&api).await, ["in order"; 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_epoch_cannot_reopen() {
    let node = Node::start(Options::default()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut first = open(&api, 1).await.unwrap();
    first.ask(1, batch("first")).await.unwrap();
    let mut second = open(&api, 2).await.unwrap();
    assert_eq!(second.opened.last_producer_sequence.get(&0), None);
    second.ask(1, batch("second")).await.unwrap();
    let error = open(&api, 1).await.err().expect("a higher epoch is known");
    assert_eq!(
        (error.reason.as_str(), error.retry.as_str()),
        ("PRODUCER_FENCED", "cannot_work")
    );
    let third = open(&api, 2).await.unwrap();
    assert_eq!(third.opened.last_producer_sequence.get(&0), Some(&1));
}

/// A batch that violates the stream's new limits may have been stored under the old ones.
#[tokio::test(flavor = "multi_thread")]
async fn ack_is_repeated_after_stream_change() {
    let node = Node::start(Options::default()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut session = open(&api, 1).await.unwrap();
    session.ask(1, batch("a longer one")).await.unwrap();
    let edit = |max| v1::UpdateStreamRequest {
        spec: Some(v1::StreamSpec {
            name: "s".into(),
            limits: Some(v1::Limits {
                max_message_bytes: Some(max),
                ..v1::Limits::default()
            }),
            ..v1::StreamSpec::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["limits.max_message_bytes".into()],
        }),
        ..v1::UpdateStreamRequest::default()
    };
    api.streams().update_stream(edit(10)).await.unwrap();
    let again = session.ask(1, batch("a longer one")).await.unwrap();
    assert_eq!((again.first, again.duplicate), (Some(1), true));
    let error = session.ask(1, batch("another longer one")).await.unwrap_err();
    assert_eq!(error.reason, "PRODUCER_SEQUENCE_REUSED");
    let error = session.ask(2, batch("another longer one")).await.unwrap_err();
    assert_eq!(error.reason, "MESSAGE_TOO_LARGE");
    session.ask(3, batch("short")).await.unwrap();
    // A permanently rejected batch has consumed its sequence, even if the stream would now accept it.
    api.streams().update_stream(edit(1_000)).await.unwrap();
    let error = session.ask(2, batch("another longer one")).await.unwrap_err();
    assert_eq!(error.reason, "PRODUCER_SEQUENCE_REUSED");
    assert_eq!(payloads(&api).await, ["a longer one", "short"]);
}

/// Batches from a killed process may still arrive after its successor has learned the last stored sequence.
#[tokio::test(flavor = "multi_thread")]
async fn late_batch_of_replaced_session_is_rejected() {
    let node = Node::start(Options::default()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut first = open(&api, 1).await.unwrap();
    first.ask(1, batch("before")).await.unwrap();
    let mut second = open(&api, 1).await.unwrap();
    assert_eq!(second.opened.last_producer_sequence[&0], 1);
    let late = first.ask(2, batch("A")).await.unwrap_err();
    assert_eq!(
        (late.reason.as_str(), late.retry.as_str()),
        ("SESSION_REPLACED", "did_not_happen")
    );
    second.ask(2, batch("B")).await.unwrap();
    assert_eq!(payloads(&api).await, ["before", "B"]);
}

/// During the pause, the client may have resent the batch to another node, and its message IDs may have left the
/// deduplication window.
#[tokio::test(flavor = "multi_thread")]
async fn batch_received_during_pause_is_not_stored() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut session = api.session_on("s").await.unwrap();
    session.ask(1, batch("before")).await.unwrap();
    node.pause();
    let meanwhile = v1::PublishBatch {
        map_epoch: session.map_epoch(),
        producer_sequence: 2,
        batch: batch("meanwhile").into(),
        ..v1::PublishBatch::default()
    };
    assert!(session.send(meanwhile).await);
    tokio::time::sleep(std::time::Duration::from_secs(12)).await;
    node.resume();
    // The node closes the connection.
    loop {
        match session.next().await {
            Ok(Some(v1::publish_session_response::Frame::Ack(ack))) => panic!("{ack:?}"),
            Ok(Some(_)) => {}
            Ok(None) => panic!("the session ended without an error"),
            Err(_) => break,
        }
    }
    // It also discards the connections that arrive before it has noticed the pause.
    until("the node serves a new connection", async || {
        api.session_on("s").await.is_ok()
    })
    .await;
    let mut next = api.session_on("s").await.unwrap();
    next.ask(1, batch("after")).await.unwrap();
    assert_eq!(payloads(&api).await, ["before", "after"]);
}
