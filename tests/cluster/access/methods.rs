//! Calls every method of the protocol with and without the permission that it needs, over gRPC and as JSON.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use mainstem::wire::{DESCRIPTOR_SET, v1};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::{Value, json};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::matrix::{Caller, EVERYONE, Matrix, ack_token, is_allowed};
use super::{DENIED, consumer_spec, failure, message, reason, spec};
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
async fn call_grpc(api: &Api, method: &MethodDescriptor, request: Vec<u8>) -> Result<Bytes, Failure> {
    let path = format!("/mainstem.v1.{}", name_of(method));
    let mut grpc = tonic::client::Grpc::new(api.transport());
    grpc.ready().await.unwrap();
    let requests = tonic::Request::new(tokio_stream::once(request.into()));
    let mut responses = grpc.streaming(requests, path.parse().unwrap(), Raw).await?.into_inner();
    Ok(responses.message().await?.unwrap_or_default())
}

/// Calls a method over gRPC. A unary method must grant or deny the same request as JSON in the same way.
async fn call(caller: &Caller, method: &MethodDescriptor, stream: &str) -> Result<Bytes, Failure> {
    let (name, (_, request)) = (name_of(method), case(method, stream));
    let result = call_grpc(&caller.grpc, method, request.clone()).await;
    if !method.is_client_streaming() && !method.is_server_streaming() {
        let request = DynamicMessage::decode(method.input(), request.as_slice()).unwrap();
        let reply = caller.http.call(&name, &serde_json::to_value(request).unwrap()).await;
        match &result {
            Ok(_) => assert_eq!(reply.status, 200, "{name}: {reply:?}"),
            Err(error) => {
                assert_eq!(reply.reason(), error.reason, "{name}: {reply:?}");
                assert_eq!(reply.json()["retry"], error.retry, "{name}");
                if error.reason == DENIED {
                    assert_eq!(reply.status, 403, "{name}");
                    assert_eq!(reply.json()["message"], error.message, "{name}");
                }
            }
        }
    }
    result
}

fn name_of(method: &MethodDescriptor) -> String {
    format!("{}/{}", method.parent_service().name(), method.name())
}

/// Returns every public method, by its name.
fn methods() -> BTreeMap<String, MethodDescriptor> {
    let pool = DescriptorPool::decode(DESCRIPTOR_SET).unwrap();
    let mut methods = BTreeMap::new();
    for service in pool
        .services()
        .filter(|service| service.package_name() == "mainstem.v1")
    {
        methods.extend(service.methods().map(|method| (name_of(&method), method)));
    }
    methods
}

