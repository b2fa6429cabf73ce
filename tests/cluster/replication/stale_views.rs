//! A node with a stale catalog, because it is partitioned from the catalog leader. Its clients must never be served by
//! a stream that was removed or no longer owns the subject.

use mainstem::wire::v1;

use crate::harness::api::{Api, Failure, Read};
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::net::Flow;
use crate::harness::{Cluster, Options, until};

/// Enough streams that several are led by the node that is neither the catalog leader nor the stale node.
const STREAMS: usize = 6;

struct Nodes {
    cluster: Cluster,
    /// Indexes of the catalog leader and of the node that is partitioned from it.
    meta: usize,
    stale: usize,
    /// Clients of the catalog leader and of the stale node.
    first: Api,
    behind: Api,
    /// Streams whose leaders the stale node can reach.
    streams: Vec<String>,
}

fn message(subject: &str, payload: &str) -> v1::Message {
    v1::Message {
        subject: subject.into(),
        payload: payload.as_bytes().to_vec().into(),
        ..v1::Message::default()
    }
}

fn texts(read: Vec<Read>) -> Vec<String> {
    let text = |read: Read| String::from_utf8(read.record.payload).unwrap();
    read.into_iter().map(text).collect()
}

#[track_caller]
fn assert_not_done<T: std::fmt::Debug>(answer: Result<T, Failure>) {
    let failure = answer.expect_err("the request was served by the wrong stream");
    assert_eq!(failure.retry, "did_not_happen", "{failure:?}");
}

/// Retries a call for as long as it fails with `did_not_happen`.
async fn retry_until_ok<T>(mut call: impl AsyncFnMut() -> Result<T, Failure>) -> T {
    let mut done = None;
    until("the call succeeds", async || match call().await {
        Ok(answer) => {
            done = Some(answer);
            true
        }
        Err(failure) => {
            assert_eq!(failure.retry, "did_not_happen", "{failure:?}");
            false
        }
    })
    .await;
    done.expect("a response")
}

impl Nodes {
    /// Starts three nodes and creates streams that each own the subjects `NAME` and `NAME.>`.
    async fn start() -> Self {
        let mut cluster = Cluster::networked(3, Options::plain()).await;
        let api = cluster[0].api().await;
        for n in 0..STREAMS {
            let spec = v1::StreamSpec {
                name: format!("s{n}"),
                replicas: 3,
                dedicated: true,
                ..v1::StreamSpec::default()
            };
            retry_until_ok(async || api.create(spec.clone()).await).await;
        }
        until("the cluster version supports closed shards", async || {
            api.info().await.is_ok_and(|info| info.cluster_version >= 2)
        })
        .await;
        cluster.wait().settled().await;
        let report = api.report().await.unwrap();
        let meta = report.meta.and_then(|meta| meta.leader_node).expect("a leader") as usize - 1;
        let late = (0..3).find(|at| *at != meta).expect("another node");
        let first = cluster[meta].api().await;
        // Drain leadership from the stale node. Otherwise changes would wait for the shards that it leads.
        let drain = v1::DrainNodeRequest {
            node: format!("n{}", late + 1),
            leaders_only: true,
            ..v1::DrainNodeRequest::default()
        };
        first.cluster().drain_node(drain).await.unwrap();
        let mut streams = Vec::new();
        until("the other two nodes lead all streams", async || {
            let Ok(report) = first.report().await else { return false };
            let led = report.groups.iter().filter(|group| group.shards > 0);
            let leaders: Vec<_> = led
                .map(|group| group.leader_node.map(|node| node as usize - 1))
                .collect();
            if leaders.iter().any(|leader| leader.is_none_or(|leader| leader == late)) {
                return false;
            }
            streams.clear();
            for n in 0..STREAMS {
                let name = format!("s{n}");
                let leader = first.stream(&name).await.unwrap().shards[0].leader_node;
                if leader.is_some_and(|leader| leader as usize - 1 != meta) {
                    streams.push(name);
                }
            }
            streams.len() >= 2
        })
        .await;
        let behind = cluster[late].api().await;
        Self {
            cluster,
            meta,
            stale: late,
            first,
            behind,
            streams,
        }
    }

    fn cut(&self) {
        self.cluster.partition(&[&[self.meta], &[self.stale]], Flow::Held);
    }

