//! Calls every method of the protocol with and without the permission that it needs.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use mainstem::wire::{DESCRIPTOR_SET, v1};
use prost::Message as _;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::{DENIED, closed, consumer_spec, create_consumer, failure, message, reason, spec};
use crate::harness::{Api, Failure};

/// A codec for messages that are already encoded.
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Sends one request message to any kind of method, and returns the first response message.
async fn call(api: &Api, path: &str, request: Vec<u8>) -> Result<Bytes, Failure> {
    let mut grpc = tonic::client::Grpc::new(api.transport());
    grpc.ready().await.unwrap();
    let requests = tonic::Request::new(tokio_stream::once(request.into()));
    let mut responses = grpc.streaming(requests, path.parse().unwrap(), Raw).await?.into_inner();
    Ok(responses.message().await?.unwrap_or_default())
}

/// Returns the path of every public method, by its name.
fn methods() -> BTreeMap<String, String> {
    let descriptors = prost_types::FileDescriptorSet::decode(DESCRIPTOR_SET).unwrap();
    let mut methods = BTreeMap::new();
    for file in descriptors.file.iter().filter(|file| file.package() == "mainstem.v1") {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/mainstem.v1.{}/{}", service.name(), method.name());
                assert_eq!(methods.insert(method.name().to_owned(), path), None);
            }
        }
    }
    methods
}

/// Stands for every authenticated user.
const EVERYONE: &str = "*";

