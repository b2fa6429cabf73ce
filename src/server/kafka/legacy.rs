//! Versions that Sarama sends without negotiation, and that `kafka-protocol` no longer has.

use bytes::{BufMut, BytesMut};
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{ApiKey, OffsetCommitRequest};
use kafka_protocol::protocol::Message;

use crate::configs::FROM_DEFAULT;
use crate::error::Result;
use crate::frame::{Frame, Header, Response};
use crate::parser::Parser;
use crate::request::{Request, text};

/// Serves a request if it has such a version.
pub async fn serve(request: &Request<'_>, frame: &mut Frame) -> Result<Option<Response>> {
    match (request.header.key, request.header.version) {
        (ApiKey::OffsetCommit, 1) => Box::pin(offset_commit(request, frame)).await.map(Some),
        (ApiKey::DescribeConfigs, 0) => Box::pin(describe_configs(request, frame)).await.map(Some),
        _ => Ok(None),
    }
}

async fn offset_commit(request: &Request<'_>, frame: &Frame) -> Result<Response> {
    let (mut parser, mut commit) = (Parser::new(&frame.bytes, false), OffsetCommitRequest::default());
    (commit.group_id, commit.generation_id_or_member_epoch, commit.member_id) =
        (text(parser.string()?), parser.input.i32()?, text(parser.string()?));
    commit.topics = parser.list(|parser| {
        let topic = OffsetCommitRequestTopic::default().with_name(text(parser.string()?));
        Ok(topic.with_partitions(parser.list(|parser| {
            let (index, offset, _timestamp) = (
                parser.input.i32()?,
                i64::from_be_bytes(parser.input.array()?),
                parser.input.take(8)?,
            );
            let partition = OffsetCommitRequestPartition::default()
                .with_partition_index(index)
                .with_committed_offset(offset);
            Ok(partition.with_committed_metadata(Some(text(parser.string()?))))
        })?))
    })?;
    // The response to version 1 has the same format as that to the oldest version of `kafka-protocol`.
    Header {
        version: OffsetCommitRequest::VERSIONS.min,
        ..request.header.clone()
    }
    .respond(&request.offset_commit(commit).await)
}

async fn describe_configs(request: &Request<'_>, frame: &mut Frame) -> Result<Response> {
    // Version 1 only appends a flag to the request.
    frame.bytes = [&frame.bytes[..], &[0]].concat().into();
    let results = request.describe_configs(frame.decode(1)?).await.results;
    let (mut bytes, throttle_ms) = (BytesMut::zeroed(4), 0);
    for number in [request.header.correlation_id, throttle_ms, results.len() as i32] {
        bytes.put_i32(number);
    }
    for result in results {
        bytes.put_i16(result.error_code);
        put_string(&mut bytes, result.error_message.as_deref());
        bytes.put_i8(result.resource_type);
        put_string(&mut bytes, Some(&result.resource_name));
        bytes.put_i32(result.configs.len() as i32);
        for entry in result.configs {
            put_string(&mut bytes, Some(&entry.name));
            put_string(&mut bytes, entry.value.as_deref());
            bytes.extend([entry.read_only, entry.config_source == FROM_DEFAULT, entry.is_sensitive].map(u8::from));
        }
    }
    let length = bytes.len() as u32 - 4;
    bytes[..4].copy_from_slice(&length.to_be_bytes());
    Ok(bytes.into())
}

fn put_string(bytes: &mut BytesMut, text: Option<&str>) {
    bytes.put_i16(text.map_or(-1, |text| text.len() as i16));
    bytes.put_slice(text.unwrap_or_default().as_bytes());
}
