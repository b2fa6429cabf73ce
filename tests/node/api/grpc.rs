//! gRPC behavior that clients in any language depend on: error details, compressed requests, deadlines, and responses
//! within the default size limit.

use bytes::Bytes;
use mainstem::wire::v1;
use mainstem::wire::v1::publish_service_client::PublishServiceClient;
use mainstem::wire::v1::read_service_client::ReadServiceClient;
use prost::Message as _;
use tokio::net::TcpStream;
use tonic::codec::CompressionEncoding;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::harness::api::{Api, Failure};
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::{Node, Options, until};

/// Makes a call over plain HTTP/2 and returns its status, without any processing by a gRPC client.
async fn raw(node: &Node, path: &str, headers: &[(&str, &str)], body: Bytes) -> Failure {
    let stream = TcpStream::connect(node.client_addr()).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);
    let mut request = http::Request::post(format!("http://{}{path}", node.client_addr()))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let mut client = client.ready().await.unwrap();
    let (response, mut sent) = client.send_request(request.body(()).unwrap(), false).unwrap();
    // The server may have responded already.
    let _ = sent.send_data(body, true);
    let (head, mut body) = response.await.unwrap().into_parts();
    let mut end = Status::from_header_map(&head.headers);
    if end.is_none() {
        while let Some(data) = body.data().await {
            body.flow_control().release_capacity(data.unwrap().len()).unwrap();
        }
        end = Status::from_header_map(&body.trailers().await.unwrap().unwrap());
    }
    connection.abort();
    end.expect("a status").into()
}

/// Wraps a message in a gRPC frame.
fn framed(is_compressed: bool, length: usize, message: &[u8]) -> Bytes {
    let mut frame = vec![u8::from(is_compressed)];
    frame.extend((length as u32).to_be_bytes());
    frame.extend(message);
    frame.into()
}

/// Errors about long values are truncated, because clients reject trailers over 8 KiB and then show no error.
#[tokio::test(flavor = "multi_thread")]
async fn errors_fit_in_client_trailer_limit() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    let subjects = (0..64).map(|n| format!("{n}.{}", "s".repeat(120)));
    let spec = v1::StreamSpec {
        name: "s".into(),
        subjects: subjects.collect(),
        ..v1::StreamSpec::default()
    };
    api.create(spec.clone()).await.unwrap();
    let other = v1::Message {
        subject: "other".into(),
        ..v1::Message::default()
    };
    let e = api.publish("s", vec![other]).await.unwrap_err();
    assert_eq!(e.reason, "SUBJECT_NOT_IN_STREAM", "{e:?}");
    assert!(e.message.ends_with("and 59 more"), "{e:?}");
    let e = api.stream(&"é".repeat(20_000)).await.unwrap_err();
    assert_eq!(
        (e.reason.as_str(), e.retry.as_str()),
        ("STREAM_NOT_FOUND", "cannot_work"),
        "{e:?}"
    );
    let update = v1::UpdateStreamRequest {
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["limits.".repeat(5_000)],
        }),
        ..v1::UpdateStreamRequest::default()
    };
    let e = api.streams().update_stream(update).await.unwrap_err();
    assert_eq!(Failure::from(e).reason, "BAD_SPEC");
}

