//! Maps JetStream's consumer configuration to and from a [`v1::ConsumerSpec`].
//!
//! Waits below 1 ms count as 1 ms, and more than 2 KiB of filters are returned sorted. `opt_start_time` is rounded down
//! to microseconds, except that 1 ns after a message's time excludes that message. If `opt_start_seq` is beyond the
//! end, a gRPC client also receives the messages between the consumer's creation and that sequence.
//!
//! Unlike nats-server, this accepts overlapping filters (unless the request is `pedantic`), more backoff steps than
//! `max_deliver`, rate limits on pull consumers, `last_per_subject` without a filter, and edits of `max_waiting`,
//! `replay_policy`, `mem_storage`, heartbeats and flow control.

mod checks;

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

pub(super) use self::checks::check_group;
use super::error::{ApiError, ApiResult};
use super::json::{
    Metadata, Unknown, apply_overrides, format_time, from_limit, is_default, limit, parse_time, reject_unknown,
    saturate, save_overrides, to_micros, to_nanos, user_metadata,
};
use crate::model::limits::{ACK_PENDING_DEFAULT, ACK_PENDING_MAX, ACK_WAIT_DEFAULT_US, ACK_WAIT_MIN_US};
use crate::wire::consumer_spec::{self, INACTIVE_MIN_US};
use crate::wire::v1::{self, start_position::At};