    /// Removes and recreates a stream through the catalog leader, and returns the new id.
    async fn recreate(&self, name: &str) -> String {
        let before = self.behind.stream(name).await.unwrap().stream_id;
        let remove = v1::DeleteStreamRequest {
            name: name.into(),
            ..v1::DeleteStreamRequest::default()
        };
        self.first.streams().delete_stream(remove).await.unwrap();
        let spec = v1::StreamSpec {
            name: name.into(),
            replicas: 2,
            ..v1::StreamSpec::default()
        };
        let now = self.first.create(spec).await.unwrap().stream_id;
        let known = self.behind.stream(name).await.unwrap().stream_id;
        assert!(
            before != now && before == known,
            "the stale node saw the change, so the test proves nothing"
        );
        now
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_stream_does_not_serve_its_replacements_requests() {
    let nodes = Nodes::start().await;
    let (s, t) = (nodes.streams[0].as_str(), nodes.streams[1].as_str());
    for stream in [s, t] {
        nodes.first.publish(stream, vec![message(stream, "old")]).await.unwrap();
    }
    let mut session = nodes.behind.session_on(t).await.unwrap();
    nodes.cut();
    let new = nodes.recreate(s).await;
    nodes.recreate(t).await;
    assert_not_done(nodes.behind.publish(s, vec![message(s, "early")]).await);
    assert_not_done(nodes.behind.get(s, 0, 1).await);
    assert_not_done(nodes.behind.read_all(s).await);
    // A cursor of the new stream must not be rejected as invalid either.
    let page = v1::FetchRequest {
        stream: s.into(),
        ..v1::FetchRequest::default()
    };
    let cursor = retry_until_ok(async || Ok(nodes.first.reader().fetch(page.clone()).await?)).await;
    let local = v1::FetchRequest {
        start: Some(v1::StartPosition {
            at: Some(v1::start_position::At::Cursor(cursor.into_inner().cursor)),
        }),
        consistency: v1::Consistency::Local.into(),
        ..page
    };
    assert_not_done(nodes.behind.reader().fetch(local).await.map_err(Failure::from));
    let batch = encode(&[Record::new(t, "late")], Codec::None);
    assert_not_done(session.ask(1, batch.clone()).await);

    nodes.cluster.reconnect();
    let ack = retry_until_ok(async || nodes.behind.publish(s, vec![message(s, "new")]).await).await;
    assert_eq!(ack.stream_id, new);
    assert_eq!(texts(nodes.first.read_all(s).await.unwrap()), ["new"]);
    assert_eq!(texts(nodes.behind.read_all(s).await.unwrap()), ["new"]);
    // A session is bound to a stream id, not to a name.
    let mut last = None;
    until("the session learns that its stream was removed", async || {
        let failure = session.ask(1, batch.clone()).await.expect_err("the stream was removed");
        let is_over = failure.retry == "cannot_work";
        assert!(is_over || failure.retry == "did_not_happen", "{failure:?}");
        last = Some(failure.reason);
        is_over
    })
    .await;
    assert_eq!(last.as_deref(), Some("STREAM_REMOVED"));
    assert!(nodes.first.read_all(t).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn subject_is_routed_to_its_current_owner() {
    let nodes = Nodes::start().await;
    let (a, b) = (nodes.streams[0].as_str(), nodes.streams[1].as_str());
    let edit = async |name: &str, subjects: &[&str]| {
        let edit = v1::UpdateStreamRequest {
            spec: Some(v1::StreamSpec {
                name: name.into(),
                subjects: subjects.iter().map(|s| (*s).to_owned()).collect(),
                ..v1::StreamSpec::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["subjects".into()],
            }),
            ..v1::UpdateStreamRequest::default()
        };
        nodes.first.streams().update_stream(edit).await.unwrap();
    };
    edit(a, &["x", "y"]).await;
    retry_until_ok(async || nodes.behind.publish("", vec![message("y", "1")]).await).await;
    nodes.cut();
    edit(a, &["x"]).await;
    edit(b, &["y", "z"]).await;
    let known = nodes.behind.stream(a).await.unwrap().spec.unwrap().subjects;
    assert_eq!(
        known,
        ["x", "y"],
        "the stale node saw the change, so the test proves nothing"
    );
    assert_not_done(nodes.behind.publish("", vec![message("y", "2")]).await);
    // Publishes succeed again once the stale node has caught up.
    nodes.cluster.reconnect();
    retry_until_ok(async || nodes.behind.publish("", vec![message("y", "3")]).await).await;
    retry_until_ok(async || nodes.behind.publish("", vec![message("x", "4")]).await).await;
    assert_eq!(texts(nodes.first.read_all(a).await.unwrap()), ["1", "4"]);
    assert_eq!(texts(nodes.first.read_all(b).await.unwrap()), ["3"]);
}

/// A leader that has missed the update still enforces the previous limit, so the update must not report success.
#[tokio::test(flavor = "multi_thread")]
async fn new_limit_is_enforced_before_the_update_succeeds() {
    let nodes = Nodes::start().await;
    let name = nodes.streams[0].as_str();
    let edit = async |max_messages: Option<u64>| {
        let edit = v1::UpdateStreamRequest {
            spec: Some(v1::StreamSpec {
                name: name.into(),
                limits: Some(v1::Limits {
                    max_messages,
                    ..v1::Limits::default()
                }),
                ..v1::StreamSpec::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["limits.max_messages".into()],
            }),
            ..v1::UpdateStreamRequest::default()
        };
        nodes.first.streams().update_stream(edit).await.map(drop)
    };
    until("the limit is set", async || edit(Some(3)).await.is_ok()).await;
    let leader = (0..3).find(|at| ![nodes.meta, nodes.stale].contains(at)).unwrap();
    let publish =
        async |text: &str| retry_until_ok(async || nodes.behind.publish(name, vec![message(name, text)]).await).await;
    for n in 0..4 {
        publish(&n.to_string()).await;
    }
    assert_eq!(texts(nodes.first.read_all(name).await.unwrap()), ["1", "2", "3"]);
    nodes.cluster.partition(&[&[nodes.meta], &[leader]], Flow::Held);
    for limit in [Some(2), None] {
        let late = edit(limit)
            .await
            .expect_err("the shard's leader cannot receive the update");
        assert!(late.message().contains("previous settings"), "{late}");
    }
    nodes.cluster.reconnect();
    until("the update succeeds", async || edit(None).await.is_ok()).await;
    let before = texts(nodes.first.read_all(name).await.unwrap());
    publish("last").await;
    let after = texts(nodes.first.read_all(name).await.unwrap());
    assert_eq!(after, [before, vec!["last".to_owned()]].concat());
}

/// A leader that has missed the removal still acknowledges publishes, which are deleted with the stream. The removal
/// must therefore not report success, and neither must a retry of the same request.
#[tokio::test(flavor = "multi_thread")]
async fn removal_does_not_succeed_while_a_partitioned_leader_accepts_publishes() {
    let nodes = Nodes::start().await;
    let leader = (0..3).find(|at| ![nodes.meta, nodes.stale].contains(at)).unwrap();
    let partitioned = nodes.cluster[leader].api().await;
    nodes.cluster.partition(&[&[nodes.meta], &[leader]], Flow::Held);
    let remove = async |name: &str, grace_us: Option<u64>| {
        let request = v1::DeleteStreamRequest {
            name: name.into(),
            grace_us,
            request_id: format!("remove-{name}"),
            ..v1::DeleteStreamRequest::default()
        };
        nodes
            .first
            .streams()
            .delete_stream(request)
            .await
            .map_err(Failure::from)
    };
    let cases = [(nodes.streams[0].as_str(), None), (nodes.streams[1].as_str(), Some(0))];
    for (name, grace_us) in cases {
        for _ in 0..2 {
            // The removal may succeed if the shard has elected a leader that is in contact with the catalog.
            let removed = remove(name, grace_us).await;
            let published = partitioned.publish(name, vec![message(name, "late")]).await;
            println!("{name}: removed: {}, published: {}", removed.is_ok(), published.is_ok());
            match removed {
                Ok(_) => assert!(published.is_err(), "a removed stream acknowledged a publish"),
                Err(failure) => assert_eq!(failure.reason, "NOT_SETTLED", "{failure:?}"),
            }
        }
    }
    nodes.cluster.reconnect();
    for (name, grace_us) in cases {
        until("the removal succeeds", async || remove(name, grace_us).await.is_ok()).await;
        assert!(partitioned.publish(name, vec![message(name, "late")]).await.is_err());
    }
}
