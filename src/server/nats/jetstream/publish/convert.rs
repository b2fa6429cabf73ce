//! Validates the NATS headers of a publish, and translates them to native conditions and headers.
//!
//! Unlike in nats-server, `Nats-Expected-Last-Msg-Id` fails if the stream's last message has been deleted, and its
//! error omits the actual ID. In a counter stream that was created over gRPC, only increments published with
//! `Nats-Incr` are read as JSON. After a leader change, an ack omits `val` if its message is already replaced.

use super::{PublishReceipt, atomic};
use crate::headers::schedule::{self, NEXT, PATTERN, SCHEDULER};
use crate::headers::{NATS_INCREMENT, NATS_TTL, is_never, set, value};
use crate::jetstream::API_LEVEL;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::limit;
use crate::jetstream::stream_config::StreamConfig;
use crate::model::counter::INCREMENT;
use crate::model::instruction::{TTL, span_us};
use crate::model::rollup::{ROLLUP, Rollup};
use crate::model::schedule::{SCHEDULE, TARGET, When};
use crate::model::subject::validate_subject;
use crate::service::{Append, StreamView};
use crate::wire::v1;

pub(super) const LAST_ID: &str = "Nats-Expected-Last-Msg-Id";
const SCHEDULE_TARGET: &str = "Nats-Schedule-Target";
const SCHEDULE_TTL: &str = "Nats-Schedule-TTL";

#[derive(Clone, Default)]
pub(super) struct Conditions {
    pub expect: v1::Expectation,
    pub last_id: Option<String>,
}

#[derive(Clone)]
pub(super) struct Publish {
    pub message: v1::Message,
    pub conditions: Option<Box<Conditions>>,
}

impl Publish {
    pub fn new(stream: &StreamView, config: &StreamConfig, mut message: v1::Message, size: usize) -> ApiResult<Self> {
        if limit(config.max_msg_size).is_some_and(|max| size as u64 > max) {
            return Err(ApiError::too_large());
        }
        let mut conditions = None;
        if !message.headers.is_empty() {
            translate_increment(&stream.spec, &mut message)?;
            if message.headers.iter().any(|header| header.name.starts_with(PATTERN)) {
                translate_schedule(&stream.spec, &mut message)?;
                if !value(&message, TARGET).is_some_and(|target| stream.subjects.matches(target)) {
                    return Err(invalid_target());
                }
            }
            conditions = check_headers(&stream.spec, config, &message)?;
        }
        if stream.spec.counters && value(&message, INCREMENT).is_none() {
            return Err(ApiError::new(
                400,
                10169,
                "a counter stream requires the header Nats-Incr",
            ));
        }
        Ok(Self { message, conditions })
    }

    pub fn into_append(self, receipt: PublishReceipt) -> Append<PublishReceipt> {
        let append = Append::new(self.message, receipt);
        match self.conditions {
            Some(conditions) => append.expecting(conditions.expect, conditions.last_id),
            None => append,
        }
    }
}

fn check_headers(
    spec: &v1::StreamSpec,
    config: &StreamConfig,
    message: &v1::Message,
) -> ApiResult<Option<Box<Conditions>>> {
    let (mut conditions, mut subject) = (None::<Box<Conditions>>, None);
    for header in &message.headers {
        let (name, text) = (header.name.as_str(), String::from_utf8_lossy(&header.value));
        let sequence = || {
            text.parse::<u64>()
                .map_err(|_| ApiError::bad_request(format!("{name} must be a sequence")))
        };
        let is_permanent = matches!(name, NATS_TTL | SCHEDULE_TTL) && is_never(&header.value);
        match name {
            "Nats-Expected-Stream" if text != config.name => {
                return Err(ApiError::new(400, 10060, "expected stream does not match"));
            }
            "Nats-Expected-Last-Sequence" => {
                conditions.get_or_insert_default().expect.last_sequence = Some(sequence()?)
            }
            "Nats-Expected-Last-Subject-Sequence" => {
                conditions.get_or_insert_default().expect.subject = Some(v1::SubjectExpectation {
                    subject: message.subject.clone(),
                    last_sequence: sequence()?,
                })
            }
            "Nats-Expected-Last-Subject-Sequence-Subject" => subject = Some(text.into_owned()),
            LAST_ID if !text.is_empty() => conditions.get_or_insert_default().last_id = Some(text.into_owned()),
            "Nats-Required-Api-Level" if !text.parse().is_ok_and(|level: u32| level <= API_LEVEL) => {
                return Err(ApiError::new(412, 10185, format!("{name} must be at most {API_LEVEL}")));
            }
            _ if (name == TTL || is_permanent) && !config.allow_msg_ttl => {
                return Err(ApiError::new(400, 10166, "per-message TTL is disabled"));
            }
            _ if is_permanent => check_permanent(spec, message)?,
            TTL if span_us(&text).is_none() => return Err(ApiError::new(400, 10165, "invalid per-message TTL")),
            ROLLUP if !config.allow_rollup_hdrs => return Err(ApiError::new(500, 10111, "rollup not permitted")),
            ROLLUP if Rollup::parse(&text).is_none() => {
                return Err(ApiError::new(500, 10111, "Nats-Rollup must be `sub` or `all`"));
            }
            _ if name.starts_with("Nats-Batch-") && value(message, atomic::ID).is_none() => {
                return Err(ApiError::bad_request(format!(
                    "the header {name} requires {}",
                    atomic::ID
                )));
            }
            _ => {}
        }
    }
    if let Some(subject) = subject {
        let missing = || ApiError::new(400, 10193, "the header Nats-Expected-Last-Subject-Sequence is missing");
        let expected = conditions.as_mut().and_then(|all| all.expect.subject.as_mut());
        expected.ok_or_else(missing)?.subject = subject;
    }
    Ok(conditions)
}

