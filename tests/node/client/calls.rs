//! Typed settings, wildcards in single reads and expectations, retries, TLS roots, and the end of a read session.

use std::assert_matches;
use std::time::Duration;

use mainstem::client::proto::read_service_client::ReadServiceClient;
use mainstem::client::proto::{self, read_session_request, read_session_response};
use mainstem::client::{
    AckMode, Client, ClientConfig, ConsumerConfig, Discard, Expect, Expectations, Message, PartitionBy, Purge,
    Retention, RetryClass, Sharing, StreamConfig,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::ReceiverStream;

use crate::harness::{Node, Options, cli, until};

async fn start() -> (Node, Client) {
    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await.unwrap();
    (node, client)
}

#[tokio::test]
async fn typed_settings_create_and_edit() {
    let (_node, client) = start().await;
    let jobs = StreamConfig::new("jobs")
        .retention(Retention::WorkQueue)
        .max_messages(100);
    let jobs = jobs.discard(Discard::New).max_age(Duration::from_secs(60));
    client.create_stream(jobs.build()).await.unwrap();
    let edit = StreamConfig::new("jobs").max_age(None).max_bytes(1 << 20);
    let spec = client.edit_stream(edit).await.unwrap().spec.unwrap();
    let limits = spec.limits.unwrap();
    assert_eq!(spec.retention(), proto::RetentionPolicy::WorkQueue);
    assert_eq!(
        (
            limits.max_age_us,
            limits.max_bytes,
            limits.max_messages,
            limits.discard()
        ),
        (None, Some(1 << 20), Some(100), proto::DiscardPolicy::New)
    );
    let edit = StreamConfig::new("jobs").max_per_subject(1).discard(Discard::New);
    let spec = client.edit_stream(edit).await.unwrap().spec.unwrap();
    assert!(spec.discard_new_per_subject);
    let fixed = client.edit_stream(StreamConfig::new("jobs").shards(2)).await;
    assert!(fixed.unwrap_err().message.contains("immutable"));

    let worker = ConsumerConfig::new("w").ack(AckMode::Explicit).sharing(Sharing::Keyed);
    let worker = worker.ack_wait(Duration::from_secs(5)).max_deliver(3);
    client.create_consumer("jobs", worker.into()).await.unwrap();
    let edit = ConsumerConfig::new("w").backoff([1, 2].map(Duration::from_secs));
    let spec = client.edit_consumer("jobs", edit).await.unwrap().spec.unwrap();
    assert_eq!(spec.sharing(), proto::ConsumerSharing::Keyed);
    assert_eq!(
        (spec.ack_wait_us, spec.max_deliver, spec.backoff_us),
        (Some(5_000_000), 3, vec![1_000_000, 2_000_000])
    );
}

#[tokio::test]
async fn an_aggregate_is_checked_with_a_wildcard() {
    let (_node, client) = start().await;
    let orders = StreamConfig::new("order").shards(4);
    let orders = orders.partition_by(PartitionBy::SubjectTokens(vec![2]));
    client.create_stream(orders.build()).await.unwrap();
    let append = async |subject: &str, filter: &str, last: u64| {
        let expect = Some(Expect::subject_last_sequence(filter, last));
        let acks = client.publish("order", vec![Message::new(subject, "")], expect).await;
        acks.map(|acks| acks[0].sequence.unwrap())
    };
    let last = async |filter: &str| client.get_last_by_subject("order", filter).await;
    assert_eq!(last("order.17.*").await.unwrap_err().reason, "NO_MESSAGE");
    let created = append("order.17.created", "order.17.*", 0).await.unwrap();
    let paid = append("order.17.paid", "order.17.*", created).await.unwrap();
    let conflict = append("order.17.cancelled", "order.17.*", created).await.unwrap_err();
    assert_eq!((conflict.is_expectation_failed(), conflict.actual), (true, Some(paid)));
    append("order.17.item.1", "order.17.>", paid).await.unwrap();
    assert_eq!(last("order.17.*").await.unwrap().subject, "order.17.paid");
    assert_eq!(last("order.17.>").await.unwrap().subject, "order.17.item.1");

    // Racing appends often share a log entry. Exactly one wins.
    let subjects: Vec<String> = (0..20).map(|n| format!("order.17.e{n}")).collect();
    let racing = subjects.iter().map(|subject| append(subject, "order.17.*", paid));
    let results = futures_util::future::join_all(racing).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1);

    for filter in ["order.*.paid", "order.>"] {
        for error in [
            last(filter).await.unwrap_err(),
            append("order.17.x", filter, 0).await.unwrap_err(),
        ] {
            assert!(error.message.contains("several shards"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_wildcard_examines_a_bounded_number_of_subjects() {
    let (_node, client) = start().await;
    client.create_stream(StreamConfig::new("s").build()).await.unwrap();
    let messages = (0..1_000).map(|n| Message::new(format!("s.{n}"), "")).collect();
    client.publish("s", messages, None).await.unwrap();
    let append = async |last: u64| {
        let expect = Expectations::new().subject("s.*", last);
        client
            .publish_atomic("s", vec![Message::new("s.new", "")], expect)
            .await
    };
    append(1_000).await.unwrap();
    let read = client.get_last_by_subject("s", "s.*").await;
    for error in [append(1_001).await.unwrap_err(), read.unwrap_err()] {
        assert_eq!(error.retry, RetryClass::CannotWork);
        assert!(error.message.contains("more than 1000 subjects"), "{error}");
    }
    // Trimmed subjects do not count, whether or not their index entries are still on disk.
    let purge = Purge {
        keep: Some(10),
        ..Purge::default()
    };
    client.purge_stream("s", purge).await.unwrap();
    append(1_001).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_with_an_id_and_an_expectation_is_retried() {
    let (node, direct) = start().await;
    direct.create_stream(StreamConfig::new("s").build()).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = ClientConfig::new([listener.local_addr().unwrap().to_string()]);
    config.learn_nodes = false;
    let client = Client::new(config).unwrap();
    // The first connection delivers the request, and breaks without a response once the message is stored.
    let proxy = async {
        let (mut near, _) = listener.accept().await.unwrap();
        let mut far = TcpStream::connect(node.client_addr()).await.unwrap();
        let (mut responses, mut requests) = far.split();
        let mut discarded = Vec::new();
        tokio::select! {
            _ = tokio::io::copy(&mut near, &mut requests) => {}
            _ = responses.read_to_end(&mut discarded) => {}
            () = until("it is stored", async || direct.get_by_sequence("s", 0, 1).await.is_ok()) => {}
        }
        drop(near);
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let mut far = TcpStream::connect(node.client_addr()).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
        }
    };
    let message = Message::new("s.1", "created").with_message_id("one");
    let publish = client.publish("s", vec![message], Some(Expect::subject_last_sequence("s.1", 0)));
    let acks = tokio::select! {
        acks = publish => acks.unwrap(),
        () = proxy => unreachable!(),
    };
    assert_eq!((acks[0].sequence, acks[0].duplicate), (Some(1), true));
}

#[tokio::test]
async fn a_publish_to_a_stopped_node_did_not_happen() {
    let (mut node, _) = start().await;
    let mut config = ClientConfig::new([node.client_addr()]);
    config.retry_for = Duration::ZERO;
    node.kill9().await;
    let client = Client::new(config).unwrap();
    let error = client.publish("s", vec![Message::new("s", "")], None).await;
    assert_eq!(error.unwrap_err().retry, RetryClass::DidNotHappen);
}

#[tokio::test]
async fn tls_without_a_ca_trusts_the_system_roots() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: String| {
        let path = dir.path().join(name);
        std::fs::write(&path, pem).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let authority = || {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap()
    };
    let (ca, key) = (authority(), rcgen::KeyPair::generate().unwrap());
    let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let options = Options::plain()
        .flag(
            "--tls-cert",
            &write("cert.pem", params.signed_by(&key, &ca).unwrap().pem()),
        )
        .flag("--tls-key", &write("key.pem", key.serialize_pem()));
    let node = Node::start(options).await;
    for (roots, is_trusted) in [(ca.pem(), true), (authority().pem(), false)] {
        let mut info = cli(&format!("https://{}", node.client_addr()), node.place(), "info");
        let info = info.env("SSL_CERT_FILE", write("roots.pem", roots));
        let output = info.env_remove("SSL_CERT_DIR").output().unwrap();
        assert_eq!(output.status.success(), is_trusted, "{output:?}");
    }
}

#[tokio::test]
async fn a_read_session_stays_open_on_request_until_the_client_closes_it() {
    let (node, client) = start().await;
    client.create_stream(StreamConfig::new("s").build()).await.unwrap();
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", node.client_addr()));
    let mut reads = ReadServiceClient::new(channel.unwrap().connect().await.unwrap());
    let mut read_to_tail = async |keep_open| {
        let open = read_session_request::Frame::Open(proto::ReadOpen {
            stream: "s".into(),
            stop_at_tail: true,
            keep_open,
            ..Default::default()
        });
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        let open = proto::ReadSessionRequest { frame: Some(open) };
        requests.send(open).await.unwrap();
        let frames = reads.read_session(ReceiverStream::new(receiver)).await;
        let mut frames = frames.unwrap().into_inner();
        while !matches!(
            frames.message().await.unwrap().unwrap().frame,
            Some(read_session_response::Frame::CaughtUp(_))
        ) {}
        (requests, frames)
    };
    let (requests, mut kept) = read_to_tail(true).await;
    let credit = proto::ReadSessionRequest {
        frame: Some(read_session_request::Frame::Credit(Default::default())),
    };
    requests.send(credit).await.unwrap();
    // The server ends a later session without the option, while the first one is still open.
    let (_requests, mut plain) = read_to_tail(false).await;
    assert_eq!(plain.message().await.unwrap(), None);
    assert!(futures_util::FutureExt::now_or_never(kept.message()).is_none());
    drop(requests);
    assert_eq!(kept.message().await.unwrap(), None);
}

#[tokio::test]
async fn test_server_is_private_and_stops_when_dropped() {
    use mainstem::client::TestServer;
    let program = env!("CARGO_BIN_EXE_mainstem");
    let [first, second] = [(); 2].map(|()| TestServer::start_with(program, &[]).unwrap());
    first
        .client()
        .unwrap()
        .create_bucket("b", Default::default())
        .await
        .unwrap();
    assert!(second.client().unwrap().buckets().await.unwrap().is_empty());
    let mut socket = std::net::TcpStream::connect(first.address()).unwrap();
    socket
        .set_read_timeout(Some(std::time::Duration::from_secs(10)))
        .unwrap();
    drop(first);
    let read = std::io::Read::read(&mut socket, &mut [0]).map_err(|error| error.kind());
    assert_matches!(read, Ok(0) | Err(std::io::ErrorKind::ConnectionReset));
    let error = TestServer::start_with(program, &["--no-such-flag"]).unwrap_err();
    assert!(error.to_string().contains("--no-such-flag"), "{error}");
}

/// The manual of the latest release imports from `current`.
#[test]
fn current_names_the_items_of_the_crate_root() {
    use mainstem::client::current::{self, message, proto};

    let config: current::StreamConfig = mainstem::client::StreamConfig::new("orders");
    assert_eq!(
        config.build().name,
        message!(proto::StreamSpec { name: "orders".into() }).name
    );
}