const DEFAULT_MAX_ACK_PENDING: i64 = 1_000;
const DEFAULT_MAX_WAITING: u64 = 512;
const DEFAULT_INACTIVE_THRESHOLD_NS: u64 = 5_000_000_000;
const DEFAULT_PRIORITY_TIMEOUT_NS: u64 = 120_000_000_000;
pub(super) const HEARTBEAT_MIN_NS: u64 = 100_000_000;
/// A longer list of filters is reported in sorted order, because the metadata has no space for a copy.
const FILTER_OVERRIDE_BYTES_MAX: usize = 2_048;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DeliverPolicy {
    #[default]
    All,
    Last,
    New,
    ByStartSequence,
    ByStartTime,
    LastPerSubject,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AckPolicy {
    #[default]
    None,
    All,
    Explicit,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ReplayPolicy {
    #[default]
    Instant,
    Original,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum PriorityPolicy {
    #[default]
    None,
    Overflow,
    PinnedClient,
    Prioritized,
}

/// Parses a start time. Stored times have whole microseconds, and clients resume 1 ns after the last message. Other
/// fractions are rounded down, because an ack subject can carry a tag in the nanoseconds of its timestamp.
fn parse_start_time(text: &str) -> ApiResult<u64> {
    let time = OffsetDateTime::parse(text, &Rfc3339)
        .map_err(|error| ApiError::bad_request(format!("opt_start_time: {error}")))?;
    let nanos = time.unix_timestamp_nanos();
    Ok(u64::try_from(nanos / 1_000).unwrap_or(0) + u64::from(nanos % 1_000 == 1))
}

/// Durations are in nanoseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub durable_name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    pub deliver_policy: DeliverPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_time: Option<String>,
    pub ack_policy: AckPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub ack_wait: u64,
    pub max_deliver: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub backoff: Vec<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subjects: Vec<String>,
    pub replay_policy: ReplayPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub rate_limit_bps: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub headers_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub max_waiting: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_batch: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_expires: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_group: String,
    #[serde(skip_serializing_if = "is_default")]
    pub flow_control: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub idle_heartbeat: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub inactive_threshold: u64,
    pub num_replicas: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub mem_storage: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub pause_until: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: Metadata,
    #[serde(skip_serializing_if = "is_default")]
    pub sample_freq: String,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_groups: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_policy: PriorityPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_timeout: u64,
    #[serde(flatten)]
    unknown: Unknown,
}

impl ConsumerConfig {
    /// Returns the ack wait of a delivery attempt, or `None` if it needs no ack.
    pub fn ack_wait_of(&self, attempt: u32) -> Option<std::time::Duration> {
        let step = self
            .backoff
            .get(attempt.saturating_sub(1) as usize)
            .or(self.backoff.last());
        (self.ack_policy != AckPolicy::None).then(|| std::time::Duration::from_nanos(*step.unwrap_or(&self.ack_wait)))
    }

    /// Returns the configuration that NATS clients see.
    pub fn of(spec: &v1::ConsumerSpec) -> Self {
        let mut config = apply_overrides(Self::derive(spec), &spec.metadata);
        // The two fields share one native setting, so a native edit can leave the override of one of them behind.
        if config.native_filters() != spec.filters {
            let derived = Self::derive(spec);
            (config.filter_subject, config.filter_subjects) = (derived.filter_subject, derived.filter_subjects);
        }
        config
    }

    fn derive(spec: &v1::ConsumerSpec) -> Self {
        let mut config = Self {
            name: spec.name.clone(),
            durable_name: spec.name.clone(),
            description: spec.description.clone(),
            ack_policy: match spec.ack() {
                v1::AckPolicy::Unspecified | v1::AckPolicy::Explicit => AckPolicy::Explicit,
                v1::AckPolicy::All => AckPolicy::All,
                v1::AckPolicy::None => AckPolicy::None,
            },
            max_deliver: from_limit(Some(spec.max_deliver.into())),
            backoff: spec.backoff_us.iter().copied().map(to_nanos).collect(),
            replay_policy: if spec.replay() == v1::ReplayPolicy::Original {
                ReplayPolicy::Original
            } else {
                ReplayPolicy::Instant
            },
            rate_limit_bps: spec.bytes_per_second.saturating_mul(8),
            headers_only: spec.headers_only,
            max_waiting: DEFAULT_MAX_WAITING,
            inactive_threshold: to_nanos(spec.inactive_us()),
            pause_until: spec.paused_until_us.map(format_time),
            metadata: user_metadata(&spec.metadata),
            ..Self::default()
        };
        if config.ack_policy != AckPolicy::None {
            config.ack_wait = to_nanos(spec.ack_wait_us.unwrap_or(ACK_WAIT_DEFAULT_US));
            config.max_ack_pending = from_limit(limit(spec.max_ack_pending.into()).or(Some(ACK_PENDING_DEFAULT)));
        }
        match spec.filters.as_slice() {
            [filter] => config.filter_subject.clone_from(filter),
            filters => config.filter_subjects = filters.to_vec(),
        }
        (config.deliver_policy, config.opt_start_seq, config.opt_start_time) =
            match spec.start.as_ref().and_then(|start| start.at.as_ref()) {
                _ if spec.last_per_subject => (DeliverPolicy::LastPerSubject, 0, None),
                None | Some(At::Beginning(_) | At::Cursor(_)) => (DeliverPolicy::All, 0, None),
                Some(At::New(_)) => (DeliverPolicy::New, 0, None),
                Some(At::Last(_)) => (DeliverPolicy::Last, 0, None),
                Some(At::Sequence(sequence)) => (DeliverPolicy::ByStartSequence, *sequence, None),
                Some(At::TimeUs(time)) => (DeliverPolicy::ByStartTime, 0, Some(format_time(*time))),
            };
        config
    }

    pub fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Returns `true` if the consumer needs no stored state, so that a plain reader can serve it.
    pub fn is_ordered(&self) -> bool {
        let is_paced =
            self.rate_limit_bps > 0 || self.replay_policy == ReplayPolicy::Original || self.pause_until.is_some();
        self.ack_policy == AckPolicy::None
            && self.mem_storage
            && self.durable_name.is_empty()
            && !is_paced
            && self.priority_policy == PriorityPolicy::None
    }

    pub fn filters(&self) -> Vec<String> {
        if self.filter_subject.is_empty() {
            self.filter_subjects.clone()
        } else {
            vec![self.filter_subject.clone()]
        }
    }

    /// Returns the filters as the native consumer stores them.
    pub fn native_filters(&self) -> Vec<String> {
        let mut filters = self.filters();
        filters.sort_unstable();
        filters.dedup();
        if filters.iter().any(|filter| filter == ">") {
            filters.clear();
        }
        filters
    }

    /// Returns the share of the acks that are sampled, or `None` if `sample_freq` is malformed.
    pub fn sample_percent(&self) -> Option<u64> {
        if self.sample_freq.is_empty() {
            return Some(0);
        }
        self.sample_freq
            .strip_suffix('%')
            .unwrap_or(&self.sample_freq)
            .parse()
            .ok()
    }

    /// Compares two normalised configurations. Ignores the notation of the filters and of `sample_freq`.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let canonical = |config: &Self| Self {
            filter_subject: String::new(),
            filter_subjects: config.native_filters(),
            sample_freq: config.sample_percent().unwrap_or(0).to_string(),
            ..config.clone()
        };
        canonical(self) == canonical(other)
    }

    /// Rejects unsupported settings, and fills in the defaults of nats-server.
    pub fn normalise(&mut self) -> ApiResult<()> {
        reject_unknown(&self.unknown, ApiError::bad_consumer)?;
        if self.name.is_empty() {
            self.name = if self.durable_name.is_empty() {
                format!("{:016x}", rand::random::<u64>())
            } else {
                self.durable_name.clone()
            };
        }
        self.check()?;
        if self.ack_policy != AckPolicy::None {
            self.ack_wait = match (self.backoff.first(), self.ack_wait) {
                (Some(first), _) => *first,
                (None, 0) => to_nanos(ACK_WAIT_DEFAULT_US),
                (None, wait) => wait,
            };
            if self.max_ack_pending == 0 {
                self.max_ack_pending = DEFAULT_MAX_ACK_PENDING;
            }
        }
        if self.max_waiting == 0 && !self.is_push() {
            self.max_waiting = DEFAULT_MAX_WAITING;
        }
        if self.inactive_threshold == 0 && self.durable_name.is_empty() {
            self.inactive_threshold = DEFAULT_INACTIVE_THRESHOLD_NS;
        }
        if self.priority_timeout == 0 && self.priority_policy == PriorityPolicy::PinnedClient {
            self.priority_timeout = DEFAULT_PRIORITY_TIMEOUT_NS;
        }
        self.max_deliver = from_limit(limit(self.max_deliver));
        self.metadata = user_metadata(&self.metadata);
        Ok(())
    }

    /// Returns the start position. With filters, the caller must resolve the policy `last` instead.
    pub fn start(&self) -> ApiResult<Option<At>> {
        Ok(match self.deliver_policy {
            DeliverPolicy::All | DeliverPolicy::LastPerSubject => None,
            DeliverPolicy::Last => Some(At::Last(1)),
            DeliverPolicy::New => Some(At::New(v1::New {})),
            DeliverPolicy::ByStartSequence => Some(At::Sequence(self.opt_start_seq)),
            DeliverPolicy::ByStartTime => Some(At::TimeUs(parse_start_time(
                self.opt_start_time.as_deref().unwrap_or_default(),
            )?)),
        })
    }

    /// Returns the native settings of a normalised configuration.
    pub fn to_spec(&self, namespace: &str, stream: &str, start: Option<At>) -> ApiResult<v1::ConsumerSpec> {
        let mut spec = v1::ConsumerSpec {
            namespace: namespace.to_owned(),
            stream: stream.to_owned(),
            name: self.name.clone(),
            description: self.description.clone(),
            start: start.map(|at| v1::StartPosition { at: Some(at) }),
            last_per_subject: self.deliver_policy == DeliverPolicy::LastPerSubject,
            filters: self.filters(),
            ack: match self.ack_policy {
                AckPolicy::None => v1::AckPolicy::None.into(),
                AckPolicy::All => v1::AckPolicy::All.into(),
                AckPolicy::Explicit => v1::AckPolicy::Explicit.into(),
            },
            headers_only: self.headers_only,
            inactive_us: to_micros(self.inactive_threshold).map(|threshold| threshold.max(INACTIVE_MIN_US)),
            paused_until_us: self
                .pause_until
                .as_ref()
                .map(|text| parse_time("pause_until", text))
                .transpose()?,
            metadata: self.metadata.clone(),
            bytes_per_second: self.rate_limit_bps.div_ceil(8),
            replay: match self.replay_policy {
                ReplayPolicy::Instant => v1::ReplayPolicy::Instant.into(),
                ReplayPolicy::Original => v1::ReplayPolicy::Original.into(),
            },
            ..v1::ConsumerSpec::default()
        };
        if self.ack_policy != AckPolicy::None {
            spec.ack_wait_us = to_micros(self.ack_wait).map(|wait| wait.max(ACK_WAIT_MIN_US));
            spec.backoff_us = self
                .backoff
                .iter()
                .map(|wait| wait.div_ceil(1_000).max(ACK_WAIT_MIN_US))
                .collect();
            spec.max_deliver = limit(self.max_deliver).map_or(0, saturate);
            spec.max_ack_pending = saturate(
                limit(self.max_ack_pending)
                    .unwrap_or(ACK_PENDING_MAX)
                    .min(ACK_PENDING_MAX),
            );
        }
        let mut spec = consumer_spec::normalise(&spec).map_err(checks::spec_error)?;
        let (mut requested, derived) = (self.clone(), Self::derive(&spec));
        if serde_json::json!(self.filter_subjects).to_string().len() > FILTER_OVERRIDE_BYTES_MAX {
            requested.filter_subject.clone_from(&derived.filter_subject);
            requested.filter_subjects.clone_from(&derived.filter_subjects);
        }
        save_overrides(&requested, &derived, &mut spec.metadata);
        Ok(spec)
    }
}