/// Rejects a TTL of `never` if the stream has an age limit, from which no message can be exempt.
pub fn check_permanent(spec: &v1::StreamSpec, message: &v1::Message) -> ApiResult<()> {
    let has_max_age = spec.limits.unwrap_or_default().max_age_us.is_some_and(|age| age > 0);
    for name in [NATS_TTL, SCHEDULE_TTL] {
        if has_max_age && value(message, name).is_some_and(|ttl| is_never(ttl.as_bytes())) {
            return Err(ApiError::new(
                400,
                10165,
                format!("{name}: never is not supported in a stream with max_age"),
            ));
        }
    }
    Ok(())
}

fn translate_increment(spec: &v1::StreamSpec, message: &mut v1::Message) -> ApiResult<()> {
    let Some(increment) = value(message, NATS_INCREMENT) else {
        return Ok(());
    };
    let Ok(increment) = increment.parse::<i64>() else {
        return Err(ApiError::new(400, 10171, "Nats-Incr must be a 64-bit integer"));
    };
    if !spec.counters {
        return Err(ApiError::new(
            400,
            10168,
            "Nats-Incr requires a stream with allow_msg_counter",
        ));
    }
    if !message.payload.is_empty() {
        return Err(ApiError::new(
            400,
            10170,
            "a message with Nats-Incr cannot have a payload",
        ));
    }
    set(message, INCREMENT, increment.to_string());
    Ok(())
}

fn invalid_target() -> ApiError {
    ApiError::new(
        400,
        10190,
        format!("{SCHEDULE_TARGET} must be another subject of the stream"),
    )
}

/// Adds the native headers of a schedule, and returns its timing.
pub fn translate_schedule(spec: &v1::StreamSpec, message: &mut v1::Message) -> ApiResult<When> {
    if !spec.allow_schedules {
        return Err(ApiError::new(
            400,
            10188,
            "Nats-Schedule requires a stream with allow_msg_schedules",
        ));
    }
    for header in &message.headers {
        let (code, why) = match (header.name.as_str(), &header.value[..]) {
            (PATTERN | SCHEDULE_TARGET | SCHEDULE_TTL, _) | (ROLLUP, b"subject") => continue,
            ("Nats-Schedule-Time-Zone", b"UTC" | b"Etc/UTC") => continue,
            ("Nats-Schedule-Time-Zone", _) => (10223, "Nats-Schedule-Time-Zone supports only UTC".to_owned()),
            (ROLLUP, _) => (10192, "Nats-Rollup must be `sub` in a schedule".to_owned()),
            (TTL, _) => (
                10191,
                format!("{NATS_TTL} is not supported in a schedule; see {SCHEDULE_TTL}"),
            ),
            (name @ (SCHEDULER | NEXT), _) => (
                10212,
                format!("the header {name} is not supported; purge a schedule's subject to cancel it"),
            ),
            (name, _) if name.starts_with(PATTERN) => (10003, format!("the header {name} is not supported")),
            _ => continue,
        };
        return Err(ApiError::new(400, code, why));
    }
    let Some(when) = value(message, PATTERN).and_then(schedule::parse) else {
        let why = "Nats-Schedule must be `@at TIME`, `@every INTERVAL` of at least 1s, or a cron expression with a \
                   fixed interval and without lists or ranges";
        return Err(ApiError::new(400, 10189, why));
    };
    let target = value(message, SCHEDULE_TARGET).unwrap_or_default().to_owned();
    if target == message.subject || validate_subject(&target).is_err() {
        return Err(invalid_target());
    }
    let ttl = value(message, SCHEDULE_TTL).filter(|ttl| !is_never(ttl.as_bytes()));
    if let Some(ttl) = ttl.map(str::to_owned) {
        match span_us(&ttl) {
            Some(0) => {}
            Some(_) => set(message, TTL, ttl),
            None => return Err(ApiError::new(400, 10191, format!("{SCHEDULE_TTL} must be a duration"))),
        }
    }
    // A native schedule with a target replaces its predecessor without a rollup.
    message.headers.retain(|header| header.name != ROLLUP);
    let scheduler = message.subject.clone();
    set(message, SCHEDULER, scheduler);
    set(message, SCHEDULE, when.to_string());
    set(message, TARGET, target);
    Ok(when)
}
