//! The server side of `mainstem import nats`. It maps settings and headers exactly as the listener does.

use serde::Deserialize;
use serde_json::Value;

use super::consumer_config::ConsumerConfig;
use super::error::{ApiError, ApiResult};
use super::json::{now_us, parse, parse_time};
use super::publish::convert::{check_permanent, translate_schedule};
use super::stream_config::StreamConfig;
use crate::base::boxed;
use crate::base::reason;
use crate::headers::{self, NATS_INCREMENT, schedule, set, value};
use crate::model::counter::INCREMENT;
use crate::model::instruction::{EXPIRED, KV_OPERATION, MARKER_REASON};
use crate::model::schedule::{SCHEDULE, When};
use crate::service::{Imported, ImportedConsumer, Permission, RequestContext, Service, ServiceError};
use crate::wire::jetstream;
use crate::wire::v1::{self, import_nats_request::Content, start_position::At};

const NATS_MARKER_REASON: &str = "Nats-Marker-Reason";
/// Maximum number of problems that one error lists.
const PROBLEMS_MAX: usize = 10;

/// The first sequence of a source that the stream has not copied.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SourcePosition {
    name: String,
    /// Empty for the stream's own domain.
    domain: String,
    next: u64,
}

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
    let start_max = info
        .delivered
        .stream_seq
        .saturating_add(1)
        .saturating_sub(info.delivered.consumer_seq);
    // JetStream does not report which messages above the ack floor are acknowledged, so all of them are redelivered.
    let settled = if info.num_ack_pending == 0 {
        info.delivered
    } else {
        info.ack_floor
    };
    // Before the first ack, nats-server 2.9 reports an ack floor of 0, whatever the deliver policy is.
    let created_us = parse_time("created", &info.created)?;
    let start = match info.config.start()? {
        Some(At::New(_)) => Some(At::TimeUs(created_us)),
        Some(At::Last(_)) => None,
        other => other,
    };
    Ok(ImportedConsumer {
        start: start.map(|start| (start, start_max)),
        spec: spec.map_err(|error| ApiError::bad_consumer(format!("consumer {:?}: {error}", info.name)))?,
        created_us,
        next: settled.stream_seq.saturating_add(1).max(info.config.opt_start_seq),
        delivered: settled.consumer_seq,
    })
}

/// Keeps the stored total, so that no increment is applied again.
fn convert_total(message: &mut v1::Message) -> ApiResult<()> {
    let Some(increment) = value(message, NATS_INCREMENT).map(str::to_owned) else {
        return Ok(());
    };
    let payload: Value = parse(&message.payload)?;
    let Some(Ok(total)) = payload["val"].as_str().map(str::parse::<i64>) else {
        return Err(ApiError::bad_request("the counter's total is not a 64-bit integer"));
    };
    message.payload = total.to_string().into();
    set(message, INCREMENT, increment);
    Ok(())
}

fn convert_marker(message: &mut v1::Message) {
    match (value(message, NATS_MARKER_REASON), value(message, KV_OPERATION)) {
        (Some("MaxAge"), None) => {
            message.headers.retain(|header| header.name != NATS_MARKER_REASON);
            set(message, MARKER_REASON, EXPIRED.to_owned());
        }
        (Some("Remove"), None) => set(message, KV_OPERATION, "DEL".to_owned()),
        (Some(_), None) => set(message, KV_OPERATION, "PURGE".to_owned()),
        _ => {}
    }
}

fn convert_message(spec: &v1::StreamSpec, source: v1::NatsMessage) -> ApiResult<v1::StoredMessage> {
    let append_time_us = parse_time("time", &source.time)?;
    let mut message =
        headers::to_stored(&source.subject, &source.headers, source.payload).map_err(ApiError::bad_request)?;
    check_permanent(spec, &message)?;
    convert_marker(&mut message);
    if spec.counters {
        convert_total(&mut message)?;
    }
    if spec.allow_schedules && value(&message, schedule::PATTERN).is_some() {
        let when = translate_schedule(spec, &mut message)?;
        // The source has delivered the earlier repetitions. It counts intervals from a whole second.
        let stored_us = append_time_us - append_time_us % 1_000_000;
        if let Some((start_us, interval_us)) = schedule::next_repetition(when, stored_us, now_us()) {
            set(
                &mut message,
                SCHEDULE,
                When::EveryFrom { interval_us, start_us }.to_string(),
            );
        }
    }
    Ok(v1::StoredMessage {
        message: Some(message),
        shard: 0,
        sequence: source.sequence,
        append_time_us,
    })
}

fn message(spec: &v1::StreamSpec, source: v1::NatsMessage) -> Result<v1::StoredMessage, ServiceError> {
    let sequence = source.sequence;
    convert_message(spec, source)
        .map_err(|error| ServiceError::new(reason::BAD_REQUEST, format!("message {sequence}: {error}")))
}