/// Returns a request for a method, and the names of the users who may send it. No request changes anything that
/// another request depends on.
fn case(method: &MethodDescriptor, stream: &str) -> (&'static str, Vec<u8>) {
    let encode = |request: Value| {
        DynamicMessage::deserialize(method.input(), request)
            .unwrap()
            .encode_to_vec()
    };
    let bucket = || encode(json!({"bucket": stream}));
    let key = || encode(json!({"bucket": stream, "key": "key"}));
    let lock = |id: &str| encode(json!({"bucket": stream, "key": "lock", id: "1"}));
    macro_rules! request {
        ($type:ident $(, $field:ident: $value:expr)*) => {
            v1::$type { $($field: $value.into(),)* ..Default::default() }.encode_to_vec()
        };
    }
    let worker = || consumer_spec(stream, "worker", &[]);
    let by_sequence = v1::GetBySequence { shard: 0, sequence: 1 };
    let any_grant = "publish read consume observe manage operate backup worker rival";
    match method.name() {
        "CreateBucket" => ("manage", bucket()),
        "Get" if method.parent_service().name() == "KeyValueService" => ("read", key()),
        "Put" | "Delete" => ("publish", key()),
        "Keys" | "Watch" => ("read", bucket()),
        "AcquireLock" => ("publish-read", lock("request_id")),
        "RenewLock" | "ReleaseLock" => ("publish-read", lock("lock_id")),
        "Tail" => ("read", encode(json!({"stream": stream}))),
        "WhoAmI" | "GetServerInfo" | "ListStreams" | "ListMirrors" | "ListNamespaceQuotas" => (EVERYONE, Vec::new()),
        "SetAccessMode" | "GetAccessReport" | "CreateUser" | "GetUser" | "ListUsers" | "UpdateUser" | "DeleteUser"
        | "CreateRole" | "UpdateRole" | "DeleteRole" | "SetNamespaceQuota" => ("", Vec::new()),
        "SetIssuer" | "DeleteIssuer" => ("", Vec::new()),
        "ExportUsers" | "ListRoles" | "ListIssuers" => ("backup", Vec::new()),
        "RenewSessions" => (EVERYONE, encode(json!({"renewalId": "0123456789abcdef"}))),
        "GetCluster" | "ListNodes" | "WatchEvents" | "Plan" | "ListRemotes" | "GetUpgrade" => {
            ("operate backup", Vec::new())
        }
        "GetProtection" | "ListLinkPolicies" | "GetRegionStatus" | "GetSettings" => ("operate backup", Vec::new()),
        "StepDown" | "MoveReplica" | "DrainNode" | "UndrainNode" | "RemoveNode" | "SetRemote" | "RemoveRemote"
        | "UpdateUpgrade" => ("operate", Vec::new()),
        "VerifyData" | "GetTier" | "VerifyTier" => ("operate", Vec::new()),
        "ListClients" | "DisconnectClient" => ("", Vec::new()),
        "AcceptLoss" | "SetTier" => ("", Vec::new()),
        "ListStoredShards" | "RestoreStoredShard" | "DeleteStoredShard" => ("", Vec::new()),
        "RunTierJob" | "MoveTier" | "UnsetTier" => ("", Vec::new()),
        "ListQuarantined" | "ReadQuarantined" | "DropQuarantined" | "Recover" => ("", Vec::new()),
        "ListLockouts" => ("operate", Vec::new()),
        "RestoreUsers" | "AdoptUsers" => ("", Vec::new()),
        "RecordBackup" | "ListBackups" => ("operate backup", Vec::new()),
        "ForgetBackup" => ("operate", Vec::new()),
        // Otherwise this needs both `read` and `observe`.
        "ExportShard" => ("backup", request!(ExportShardRequest, name: stream)),
        // These need both `manage` and `publish`.
        "BeginRestore" => ("", request!(BeginRestoreRequest, spec: spec(stream, &[]))),
        "RestoreShard" => ("", request!(RestoreShardRequest, name: stream)),
        "ImportNats" => ("", request!(ImportNatsRequest, name: stream)),
        "ImportKafka" => ("", encode(json!({"name": stream, "start_offset": "0"}))),
        "ConvertKafkaTopic" => (
            "",
            encode(json!({"topic": stream, "partitions": 1, "replication_factor": 1})),
        ),
        "ConvertNatsStream" => (
            "manage",
            request!(ConvertNatsStreamRequest, config: format!(r#"{{"name":"{stream}"}}"#)),
        ),
        "FinishRestore" => ("", request!(FinishRestoreRequest, name: stream)),
        "RecordFailover" | "EndFailover" | "SetLinkSharing" => ("operate", Vec::new()),
        "UnprotectRegion" | "LowerDurability" => ("operate", Vec::new()),
        "SetSettings" => ("operate", Vec::new()),
        // This needs `operate`, and `manage` on all streams.
        "ProtectRegion" => ("", Vec::new()),
        "GetReport" => ("observe operate backup", request!(GetReportRequest, stream: stream)),
        "GetStream" => (any_grant, request!(GetStreamRequest, name: stream)),
        // The first field of both requests is a stream.
        "CreateStream" | "EnsureStream" | "CheckSpecs" => {
            ("manage", request!(CreateStreamRequest, spec: spec(stream, &[])))
        }
        "UpdateStream" => ("manage", request!(UpdateStreamRequest, spec: spec(stream, &[]))),
        "DeleteStream" => (
            "manage",
            request!(DeleteStreamRequest, name: stream, expected_revision: 999u64),
        ),
        "UndeleteStream" => ("manage", request!(UndeleteStreamRequest, name: stream)),
        "PurgeStream" => ("manage", request!(PurgeStreamRequest, name: stream, filter: "none")),
        "CreateMirror" => (
            "manage-operate",
            request!(CreateMirrorRequest, name: stream, cluster: "unlinked"),
        ),
        "PromoteMirror" => ("manage-operate", request!(PromoteMirrorRequest, name: stream)),
        "RejoinMirror" => ("manage-operate", request!(RejoinMirrorRequest, name: stream)),
        "DetachMirror" => ("manage-operate", request!(DetachMirrorRequest, name: stream)),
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
            "consume manage worker",
            v1::CreateConsumerRequest {
                spec: Some(worker()),
                ensure: false,
            }
            .encode_to_vec(),
        ),
        "GetConsumer" => (
            "consume observe manage operate backup worker",
            request!(GetConsumerRequest, stream: stream, name: "worker"),
        ),
        "ListConsumers" => (
            "consume observe manage operate backup worker rival",
            request!(ListConsumersRequest, stream: stream),
        ),
        "UpdateConsumer" => ("manage worker", request!(UpdateConsumerRequest, spec: worker())),
        // No consumer has this ID, so there is none to check. `consumers.rs` tests real deletions.
        "DeleteConsumer" => (
            "manage worker rival",
            request!(DeleteConsumerRequest, stream: stream, name: "worker", id: 1u64),
        ),
        "ResetConsumer" => (
            "manage worker",
            request!(ResetConsumerRequest, stream: stream, name: "worker"),
        ),
        "ReleaseConsumer" => (
            "manage worker",
            request!(ReleaseConsumerRequest, stream: stream, name: "worker"),
        ),
        "ListDeadLetters" => (
            "consume worker",
            request!(ListDeadLettersRequest, stream: stream, name: "worker"),
        ),
        "SettleDeadLetters" => (
            "consume manage worker",
            request!(SettleDeadLettersRequest, stream: stream, name: "worker"),
        ),
        "SettlePending" => ("consume worker", encode(json!({"stream": stream, "name": "worker"}))),
        "Pull" => (
            "consume worker",
            encode(json!({"stream": stream, "consumer": "worker"})),
        ),
        "Settle" => (
            "consume worker",
            encode(json!({"acks": [{"token": ack_token(stream)}]})),
        ),
        "Work" => (
            "consume worker",
            encode(json!({"open": {"stream": stream, "consumer": "worker"}})),
        ),
        "ConsumeSession" => {
            let open = v1::ConsumeOpen {
                stream: stream.into(),
                consumer: "worker".into(),
                ..Default::default()
            };
            let frame = Some(v1::consume_session_request::Frame::Open(open));
            ("consume worker", v1::ConsumeSessionRequest { frame }.encode_to_vec())
        }
        other => panic!("add a request for the method {other}, and the users who may call it"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_method_requires_its_permission() {
    let matrix = Matrix::start().await;
    let (users, anonymous) = (&matrix.users, &matrix.anonymous);
    let methods = methods();
    assert!(methods.len() >= 60, "{:?}", methods.keys());
    for (method, descriptor) in &methods {
        let (allowed, _) = case(descriptor, "orders");
        let expected = if descriptor.name() == "WhoAmI" {
            "OK"
        } else {
            "AUTHENTICATION_REQUIRED"
        };
        assert_eq!(
            reason(call(anonymous, descriptor, "orders").await),
            expected,
            "{method}"
        );
        for (name, caller) in users {
            let result = call(caller, descriptor, "orders").await;
            let is_denied = reason(result.clone()) == DENIED;
            assert_eq!(is_denied, !is_allowed(name, allowed), "{method} as {name}: {result:?}");
        }
        let as_neighbour = async |stream| call(&users["neighbour"], descriptor, stream).await;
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
        } else if descriptor.name() != "GetServerInfo" {
            let response = as_neighbour("orders").await.unwrap();
            assert!(!String::from_utf8_lossy(&response).contains("orders"), "{method}");
        }
    }

    let undecodable = call_grpc(&anonymous.grpc, &methods["PublishService/Publish"], vec![0xff; 16]).await;
    assert_eq!(
        reason(undecodable),
        "AUTHENTICATION_REQUIRED",
        "the body is not decoded"
    );
    let undecodable = anonymous
        .http
        .call("PublishService/Publish", &json!({"stream": 1}))
        .await;
    assert_eq!(undecodable.status, 401, "the body is not parsed");
    let denial = failure(call(&users["read"], &methods["PublishService/Publish"], "orders").await);
    assert_eq!(
        denial.message,
        "user \"read\" may not publish to stream \"orders\"; an administrator can allow it with `mainstem grant read \
         publish orders`"
    );
    let wildcard = failure(call(&users["read"], &methods["ReadService/Fetch"], "*").await);
    assert!(!wildcard.message.contains("mainstem grant"), "{wildcard:?}");
}
