//! Code that was written against the first release of the client must keep compiling. It may name every field of a public struct or a
//! small protobuf message, match public enums exhaustively, and rely on type inference. Only ever add to this file.

mod v0_3;

use std::time::Duration;

use mainstem::client::proto::{self, get_request::By};
use mainstem::client::*;

use crate::harness::{Node, Options};

/// A pattern without `..` compiles only if it names every field, like a struct literal.
macro_rules! has_exactly {
    ($($($type:ident)::+ { $($field:ident),* })*) => {
        $(let _ = |$($type)::+ { $($field: _),* }: $($type)::+| ();)*
    };
}

/// A match without a wildcard arm compiles only if it names every variant.
macro_rules! is_one_of {
    ($($type:ty: $pattern:pat,)*) => {
        $(let _ = |value: $type| match value { $pattern => () };)*
    };
}

#[test]
fn structs_have_their_released_fields() {
    has_exactly! {
        BatchReceipt { stream_id, epoch, shard, first, last, tail, term, append_time_us, duplicates, repeated, durability }
        BatchReport { messages, bytes, ordinals, since, outcome }
        BucketSettings { history, replicas, shards, max_age, marker_ttl, max_value_bytes }
        ClientConfig { addresses, learn_nodes, namespace, tls, connect_timeout, call_timeout, retry_for }
        ClientError { reason, retry, message, leader, actual, code }
        Entry { key, value, revision, time_us }
        Expect { last_sequence, subject_last_sequence }
        Fetched { messages, cursor, caught_up, freshness }
        Message { subject, payload, key, message_id, event_time_us, headers }
        PubAck { stream_id, epoch, shard, sequence, duplicate, tail, term, append_time_us, durability }
        Purge { shards, before_sequence, keep, filter }
        RecordFields { subject, key, message_id, event_time, headers, payload }
        RecordView { position, subject, key, message_id, event_time, headers, payload, raw, size }
        StoredMessage { shard, sequence, append_time_us, subject, payload, key, message_id, event_time_us, headers }
        TlsConfig { ca_pem, identity_pem, server_name }
        WaitReport { reason, waited, timeout }
        proto::Ack { shard, sequence, count, kind, delay_us, session, attempt, reason }
        proto::BySubjectTokens { positions }
        proto::ConsumerSpec {
            namespace, stream, name, description, start, filters, ack, ack_wait_us, backoff_us, max_deliver, max_ack_pending,
            sharing, headers_only, inactive_us, paused_until_us, metadata, last_per_subject, bytes_per_second, replay
        }
        mainstem::wire::v1::StreamSpec {
            namespace, name, description, subjects, partitioning, shards, replicas, limits, duplicate_window_us,
            duplicate_ids_max, metadata, durability, dedicated, placement, sources, retention, max_per_subject, sealed,
            deny_delete, deny_purge, discard_new_per_subject, first_sequence, counters, transform, allow_ttl,
            delete_marker_ttl_us, allow_rollup, allow_schedules
        }
        proto::CreateMirrorRequest { namespace, name, cluster, replicas, placement, request_id }
        proto::Expectation { last_sequence, subject, subjects }
        proto::GetBySequence { shard, sequence }
        proto::GetFirstAtTime { shard, time_us }
        proto::GetLastBySubject { subject }
        proto::GetNextBySubject { shard, sequence, subject }
        proto::Limits { max_age_us, max_bytes, max_messages, max_message_bytes, discard }
        proto::MessagePosition { shard, sequence }
        proto::Partitioning { by }
        proto::Placement { zones, tags }
        proto::Remote { name, addresses, rights, paused, cluster_id }
        proto::StartPosition { at }
        proto::StreamSource { cluster, stream, filter, subject }
        proto::SubjectExpectation { subject, last_sequence }
        proto::SubjectTransform { filter, subject }
        proto::UpdateSettingsRequest { meta_voters_max, replace_after_us, moves_per_node_max, request_id }
    }
}

#[test]
fn enums_have_their_released_variants() {
    use proto::{AckKind, Consistency};
    is_one_of! {
        AckKind: AckKind::Unspecified | AckKind::Done | AckKind::Return | AckKind::InProgress | AckKind::Dead | AckKind::Unused,
        By: By::Sequence(_) | By::LastBySubject(_) | By::FirstAtTime(_) | By::NextBySubject(_),
        Codec: Codec::None | Codec::Lz4 | Codec::Zstd,
        Consistency: Consistency::Unspecified | Consistency::Linearizable | Consistency::Local,
        ReadEvent: ReadEvent::Batch(_)
            | ReadEvent::CaughtUp { tails: _, cursor: _, freshness: _ }
            | ReadEvent::Truncated { shard: _, from: _, to: _ }
            | ReadEvent::Heartbeat { tails: _, freshness: _ },
        RetryClass: RetryClass::DidNotHappen | RetryClass::MayHaveHappened | RetryClass::CannotWork,
        Rollup: Rollup::Subject | Rollup::All,
        Start: Start::Beginning | Start::New | Start::Sequence(_) | Start::TimeUs(_) | Start::Last(_) | Start::Cursor(_),
        Target: Target::Shard { stream: _, index: _ } | Target::Group(_),
    }
}

#[test]
fn handles_keep_their_auto_traits() {
    fn is_shareable<T: Send + Sync + Unpin + std::fmt::Debug + 'static>() {}
    is_shareable::<(Client, Bucket, Watch, Lock, Reader, Publisher, Consumer, Delivered)>();
}

#[tokio::test]
async fn a_program_for_the_first_release_runs() -> Result<(), ClientError> {
    // With this trait in scope, `watch.next()` must still mean the inherent method.
    use futures_util::StreamExt as _;

    let node = Node::start(Options::plain()).await;
    let client = Client::connect(&node.client_addr()).await?;
    // The argument types are inferred from the signatures.
    assert!(client.create_stream(Default::default()).await.is_err());
    assert!(client.create_consumer("s", Default::default()).await.is_err());
    let stream = proto::StreamSpec {
        name: "s".into(),
        retention: proto::RetentionPolicy::WorkQueue.into(),
        ..Default::default()
    };
    let (created, _existed): (proto::Stream, bool) = client.create_stream(stream).await?;
    let map = mainstem::model::ShardMap::try_from(created.map.as_ref().unwrap()).unwrap();
    assert_eq!(Some(proto::ShardMap::from(&map)), created.map);
    let consumer = proto::ConsumerSpec {
        name: "w".into(),
        ack_wait_us: Some(5_000_000),
        ..Default::default()
    };
    let (_, _existed): (proto::Consumer, bool) = client.create_consumer("s", consumer).await?;
    let messages = futures_util::stream::iter(["a", "b"]).map(|payload| Message::new("s", payload));
    client.publish("s", messages.collect().await, None).await?;
    let mut consumer = client.consumer("s", "w").open().await?;
    consumer.next().await?.unwrap().nak(Duration::ZERO);
    consumer.close().await?;

    client.create_bucket("b", Default::default()).await?;
    let bucket = client.bucket("b");
    let revision: u64 = bucket.put("k", "v").await?;
    let mut watch: Watch = bucket.watch(">", false).await?;
    let entry: Option<Entry> = watch.next().await?;
    assert_eq!(entry.unwrap().revision, revision);
    Ok(())
}
