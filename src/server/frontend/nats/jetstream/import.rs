//! The server side of `mainstem import nats`. It maps settings and headers exactly as the listener does.

use serde::Deserialize;

use super::consumer_config::ConsumerConfig;
use super::error::{ApiError, ApiResult};
use super::json::{parse, parse_time};
use super::stream_config::StreamConfig;
use crate::base::reason;
use crate::model::instruction::TTL;
use crate::nats::headers;
use crate::service::{Imported, ImportedConsumer, Permission, RequestContext, Service, ServiceError};
use crate::wire::v1::{self, import_nats_request::Content};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Position {
    consumer_seq: u64,
    stream_seq: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConsumerInfo {
    name: String,
    created: String,
    config: ConsumerConfig,
    delivered: Position,
    ack_floor: Position,
    num_ack_pending: u64,
}

fn invalid(error: ApiError) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, error.description)
}

fn consumer(namespace: &str, stream: &str, json: &str) -> ApiResult<ImportedConsumer> {
    let mut info: ConsumerInfo = parse(json.as_bytes())?;
    let spec = info
        .config
        .normalise()
        .and_then(|()| info.config.to_spec(namespace, stream, info.config.start()?));
    // JetStream does not report which messages above the ack floor are acknowledged, so all of them are redelivered.
    let settled = if info.num_ack_pending == 0 {
        info.delivered
    } else {
        info.ack_floor
    };
    Ok(ImportedConsumer {
        spec: spec.map_err(|error| ApiError::bad_consumer(format!("consumer {:?}: {error}", info.name)))?,
        created_us: parse_time("created", &info.created)?,
        next: settled.stream_seq.saturating_add(1).max(info.config.opt_start_seq),
        delivered: settled.consumer_seq,
    })
}

fn message(source: v1::NatsMessage) -> ApiResult<v1::StoredMessage> {
    let reject = |why: &dyn std::fmt::Display| ApiError::bad_request(format!("message {}: {why}", source.sequence));
    let message =
        headers::to_stored(&source.subject, &source.headers, source.payload).map_err(|error| reject(&error))?;
    if message
        .headers
        .iter()
        .any(|header| header.name == TTL && header.value.eq_ignore_ascii_case(b"never"))
    {
        return Err(reject(&"Nats-TTL: never is not supported"));
    }
    Ok(v1::StoredMessage {
        message: Some(message),
        shard: 0,
        sequence: source.sequence,
        append_time_us: parse_time("time", &source.time)?,
    })
}

pub fn convert_stream(
    context: &RequestContext,
    request: v1::ConvertNatsStreamRequest,
) -> Result<v1::ConvertNatsStreamResponse, ServiceError> {
    let config: StreamConfig = parse(request.config.as_bytes()).map_err(invalid)?;
    context.require(Permission::stream(v1::Action::Manage, &request.namespace, &config.name))?;
    if !config.sources.is_empty() {
        let why = "a stream with sources cannot be imported, because it would copy their messages again";
        return Err(ServiceError::new(reason::BAD_REQUEST, why));
    }
    let spec = config
        .into_spec(&v1::StreamSpec {
            namespace: request.namespace,
            ..Default::default()
        })
        .map_err(invalid)?;
    for info in &request.consumers {
        consumer(&spec.namespace, &spec.name, info)
            .map_err(invalid)?
            .authorize(context)?;
    }
    Ok(v1::ConvertNatsStreamResponse { spec: Some(spec) })
}

pub async fn store(
    service: &Service,
    context: &RequestContext,
    request: v1::ImportNatsRequest,
) -> Result<v1::RestoreShardResponse, ServiceError> {
    let v1::ImportNatsRequest {
        namespace,
        name,
        stream_id,
        content,
    } = request;
    let convert = |content| {
        Ok(match content {
            Content::Floor(floor) => Imported::Floor(floor),
            Content::Range(range) => Imported::Range(
                range.first..range.end,
                range.messages.into_iter().map(message).collect::<ApiResult<_>>()?,
            ),
            Content::Consumers(all) => Imported::Consumers(
                all.infos
                    .iter()
                    .map(|info| consumer(&namespace, &name, info))
                    .collect::<ApiResult<_>>()?,
            ),
        })
    };
    let imported = content.map(convert).transpose().map_err(invalid)?;
    service
        .backups
        .import(
            context,
            v1::RestoreShardRequest {
                namespace,
                name,
                stream_id,
                ..Default::default()
            },
            imported,
        )
        .await
}
