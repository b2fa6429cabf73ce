//! Invalid requests are rejected with a specific error, and nothing is stored.

use mainstem::wire::v1;
use tonic::Code;

use crate::harness::api::{Api, Failure};
use crate::harness::batch::{self, Codec, Record};
use crate::harness::{Node, Options};

pub(super) async fn node_with_stream() -> (Node, Api) {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    (node, api)
}

#[track_caller]
fn expect(what: &str, got: Result<impl std::fmt::Debug, Failure>, code: Code, reason: &str, retry: &str) {
    let e = got.expect_err(what);
    assert_eq!(
        (e.code, e.reason.as_str(), e.retry.as_str()),
        (code, reason, retry),
        "{what}: {e:?}"
    );
    assert!(
        e.message.len() > 10,
        "{what}: the message is too short to be useful: {e:?}"
    );
}

#[track_caller]
pub(super) fn assert_rejected(what: &str, got: Result<impl std::fmt::Debug, Failure>, reason: &str) {
    expect(what, got, Code::InvalidArgument, reason, "cannot_work");
}

#[tokio::test(flavor = "multi_thread")]
async fn size_limits_are_enforced() {
    let (_node, api) = node_with_stream().await;
    let mut session = api.session_on("s").await.unwrap();
    assert!(session.opened.batch_bytes_max >= 8 << 20);
    let mut n = 0;
    let mut ask = async |records: Vec<Record>, codec| {
        n += 1;
        session.ask(n, batch::encode(&records, codec)).await
    };
    let message = |bytes: usize| {
        let mut r = Record::new("s", "");
        r.payload = vec![7; bytes - r.content().len()];
        r
    };
    ask(vec![message(4 << 20)], Codec::None)
        .await
        .expect("a message of 4 MiB");
    assert_rejected(
        "a message of 4 MiB and a byte",
        ask(vec![message((4 << 20) + 1)], Codec::None).await,
        "MESSAGE_TOO_LARGE",
    );
    assert_rejected(
        "the same, compressed",
        ask(vec![message((4 << 20) + 1)], Codec::Zstd).await,
        "MESSAGE_TOO_LARGE",
    );
    let three = vec![message(3 << 20), message(3 << 20), message(3 << 20)];
    assert_rejected(
        "a batch of 9 MiB",
        ask(three.clone(), Codec::None).await,
        "BATCH_TOO_LARGE",
    );
    ask(three, Codec::Zstd)
        .await
        .expect("9 MiB of records, compressed to less");
    ask(vec![Record::new("s", ""); 100_000], Codec::Lz4)
        .await
        .expect("100,000 records");
    assert_rejected(
        "100,001 records",
        ask(vec![Record::new("s", ""); 100_001], Codec::Lz4).await,
        "BAD_BATCH",
    );

    let plain = |payload: usize| v1::Message {
        subject: "s".into(),
        payload: vec![1; payload].into(),
        ..Default::default()
    };
    assert_rejected("an empty unary publish", api.publish("s", vec![]).await, "NO_MESSAGES");
    assert_rejected(
        "1,001 messages",
        api.publish("s", vec![plain(1); 1_001]).await,
        "TOO_MANY_MESSAGES",
    );
    assert_rejected(
        "a message over 4 MiB",
        api.publish("s", vec![plain(5 << 20)]).await,
        "MESSAGE_TOO_LARGE",
    );
    // Above the gRPC limit the error varies: the stream may be reset while the client is still sending. The server
    // keeps running.
    let e = api.publish("s", vec![plain(17 << 20)]).await.unwrap_err();
    assert!(
        matches!(e.code, Code::OutOfRange | Code::ResourceExhausted | Code::Internal),
        "{e:?}"
    );
    api.publish("s", vec![plain(1)]).await.unwrap();

    let limits = v1::Limits {
        max_message_bytes: Some(100),
        ..Default::default()
    };
    let spec = v1::StreamSpec {
        name: "small".into(),
        limits: Some(limits),
        ..Default::default()
    };
    api.create(spec).await.unwrap();
    let message = v1::Message {
        subject: "small".into(),
        payload: vec![1; 200].into(),
        ..Default::default()
    };
    assert_rejected(
        "a message over its stream's limit",
        api.publish("small", vec![message]).await,
        "MESSAGE_TOO_LARGE",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_subjects_and_names_are_rejected() {
    let (_node, api) = node_with_stream().await;
    let with = |subject: &str| {
        vec![v1::Message {
            subject: subject.into(),
            ..Default::default()
        }]
    };
    let long = format!("s.{}", "x".repeat(3_000));
    for subject in [
        "", ".", "s.", ".s", "s..a", "s.*", "s.>", "*", ">", "s.a*", "s a", "s.\ta", "s.\u{7f}", "s.\n", &long,
    ] {
        assert_rejected(
            &format!("publish to {subject:?}"),
            api.publish("s", with(subject)).await,
            "BAD_MESSAGE",
        );
        // A batch of version 1 cannot carry a subject over 255 bytes at all.
        if (1..=255).contains(&subject.len()) {
            let mut session = api.session_on("s").await.unwrap();
            let batch = batch::encode(&[Record::new(subject, "x")], Codec::None);
            assert_rejected(
                &format!("a batch for {subject:?}"),
                session.ask(1, batch).await,
                "BAD_MESSAGE",
            );
        }
    }
    assert_rejected(
        "a subject outside the stream",
        api.publish("s", with("t.a")).await,
        "SUBJECT_NOT_IN_STREAM",
    );
    let e = api.publish("nowhere", with("s.a")).await;
    expect(
        "a stream that does not exist",
        e,
        Code::NotFound,
        "STREAM_NOT_FOUND",
        "cannot_work",
    );
    let e = api.publish("", with("nowhere.a")).await;
    expect(
        "a subject of no stream",
        e,
        Code::NotFound,
        "NO_STREAM_FOR_SUBJECT",
        "cannot_work",
    );
    assert_eq!(api.read_all("s").await.unwrap().len(), 0, "nothing was stored");

    let spec = |name: &str| v1::StreamSpec {
        name: name.into(),
        ..Default::default()
    };
    for name in [
        "",
        ".",
        "a.b",
        "a b",
        "a/b",
        "a*",
        "ä",
        "a\n",
        "x".repeat(256).as_str(),
        "x".repeat(300).as_str(),
    ] {
        assert_rejected(
            &format!("a stream named {name:?}"),
            api.create(spec(name)).await,
            "BAD_SPEC",
        );
    }
    api.create(v1::StreamSpec {
        subjects: vec!["long".into()],
        ..spec(&"x".repeat(255))
    })
    .await
    .unwrap();
    for subjects in [
        vec!["a..b"],
        vec![""],
        vec!["a.>.b"],
        vec!["a.b*"],
        vec!["q"; 1_025],
        vec![long.as_str()],
    ] {
        let subjects: Vec<String> = subjects.into_iter().map(Into::into).collect();
        let what = format!("subjects {subjects:?}");
        assert_rejected(
            &what,
            api.create(v1::StreamSpec { subjects, ..spec("t") }).await,
            "BAD_SPEC",
        );
    }
    let overlap = v1::StreamSpec {
        subjects: vec!["s.*".into()],
        ..spec("t")
    };
    let e = api.create(overlap).await;
    assert!(
        e.as_ref().is_err_and(|e| e.message.contains("\"s\"")),
        "names the other stream: {e:?}"
    );
    expect(
        "subjects of another stream",
        e,
        Code::AlreadyExists,
        "SUBJECTS_OVERLAP",
        "cannot_work",
    );
    for (what, spec) in [
        (
            "too many shards",
            v1::StreamSpec {
                shards: 1_025,
                ..spec("t")
            },
        ),
        (
            "too many replicas",
            v1::StreamSpec {
                replicas: 8,
                ..spec("t")
            },
        ),
        (
            "a long description",
            v1::StreamSpec {
                description: "x".repeat(5_000),
                ..spec("t")
            },
        ),
        (
            "a bad namespace",
            v1::StreamSpec {
                namespace: "a.b".into(),
                ..spec("t")
            },
        ),
        (
            "too many ids",
            v1::StreamSpec {
                duplicate_ids_max: Some(8_000_001),
                ..spec("t")
            },
        ),
    ] {
        assert_rejected(what, api.create(spec).await, "BAD_SPEC");
    }
    // More replicas than nodes is a valid request that this cluster cannot satisfy.
    let e = api
        .create(v1::StreamSpec {
            replicas: 3,
            ..spec("t")
        })
        .await
        .unwrap_err();
    assert!(e.message.contains('3') && !e.retry.is_empty(), "{e:?}");
    let e = api.create(v1::StreamSpec { shards: 2, ..spec("s") }).await;
    assert!(
        e.as_ref().is_err_and(|e| e.message.contains("shards")),
        "names the difference: {e:?}"
    );
    expect(
        "another stream of the same name",
        e,
        Code::AlreadyExists,
        "STREAM_DIFFERS",
        "cannot_work",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_session_enforces_producer_order() {
    let (_node, api) = node_with_stream().await;
    let batch = || batch::encode(&[Record::new("s", "x")], Codec::None);
    let mut session = api.session_on("s").await.unwrap();
    assert_rejected(
        "producer sequence 0",
        session.ask(0, batch()).await,
        "BAD_PRODUCER_SEQUENCE",
    );
    session.ask(1, batch()).await.unwrap();
    let e = session.ask(3, batch()).await;
    expect("a gap", e, Code::FailedPrecondition, "OUT_OF_ORDER", "did_not_happen");
    session.ask(2, batch()).await.unwrap();
    let again = session.ask(2, batch()).await.unwrap();
    assert!(again.duplicate && again.first == Some(2), "{again:?}");

    let open = |f: &dyn Fn(&mut v1::PublishOpen)| {
        let mut open = v1::PublishOpen {
            stream: "s".into(),
            ..Default::default()
        };
        f(&mut open);
        open
    };
    assert_rejected(
        "producer 0",
        api.session(open(&|o| o.producer_id = Some(0))).await.map(|_| ()),
        "BAD_PRODUCER",
    );
    let e = api.session(open(&|o| o.stream = "nowhere".into())).await.map(|_| ());
    expect(
        "a session on no stream",
        e,
        Code::NotFound,
        "STREAM_NOT_FOUND",
        "cannot_work",
    );

    // A higher epoch fences the lower one.
    let id = session.opened.producer_id;
    let mut higher = api
        .session(open(&|o| {
            o.producer_id = Some(id);
            o.producer_epoch = Some(2);
        }))
        .await
        .unwrap();
    higher.ask(1, batch()).await.unwrap();
    let e = session.ask(3, batch()).await;
    expect(
        "a fenced producer",
        e,
        Code::FailedPrecondition,
        "PRODUCER_FENCED",
        "cannot_work",
    );

    // A wrong shard, and a wrong map.
    let mut session = api.session_on("s").await.unwrap();
    let map_epoch = session.map_epoch();
    for (shard, map_epoch, reason, retry) in [
        (5, map_epoch, "NO_SUCH_SHARD", "cannot_work"),
        (0, map_epoch + 1, "MAP_CHANGED", "did_not_happen"),
    ] {
        let b = v1::PublishBatch {
            shard,
            map_epoch,
            producer_sequence: 1,
            batch: batch(),
            ..v1::PublishBatch::default()
        };
        session.send(b).await;
        match session.next().await.unwrap() {
            Some(v1::publish_session_response::Frame::Error(e)) => {
                let e = Failure::from(e);
                assert_eq!((e.reason.as_str(), e.retry.as_str()), (reason, retry), "{e:?}");
            }
            other => panic!("{reason}: {other:?}"),
        }
    }
    assert_eq!(api.read_all("s").await.unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_reads_are_rejected() {
    let (_node, api) = node_with_stream().await;
    let message = v1::Message {
        subject: "s".into(),
        ..Default::default()
    };
    api.publish("s", vec![message]).await.unwrap();
    expect(
        "above the tail",
        api.get("s", 0, 2).await,
        Code::OutOfRange,
        "NOT_RETAINED",
        "cannot_work",
    );
    let e = api.get("s", 0, 0).await.unwrap_err();
    assert_eq!(e.retry, "cannot_work", "sequence 0: {e:?}");
    assert_rejected("no such shard", api.get("s", 7, 1).await, "NO_SUCH_SHARD");
    let open = |f: &dyn Fn(&mut v1::ReadOpen)| {
        let mut open = v1::ReadOpen {
            stream: "s".into(),
            ..Default::default()
        };
        f(&mut open);
        open
    };
    let first = async |open: v1::ReadOpen| match api.read(open).await {
        Err(e) => Err(e),
        Ok(mut reader) => reader.next().await,
    };
    assert_rejected(
        "a bad filter",
        first(open(&|o| o.filters = vec!["a..b".into()])).await,
        "BAD_FILTER",
    );
    let at = |at| Some(v1::StartPosition { at: Some(at) });
    let cursor = v1::start_position::At::Cursor(b"no cursor of ours".to_vec().into());
    assert_rejected(
        "a made-up cursor",
        first(open(&|o| o.start = at(cursor.clone()))).await,
        "BAD_CURSOR",
    );
    assert_rejected(
        "no such shard",
        first(open(&|o| o.shards = vec![9])).await,
        "NO_SUCH_SHARD",
    );
    let e = first(open(&|o| o.stream = "nowhere".into())).await;
    expect("no such stream", e, Code::NotFound, "STREAM_NOT_FOUND", "cannot_work");
    // The stream is still readable.
    assert_eq!(api.read_all("s").await.unwrap().len(), 1);
}
