//! Paging, cursors, and how readers learn of trimmed messages and removed streams.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use mainstem::client::{Client, ClientConfig, Start, reason};
use mainstem::wire::v1;

use crate::harness::api::{Api, Event, Failure};
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::{Node, Options, TIMEOUT};

async fn fill(api: &Api, stream: &str, count: usize) {
    let message = |n| v1::Message {
        subject: format!("{stream}.{n}"),
        payload: "x".into(),
        ..v1::Message::default()
    };
    api.publish(stream, (0..count).map(message).collect()).await.unwrap();
}

async fn fetch(api: &Api, cursor: Option<bytes::Bytes>, wait: Duration) -> Result<v1::FetchResponse, Failure> {
    let start = cursor.map(|cursor| v1::StartPosition {
        at: Some(v1::start_position::At::Cursor(cursor)),
    });
    let request = v1::FetchRequest {
        stream: "s".into(),
        start,
        max_messages: 10,
        wait_us: wait.as_micros() as u64,
        ..v1::FetchRequest::default()
    };
    Ok(api.reader().fetch(request).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread")]
async fn page_reports_skipped_range() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    fill(&api, "s", 50).await;
    let page = fetch(&api, None, Duration::ZERO).await.unwrap();
    assert_eq!((page.messages.len(), page.truncated), (10, vec![]));
    let purge = v1::PurgeStreamRequest {
        name: "s".into(),
        upto: Some(v1::purge_stream_request::Upto::BeforeSequence(31)),
        ..v1::PurgeStreamRequest::default()
    };
    api.streams().purge_stream(purge).await.unwrap();
    let page = fetch(&api, Some(page.cursor), Duration::ZERO).await.unwrap();
    let gone = v1::Truncated {
        shard: 0,
        from: 11,
        to: 31,
        ..v1::Truncated::default()
    };
    assert_eq!((page.messages[0].sequence, page.truncated), (31, vec![gone]));
    let page = fetch(&api, Some(page.cursor), Duration::ZERO).await.unwrap();
    assert_eq!((page.messages[0].sequence, page.truncated), (41, vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_rotate_through_shards() {
    const SHARDS: u32 = 4;
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", SHARDS).await;
    let (mut seen, mut cursor) = (BTreeSet::new(), None);
    for _ in 0..SHARDS {
        // Publish more than one page fetches.
        fill(&api, "s", 200).await;
        let page = fetch(&api, cursor, Duration::ZERO).await.unwrap();
        assert_eq!(page.messages.len(), 10);
        seen.extend(page.messages.iter().map(|m| m.shard));
        cursor = Some(page.cursor);
    }
    assert!(seen.into_iter().eq(0..SHARDS));
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_shard_does_not_starve_large_messages() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 2).await;
    let mut cursor = None;
    let mut seen = Vec::new();
    let client = mainstem::client::Client::connect(&node.client_addr()).await.unwrap();
    let publish = async |key: usize, bytes: usize| {
        let message = mainstem::client::Message::new(format!("s.{key}"), vec![0; bytes]);
        client.publish("s", vec![message], None).await.unwrap()[0].shard
    };
    let mut keys = [0; 2];
    for key in 0..32 {
        keys[publish(key, 1).await as usize] = key;
    }
    publish(keys[1], 2_000).await;
    for _ in 0..40 {
        publish(keys[0], 1).await;
        let request = v1::FetchRequest {
            stream: "s".into(),
            start: cursor.map(|cursor| v1::StartPosition {
                at: Some(v1::start_position::At::Cursor(cursor)),
            }),
            max_bytes: 1_000,
            ..v1::FetchRequest::default()
        };
        let page = api.reader().fetch(request).await.unwrap().into_inner();
        seen.extend(page.messages.iter().flat_map(|m| &m.message).map(|m| m.payload.len()));
        cursor = Some(page.cursor);
    }
    assert!(seen.contains(&2_000), "{seen:?}");
}

/// The reader gets the error even if a new stream has taken the name.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_reader_fails_when_stream_is_removed() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    fill(&api, "s", 1).await;
    let open = v1::ReadOpen {
        stream: "s".into(),
        ..v1::ReadOpen::default()
    };
    let mut reader = api.read(open).await.unwrap();
    while !matches!(reader.next().await.unwrap(), Some(Event::CaughtUp(_))) {}
    let cursor = fetch(&api, None, Duration::ZERO).await.unwrap().cursor;
    let waiting = {
        let api = api.clone();
        tokio::spawn(async move { fetch(&api, Some(cursor), Duration::from_secs(30)).await })
    };
    let delete = v1::DeleteStreamRequest {
        name: "s".into(),
        ..v1::DeleteStreamRequest::default()
    };
    api.streams().delete_stream(delete).await.unwrap();
    api.create_simple("s", 1).await;
    let ended = async {
        loop {
            match reader.next().await {
                // A heartbeat may still be in flight.
                Ok(Some(Event::Heartbeat(_))) => {}
                Ok(other) => panic!("{other:?}"),
                Err(failure) => return failure,
            }
        }
    };
    let failure = tokio::time::timeout(TIMEOUT, ended)
        .await
        .expect("the reader gets an error");
    assert_eq!(
        (failure.reason.as_str(), failure.retry.as_str()),
        ("STREAM_REMOVED", "cannot_work")
    );
    // If the fetch arrived after the removal, it found no stream, or a new stream that does not match its cursor.
    let failure = waiting.await.unwrap().unwrap_err();
    assert!(
        ["STREAM_REMOVED", "BAD_CURSOR", "STREAM_NOT_FOUND"].contains(&failure.reason.as_str()),
        "{failure:?}"
    );
}

/// A client that half-closes immediately has only its initial credit, and reads the rest by resuming from the cursor.
#[tokio::test(flavor = "multi_thread")]
async fn reader_without_credit_receives_resume_cursor() {
    let mut node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    fill(&api, "s", 50).await;
    let mut open = v1::ReadOpen {
        stream: "s".into(),
        credit: Some(v1::ReadCredit {
            messages: 20,
            bytes: 1 << 20,
        }),
        stop_at_tail: true,
        ..v1::ReadOpen::default()
    };
    let (mut read, mut ends) = (Vec::new(), Vec::new());
    while ends.last() != Some(&"caught up") {
        let mut reader = api.read_half_closed(open.clone()).await.unwrap();
        let mut end = "nothing";
        while let Some(event) = reader.next().await.unwrap() {
            match event {
                Event::Messages(messages) => read.extend(messages.iter().map(|m| m.sequence)),
                Event::GoAway(away) => {
                    end = "go away";
                    open.start = Some(v1::StartPosition {
                        at: Some(v1::start_position::At::Cursor(away.cursor)),
                    });
                }
                Event::CaughtUp(_) => end = "caught up",
                Event::Opened(_) | Event::Heartbeat(_) => {}
                Event::Truncated(gone) => panic!("{gone:?}"),
            }
        }
        ends.push(end);
        assert_ne!(end, "nothing", "the session ended without a final frame");
    }
    assert!(read.into_iter().eq(1..=50));
    assert_eq!(ends, ["go away", "go away", "caught up"]);

    // A following reader receives `go_away` when the node stops.
    open.stop_at_tail = false;
    let mut reader = api.read_half_closed(open).await.unwrap();
    while !matches!(reader.next().await.unwrap(), Some(Event::CaughtUp(_))) {}
    node.term();
    let last = tokio::time::timeout(TIMEOUT, reader.next())
        .await
        .expect("the reader receives go_away");
    assert_matches!(last, Ok(Some(Event::GoAway(_))));
    assert!(node.wait_exit().await.success());
}

/// The batch is tiny when compressed, but the selected records exceed the size limit of an uncompressed batch.
#[tokio::test(flavor = "multi_thread")]
async fn slice_of_compressed_batch_is_bounded_by_decompressed_size() {
    const SIZE: usize = 500_000;
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut records = vec![Record::new("s.a", vec![0; SIZE]); 20];
    records.push(Record::new("s.b", "not chosen"));
    let mut session = api.session_on("s").await.unwrap();
    session.ask(1, encode(&records, Codec::Zstd)).await.unwrap();
    let open = v1::ReadOpen {
        stream: "s".into(),
        filters: vec!["s.a".into()],
        stop_at_tail: true,
        ..v1::ReadOpen::default()
    };
    let (mut reader, mut read) = (api.read(open).await.unwrap(), Vec::new());
    while let Some(event) = reader.next().await.unwrap() {
        if let Event::Messages(messages) = event {
            read.extend(messages.iter().map(|m| m.sequence));
        }
    }
    assert!(read.into_iter().eq(1..=20));

    let request = v1::FetchRequest {
        stream: "s".into(),
        max_bytes: 2 * SIZE as u32,
        ..v1::FetchRequest::default()
    };
    let page = api.reader().fetch(request).await.unwrap().into_inner();
    assert!((1..=3).contains(&page.messages.len()), "{}", page.messages.len());
}

/// A reader that stops before its first message, or at a gap, can resume from there.
#[tokio::test(flavor = "multi_thread")]
async fn cursor_is_available_at_start_and_after_gap() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    fill(&api, "s", 5).await;
    let client = Client::new(ClientConfig::new([node.client_addr()])).unwrap();
    let from = async |start| client.reader("s").from(start).stop_at_tail().open().await.unwrap();
    let new = from(Start::New).await.cursor().cloned().expect("from the start");
    fill(&api, "s", 5).await;
    let mut reader = from(Start::Cursor(new.clone())).await;
    assert_eq!(reader.next().await.unwrap().unwrap().sequence, 6);
    let purge = v1::PurgeStreamRequest {
        name: "s".into(),
        upto: Some(v1::purge_stream_request::Upto::BeforeSequence(9)),
        ..v1::PurgeStreamRequest::default()
    };
    api.streams().purge_stream(purge).await.unwrap();
    let mut reader = from(Start::Cursor(new)).await;
    assert_eq!(reader.next().await.unwrap_err().reason, reason::TRUNCATED);
    let behind = reader.cursor().cloned().expect("a cursor after the gap");
    let mut reader = from(Start::Cursor(behind)).await;
    assert_eq!(reader.next().await.unwrap().unwrap().sequence, 9);
}

#[tokio::test]
async fn read_ends_at_its_initial_tail_unless_unread_messages_are_replaced() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    for (name, max_per_subject, expected) in [("log", 0, 10), ("history", 5, 10), ("latest", 1, 20)] {
        let spec = v1::StreamSpec {
            name: name.into(),
            max_per_subject,
            ..v1::StreamSpec::default()
        };
        api.create(spec).await.unwrap();
        fill(&api, name, 10).await;
        let reader = client.reader(name).credit(1, 1 << 20).stop_at_tail();
        let mut reader = reader.open().await.unwrap();
        fill(&api, name, 10).await;
        let mut last = 0;
        while let Some(next) = reader.next().await.transpose() {
            match next {
                Ok(message) => last = message.sequence,
                Err(error) => assert_eq!(error.reason, "TRUNCATED"),
            }
        }
        assert_eq!(last, expected, "{name}");
    }
}