/// Tools that use server reflection need these types to display error details.
#[tokio::test(flavor = "multi_thread")]
async fn reflection_includes_error_detail_types() {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let node = Node::start(Options::plain()).await;
    let address = format!("http://{}", node.client_addr());
    let channel = Endpoint::from_shared(address).unwrap().connect().await.unwrap();
    let mut client = ServerReflectionClient::new(channel);
    for symbol in [
        "google.rpc.ErrorInfo",
        "google.rpc.Status",
        "mainstem.v1.PublishService",
    ] {
        let request = ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::FileContainingSymbol(symbol.into())),
        };
        let responses = client.server_reflection_info(tokio_stream::once(request)).await;
        let response = responses.unwrap().into_inner().message().await.unwrap().unwrap();
        assert!(
            matches!(
                &response.message_response,
                Some(MessageResponse::FileDescriptorResponse(_))
            ),
            "{symbol}: {response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_error_has_reason_and_retry_class() {
    const GET: &str = "/mainstem.v1.ReadService/Get";
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let empty = || framed(false, 0, &[]);
    let slow = v1::FetchRequest {
        stream: "s".into(),
        wait_us: 30_000_000,
        ..v1::FetchRequest::default()
    };
    let slow = slow.encode_to_vec();
    let slow = framed(false, slow.len(), &slow);
    let cases = [
        (
            "/mainstem.v1.ReadService/Nothing",
            vec![],
            empty(),
            Code::Unimplemented,
            "METHOD_UNKNOWN",
        ),
        (
            "/other.Service/Get",
            vec![],
            empty(),
            Code::Unimplemented,
            "METHOD_UNKNOWN",
        ),
        (
            GET,
            vec![("grpc-encoding", "snappy")],
            framed(true, 3, b"abc"),
            Code::Unimplemented,
            "COMPRESSION_UNKNOWN",
        ),
        (
            GET,
            vec![("grpc-encoding", "gzip")],
            framed(true, 3, b"abc"),
            Code::InvalidArgument,
            "BAD_REQUEST",
        ),
        (
            GET,
            vec![],
            framed(false, 3, b"\xff\xff\xff"),
            Code::InvalidArgument,
            "BAD_REQUEST",
        ),
        (
            GET,
            vec![],
            framed(false, 17 << 20, b"a"),
            Code::InvalidArgument,
            "REQUEST_TOO_LARGE",
        ),
        (
            GET,
            vec![("mainstem-cluster-id", "another")],
            empty(),
            Code::Unavailable,
            "NOT_THIS_CLUSTER",
        ),
        (
            "/mainstem.v1.ReadService/Fetch",
            vec![("grpc-timeout", "100m")],
            slow,
            Code::DeadlineExceeded,
            "TIMED_OUT",
        ),
        (
            "/grpc.health.v1.Health/Check",
            vec![],
            framed(false, 3, b"\x0a\x01x"),
            Code::NotFound,
            "NOT_FOUND",
        ),
    ];
    for (path, headers, body, code, reason) in cases {
        let e = raw(&node, path, &headers, body).await;
        assert_eq!((e.code, e.reason.as_str()), (code, reason), "{path} {headers:?}: {e:?}");
        let retry = match reason {
            "NOT_THIS_CLUSTER" => "did_not_happen",
            "TIMED_OUT" => "may_have_happened",
            _ => "cannot_work",
        };
        assert_eq!(e.retry, retry, "{reason}");
    }

    let three = v1::Message {
        subject: "s".into(),
        payload: vec![1; 3 << 20].into(),
        ..v1::Message::default()
    };
    let e = api.publish("s", vec![three; 3]).await.unwrap_err();
    assert_eq!(
        (e.reason.as_str(), e.retry.as_str()),
        ("BATCH_TOO_LARGE", "cannot_work"),
        "{e:?}"
    );
    let many = v1::FetchRequest {
        stream: "s".into(),
        filters: vec!["s.*".into(); 1_025],
        ..v1::FetchRequest::default()
    };
    let e = Failure::from(api.reader().fetch(many).await.unwrap_err());
    assert_eq!(e.reason, "BAD_FILTER", "{e:?}");
}

async fn channel(node: &Node) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client_addr())).unwrap();
    endpoint.connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_requests_are_accepted() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let channel = channel(&node).await;
    for encoding in [CompressionEncoding::Gzip, CompressionEncoding::Deflate] {
        let publish = |bytes: usize| v1::PublishRequest {
            stream: "s".into(),
            messages: vec![v1::Message {
                subject: "s".into(),
                payload: vec![7; bytes].into(),
                ..v1::Message::default()
            }],
            ..v1::PublishRequest::default()
        };
        let mut publisher = PublishServiceClient::new(channel.clone()).send_compressed(encoding);
        let ack = publisher.publish(publish(100_000)).await.unwrap().into_inner().acks[0];
        assert_eq!(
            api.get("s", 0, ack.sequence)
                .await
                .unwrap()
                .message
                .unwrap()
                .payload
                .len(),
            100_000
        );
        // The size limit applies to the decompressed request.
        let e = Failure::from(publisher.publish(publish(17 << 20)).await.unwrap_err());
        assert_eq!(
            (e.reason.as_str(), e.retry.as_str()),
            ("REQUEST_TOO_LARGE", "cannot_work"),
            "{e:?}"
        );
        let mut health = HealthClient::new(channel.clone()).send_compressed(encoding);
        let service = "mainstem.v1.ClusterService".into();
        health.check(HealthCheckRequest { service }).await.unwrap();
    }
}

/// The batches before the oversized frame are acknowledged first.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_frame_ends_session_with_error() {
    use v1::publish_session_request::Frame as In;
    use v1::publish_session_response::Frame as Out;
    let node = Node::start(Options::plain()).await;
    node.api().await.create_simple("s", 1).await;
    let open = v1::PublishOpen {
        stream: "s".into(),
        ..v1::PublishOpen::default()
    };
    let batch = |producer_sequence, batch| {
        In::Batch(v1::PublishBatch {
            map_epoch: 1,
            producer_sequence,
            batch,
            ..v1::PublishBatch::default()
        })
    };
    let good = encode(&[Record::new("s", "x")], Codec::None);
    let frames = [In::Open(open), batch(1, good), batch(2, vec![0; 17 << 20].into())];
    let frames = frames.map(|frame| v1::PublishSessionRequest { frame: Some(frame) });
    let publisher = PublishServiceClient::new(channel(&node).await);
    let mut publisher = publisher.send_compressed(CompressionEncoding::Gzip);
    let responses = publisher.publish_session(tokio_stream::iter(frames)).await;
    let mut responses = responses.unwrap().into_inner();
    let mut acks = 0;
    let end = loop {
        match responses.message().await {
            Ok(Some(response)) => acks += usize::from(matches!(response.frame, Some(Out::Ack(_)))),
            Ok(None) => panic!("the session ended without an error"),
            Err(status) => break Failure::from(status),
        }
    };
    assert_eq!(
        (acks, end.reason.as_str(), end.retry.as_str()),
        (1, "REQUEST_TOO_LARGE", "cannot_work"),
        "{end:?}"
    );
}