/// Combines the errors into one, which has the reason of the first.
fn all_ok(results: impl Iterator<Item = Result<(), ServiceError>>) -> Result<(), ServiceError> {
    let mut errors = results.filter_map(Result::err);
    let Some(mut first) = errors.next() else { return Ok(()) };
    for error in errors.by_ref().take(PROBLEMS_MAX - 1) {
        first.message += &format!("\n{}", error.message);
    }
    if let more @ 1.. = errors.count() {
        first.message += &format!("\nand {more} more");
    }
    Err(first)
}

fn parse_config(json: &str) -> ApiResult<(StreamConfig, Vec<SourcePosition>)> {
    let mut config: serde_json::Map<String, Value> = parse(json.as_bytes())?;
    let positions = config
        .remove("source_positions")
        .map(serde_json::from_value)
        .transpose();
    let config = parse(Value::Object(config).to_string().as_bytes())?;
    Ok((config, positions.map_err(ApiError::bad_request)?.unwrap_or_default()))
}

fn to_spec(namespace: &str, (config, positions): (StreamConfig, Vec<SourcePosition>)) -> ApiResult<v1::StreamSpec> {
    let mut base = v1::StreamSpec {
        namespace: namespace.to_owned(),
        ..Default::default()
    };
    if config.has_origins() {
        jetstream::enable_rules(&mut base);
    }
    let mut spec = config.into_spec(&base)?;
    for source in spec.sources.clone() {
        let position = positions
            .iter()
            .find(|at| at.name == source.stream && at.domain == source.cluster);
        let why = "this version of the command cannot import sources or mirrors; upgrade it";
        jetstream::set_start(
            &mut spec,
            &source,
            |start| &mut start.resume_sequence,
            position.ok_or_else(|| ApiError::bad_request(why))?.next,
        );
    }
    Ok(spec)
}

pub fn convert_stream(
    context: &RequestContext,
    request: v1::ConvertNatsStreamRequest,
) -> Result<v1::ConvertNatsStreamResponse, ServiceError> {
    let parsed = parse_config(&request.config).map_err(invalid)?;
    let (namespace, name) = (&request.namespace, parsed.0.name.clone());
    context.require(Permission::stream(v1::Action::Manage, namespace, &name))?;
    let spec = to_spec(namespace, parsed).map_err(invalid);
    let consumers = request
        .consumers
        .iter()
        .map(|info| consumer(namespace, &name, info).map_err(invalid)?.authorize(context));
    all_ok(std::iter::once(spec.clone().map(drop)).chain(consumers))?;
    Ok(v1::ConvertNatsStreamResponse { spec: Some(spec?) })
}

fn convert(spec: &v1::StreamSpec, content: Option<Content>) -> Result<Imported, ServiceError> {
    Ok(match content {
        Some(Content::Floor(floor)) => Imported::Floor(floor),
        Some(Content::Range(range)) => {
            let messages = range.messages.into_iter().map(|one| message(spec, one));
            Imported::Range(range.first..range.end, messages.collect::<Result<_, _>>()?)
        }
        Some(Content::Consumers(all)) => {
            let consumers = all.infos.iter().map(|info| consumer(&spec.namespace, &spec.name, info));
            Imported::Consumers(consumers.collect::<ApiResult<_>>().map_err(invalid)?)
        }
        None => return Err(ServiceError::new(reason::BAD_REQUEST, "the request has no content")),
    })
}

/// Checks messages, or otherwise that the cluster can create the stream and its consumers. Changes nothing.
async fn check(
    service: &Service,
    context: &RequestContext,
    request: v1::ImportNatsRequest,
    run: v1::NatsDryRun,
) -> Result<(), ServiceError> {
    context.require(Permission::stream(
        v1::Action::Manage,
        &request.namespace,
        &request.name,
    ))?;
    let spec = parse_config(&run.config).and_then(|parsed| to_spec(&request.namespace, parsed));
    let spec = v1::StreamSpec {
        replicas: run.replicas,
        ..spec.map_err(invalid)?
    };
    let backups = &service.backups;
    if let Some(Content::Range(range)) = request.content {
        return all_ok(
            range
                .messages
                .into_iter()
                .map(|one| backups.check_imported_message(&message(&spec, one)?)),
        );
    }
    let imported = convert(&spec, request.content)?;
    backups.check_import(context, &spec, &run.restore_key, &imported).await
}

#[boxed]
pub async fn store(
    service: &Service,
    context: &RequestContext,
    mut request: v1::ImportNatsRequest,
) -> Result<v1::RestoreShardResponse, ServiceError> {
    if let Some(run) = request.dry_run.take() {
        check(service, context, request, run).await?;
        return Ok(v1::RestoreShardResponse::default());
    }
    let v1::ImportNatsRequest {
        namespace,
        name,
        stream_id,
        content,
        ..
    } = request;
    let request = v1::RestoreShardRequest {
        namespace,
        name,
        stream_id,
        ..Default::default()
    };
    service
        .backups
        .import(context, request, |spec| convert(spec, content))
        .await
}