/// Returns a request for a method, and the names of the users who may send it. Each user is named after its only
/// action. No request changes anything that another request depends on.
fn case(method: &str, stream: &str) -> (&'static str, Vec<u8>) {
    macro_rules! request {
        ($type:ident $(, $field:ident: $value:expr)*) => {
            v1::$type { $($field: $value.into(),)* ..Default::default() }.encode_to_vec()
        };
    }
    let worker = || consumer_spec(stream, "worker", &[]);
    let by_sequence = v1::GetBySequence { shard: 0, sequence: 1 };
    let any_grant = "publish read consume observe manage operate";
    match method {
        "WhoAmI" | "GetServerInfo" | "ListStreams" | "ListMirrors" | "ListNamespaceQuotas" => (EVERYONE, Vec::new()),
        "SetAccessMode" | "GetAccessReport" | "CreateUser" | "GetUser" | "ListUsers" | "UpdateUser" | "DeleteUser"
        | "CreateRole" | "ListRoles" | "UpdateRole" | "DeleteRole" | "SetNamespaceQuota" => ("", Vec::new()),
        "GetCluster" | "ListNodes" | "WatchEvents" | "Plan" | "ListRemotes" | "GetUpgrade" => ("operate", Vec::new()),
        "StepDown" | "MoveReplica" | "DrainNode" | "UndrainNode" | "RemoveNode" | "UpdateSettings" | "SetRemote"
        | "RemoveRemote" | "UpdateUpgrade" => ("operate", Vec::new()),
        "VerifyData" => ("operate", Vec::new()),
        "AcceptLoss" => ("", Vec::new()),
        "ListQuarantined" | "ReadQuarantined" | "DropQuarantined" => ("", Vec::new()),
        "ListLockouts" => ("operate", Vec::new()),
        "ExportUsers" | "RestoreUsers" => ("", Vec::new()),
        "RecordBackup" | "ListBackups" | "ForgetBackup" => ("operate", Vec::new()),
        // These need both `read` and `observe`, or both `manage` and `publish`.
        "ExportShard" => ("", request!(ExportShardRequest, name: stream)),
        "BeginRestore" => ("", request!(BeginRestoreRequest, spec: spec(stream, &[]))),
        "RestoreShard" => ("", request!(RestoreShardRequest, name: stream)),
        "ImportNats" => ("", request!(ImportNatsRequest, name: stream)),
        "ConvertNatsStream" => (
            "manage",
            request!(ConvertNatsStreamRequest, config: format!(r#"{{"name":"{stream}"}}"#)),
        ),
        "FinishRestore" => ("", request!(FinishRestoreRequest, name: stream)),
        "GetProtection" | "RecordFailover" | "EndFailover" | "SetLinkSharing" | "ListLinkPolicies" => {
            ("operate", Vec::new())
        }
        "GetRegionStatus" | "UnprotectRegion" => ("operate", Vec::new()),
        "GetSettings" | "SetSettings" => ("operate", Vec::new()),
        // This needs `operate`, and `manage` on all streams.
        "ProtectRegion" => ("", Vec::new()),
        "GetReport" => ("observe operate", request!(GetReportRequest, stream: stream)),
        "GetStream" => (any_grant, request!(GetStreamRequest, name: stream)),
        "CreateStream" => ("manage", request!(CreateStreamRequest, spec: spec(stream, &[]))),
        "UpdateStream" => ("manage", request!(UpdateStreamRequest, spec: spec(stream, &[]))),
        "DeleteStream" => (
            "manage",
            request!(DeleteStreamRequest, name: stream, expected_revision: 999u64),
        ),
        "UndeleteStream" => ("manage", request!(UndeleteStreamRequest, name: stream)),
        "PurgeStream" => ("manage", request!(PurgeStreamRequest, name: stream, filter: "none")),
        // These need both `manage` and `operate`.
        "CreateMirror" => (
            "mirror",
            request!(CreateMirrorRequest, name: stream, cluster: "unlinked"),
        ),
        "PromoteMirror" => ("mirror", request!(PromoteMirrorRequest, name: stream)),
        "RejoinMirror" => ("mirror", request!(RejoinMirrorRequest, name: stream)),
        "DetachMirror" => ("mirror", request!(DetachMirrorRequest, name: stream)),
        "Publish" => (
            "publish",
            request!(PublishRequest, stream: stream, messages: [message(stream)]),
        ),
        "PublishSession" => {
            let open = v1::PublishOpen {
                stream: stream.into(),
                ..Default::default()
            };
            let frame = Some(v1::publish_session_request::Frame::Open(open));
            ("publish", v1::PublishSessionRequest { frame }.encode_to_vec())
        }
        "Get" => (
            "read",
            request!(GetRequest, stream: stream, by: v1::get_request::By::Sequence(by_sequence)),
        ),
        "GetMany" => {
            let by = Some(v1::get_by::By::Sequence(by_sequence));
            (
                "read",
                request!(GetManyRequest, stream: stream, messages: [v1::GetBy { by }]),
            )
        }
        "Fetch" => ("read", request!(FetchRequest, stream: stream)),
        "ListSubjects" => ("read", request!(ListSubjectsRequest, stream: stream)),
        "ReadSession" => {
            let open = v1::ReadOpen {
                stream: stream.into(),
                ..Default::default()
            };
            let frame = Some(v1::read_session_request::Frame::Open(open));
            ("read", v1::ReadSessionRequest { frame }.encode_to_vec())
        }
        "CreateConsumer" => (
            "consume manage",
            v1::CreateConsumerRequest { spec: Some(worker()) }.encode_to_vec(),
        ),
        "GetConsumer" => (
            "consume observe manage operate",
            request!(GetConsumerRequest, stream: stream, name: "worker"),
        ),
        "ListConsumers" => (
            "consume observe manage operate",
            request!(ListConsumersRequest, stream: stream),
        ),
        "UpdateConsumer" => ("manage", request!(UpdateConsumerRequest, spec: worker())),
        "DeleteConsumer" => (
            "manage",
            request!(DeleteConsumerRequest, stream: stream, name: "worker", id: 1u64),
        ),
        "ResetConsumer" => ("manage", request!(ResetConsumerRequest, stream: stream, name: "worker")),
        "ReleaseConsumer" => (
            "manage",
            request!(ReleaseConsumerRequest, stream: stream, name: "worker"),
        ),
        "ListDeadLetters" => (
            "consume",
            request!(ListDeadLettersRequest, stream: stream, name: "worker"),
        ),
        "SettleDeadLetters" => (
            "consume manage",
            request!(SettleDeadLettersRequest, stream: stream, name: "worker"),
        ),
        "Consume" => ("consume", request!(ConsumeRequest, stream: stream, consumer: "worker")),
        "Pull" => {
            let mut pull = v1::PullRequest::default();
            (pull.stream, pull.consumer) = (stream.into(), "worker".into());
            ("consume", pull.encode_to_vec())
        }
        "Settle" => {
            let token = mainstem::model::ack_token::AckToken {
                stream: stream.into(),
                consumer: "worker".into(),
                sequence: 1,
                ..Default::default()
            };
            let mut settle = v1::SettleRequest::default();
            settle.acks.push(v1::TokenAck::new(token.to_text(), v1::AckKind::Done));
            ("consume", settle.encode_to_vec())
        }
        "ConsumeSession" => {
            let open = v1::ConsumeOpen {
                stream: stream.into(),
                consumer: "worker".into(),
                ..Default::default()
            };
            let frame = Some(v1::consume_session_request::Frame::Open(open));
            ("consume", v1::ConsumeSessionRequest { frame }.encode_to_vec())
        }
        other => panic!("add a request for the method {other}, and the users who may call it"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_requires_its_permission() {
    let (_cluster, admin) = closed().await;
    admin.create_simple("orders", 1).await;
    admin.publish("orders", vec![message("orders")]).await.unwrap();
    create_consumer(&admin, consumer_spec("orders", "worker", &[]))
        .await
        .unwrap();
    let mut users = BTreeMap::new();
    for (name, grants) in [
        ("nothing", &[][..]),
        (
            "neighbour",
            &[
                "publish,read,consume,observe,manage other",
                "publish,read,consume,observe,manage other/*",
            ],
        ),
        ("publish", &["publish orders"]),
        ("read", &["read orders"]),
        ("consume", &["consume orders"]),
        ("observe", &["observe orders"]),
        ("manage", &["manage orders"]),
        ("operate", &["operate */*"]),
        ("mirror", &["manage orders", "operate */*"]),
    ] {
        users.insert(name, admin.as_new_user(name, grants).await);
    }
    let anonymous = admin.with_authorization(None);
    let methods = methods();
    assert!(methods.len() >= 60, "{methods:?}");
    for (method, path) in &methods {
        let (allowed, request) = case(method, "orders");
        let expected = if method == "WhoAmI" {
            "OK"
        } else {
            "AUTHENTICATION_REQUIRED"
        };
        assert_eq!(
            reason(call(&anonymous, path, request.clone()).await),
            expected,
            "{method}"
        );
        for (name, api) in &users {
            let is_listed = |name: &str| allowed.split(' ').any(|allowed| allowed == name);
            let inherits = *name == "mirror" && (is_listed("manage") || is_listed("operate"));
            let result = call(api, path, request.clone()).await;
            let is_denied = reason(result.clone()) == DENIED;
            let is_allowed = allowed == EVERYONE || is_listed(name) || inherits;
            assert_eq!(is_denied, !is_allowed, "{method} as {name}: {result:?}");
        }
        let as_neighbour = async |stream| call(&users["neighbour"], path, case(method, stream).1).await;
        if allowed != EVERYONE {
            let (existing, missing) = (
                failure(as_neighbour("orders").await),
                failure(as_neighbour("absent").await),
            );
            assert_eq!(
                existing.message,
                missing.message.replace("absent", "orders"),
                "{method}"
            );
        } else if method != "GetServerInfo" {
            let response = as_neighbour("orders").await.unwrap();
            assert!(!String::from_utf8_lossy(&response).contains("orders"), "{method}");
        }
    }

    let undecodable = call(&anonymous, &methods["Publish"], vec![0xff; 16]).await;
    assert_eq!(
        reason(undecodable),
        "AUTHENTICATION_REQUIRED",
        "the body is not decoded"
    );
    let denial = failure(call(&users["read"], &methods["Publish"], case("Publish", "orders").1).await);
    assert_eq!(
        denial.message,
        "user \"read\" may not publish to stream \"orders\"; an administrator can allow it with `mainstem grant read \
         publish orders`"
    );
    let wildcard = failure(call(&users["read"], &methods["Fetch"], case("Fetch", "*").1).await);
    assert!(!wildcard.message.contains("mainstem grant"), "{wildcard:?}");
}