/// A client with default limits can read everything, by page and by session, even from batches of 8 MiB or batches that
/// are mostly headers.
#[tokio::test(flavor = "multi_thread")]
async fn responses_fit_default_client_limits() {
    const MESSAGES: u64 = 70;
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut records = vec![Record::new("s", vec![1; 200_000]); 40];
    let mut session = api.session_on("s").await.unwrap();
    session.ask(1, encode(&records, Codec::None)).await.unwrap();
    records = vec![Record::new("s", "x"); 30];
    for record in &mut records {
        record.headers = (0..4).map(|n| (format!("h{n}"), vec![2; 50_000])).collect();
    }
    session.ask(2, encode(&records, Codec::Zstd)).await.unwrap();

    let mut reader = ReadServiceClient::new(channel(&node).await);
    for max_bytes in [0, 300_000, 8 << 20] {
        let mut request = v1::FetchRequest {
            stream: "s".into(),
            max_messages: 1_000,
            max_bytes,
            ..v1::FetchRequest::default()
        };
        let mut next = 1;
        loop {
            let page = reader.fetch(request.clone()).await.unwrap().into_inner();
            for message in &page.messages {
                assert_eq!(message.sequence, next);
                next += 1;
            }
            let bytes = page.encoded_len();
            let most = [1 << 20, max_bytes as usize][usize::from(max_bytes > 0)];
            assert!(
                page.messages.len() < 2 || bytes <= most + 1_000,
                "{bytes} bytes instead of {max_bytes}"
            );
            if page.caught_up {
                break;
            }
            request.start = Some(v1::StartPosition {
                at: Some(v1::start_position::At::Cursor(page.cursor)),
            });
        }
        assert_eq!(next, MESSAGES + 1);
    }

    let open = v1::ReadOpen {
        stream: "s".into(),
        credit: Some(v1::ReadCredit {
            messages: u64::MAX,
            bytes: u64::MAX,
        }),
        stop_at_tail: true,
        ..v1::ReadOpen::default()
    };
    let open = v1::ReadSessionRequest {
        frame: Some(v1::read_session_request::Frame::Open(open)),
    };
    let mut frames = reader
        .read_session(tokio_stream::once(open))
        .await
        .unwrap()
        .into_inner();
    let mut read = 0;
    while let Some(frame) = frames.message().await.unwrap() {
        if let Some(v1::read_session_response::Frame::Batch(batch)) = frame.frame {
            read += u64::from(batch.messages);
        }
    }
    assert_eq!(read, MESSAGES);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_error_names_the_setting() {
    let node = Node::start(Options::plain().flag("--connections-max", "1")).await;
    let first = node.api().await;
    first.info().await.unwrap();
    let second = Api::connect(&node.client_addr()).await.unwrap();
    let e = second.info().await.unwrap_err();
    assert_eq!(
        (e.reason.as_str(), e.retry.as_str()),
        ("TOO_MANY_CONNECTIONS", "did_not_happen"),
        "{e:?}"
    );
    assert!(
        e.message.contains("1 client connections") && e.message.contains("limits.connections_max"),
        "{e:?}"
    );
    assert!(node.has_logged(&["connection refused", "limits.connections_max"]));
    drop(first);
    until("a connection slot is free again", async || second.info().await.is_ok()).await;
}

/// Calls reach their deadlines together when a node stalls.
#[tokio::test(flavor = "multi_thread")]
async fn cancelled_calls_leave_their_connection_open() {
    const CALLS: usize = 200;
    let node = Node::start(Options::plain()).await;
    let stream = TcpStream::connect(node.client_addr()).await.unwrap();
    let (client, mut connection) = h2::client::handshake(stream).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    tokio::spawn(connection);
    let call = async || {
        let request = http::Request::post(format!("http://{}/grpc.health.v1.Health/Check", node.client_addr()));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        client.clone().ready().await?.send_request(request, false)
    };
    pings.ping(h2::Ping::opaque()).await.unwrap();

    node.pause();
    for _ in 0..CALLS {
        let (_response, mut body) = call().await.unwrap();
        // h2 does not send a call that is cancelled while it is still queued.
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        body.send_reset(h2::Reason::CANCEL);
    }
    node.resume();
    let (response, mut body) = call().await.unwrap();
    body.send_data(framed(false, 0, &[]), true).unwrap();
    assert_eq!(response.await.unwrap().status(), 200);
}
