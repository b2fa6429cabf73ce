//! Validates a consumer's configuration, with the error codes of nats-server.

use super::{AckPolicy, ConsumerConfig, DeliverPolicy, HEARTBEAT_MIN_NS, PriorityPolicy};
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{parse_time, to_nanos};
use crate::jetstream::stream_config::ConsumerLimits;
use crate::model::Filter;
use crate::model::limits::{ACK_WAIT_DEFAULT_US, DESCRIPTION_BYTES_MAX, READ_FILTERS_MAX};
use crate::model::subject::validate_subject;
use crate::wire::spec::SpecError;

const NAME_BYTES_MAX: usize = 255;
const GROUP_BYTES_MAX: usize = 16;

pub(in crate::jetstream) fn check_group(name: &str) -> ApiResult<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/=".contains(&byte);
    if name.is_empty() {
        Err(ApiError::new(400, 10161, "priority_groups has an empty name"))
    } else if name.len() > GROUP_BYTES_MAX || !name.bytes().all(is_allowed) {
        let why = format!("a priority group's name has at most {GROUP_BYTES_MAX} letters, digits or any of -_/=");
        Err(ApiError::new(400, 10162, why))
    } else {
        Ok(())
    }
}

/// Reports an invalid native setting under its JetStream name.
pub(super) fn spec_error(error: SpecError) -> ApiError {
    let SpecError { field, problem } = error;
    let field = match field.as_str() {
        "filters" => "filter_subjects",
        "ack" => "ack_policy",
        other => other.trim_end_matches("_us"),
    };
    ApiError::bad_consumer(format!("{field}: {problem}"))
}

impl ConsumerConfig {
    /// Rejects a configuration in which the server would replace a value, or that has a redundant filter.
    pub fn check_pedantic(&self, limits: &ConsumerLimits) -> ApiResult<()> {
        let ack_wait = if self.ack_wait == 0 {
            to_nanos(ACK_WAIT_DEFAULT_US)
        } else {
            self.ack_wait
        };
        let why = if self.max_deliver < -1 {
            "max_deliver is below -1"
        } else if self.max_ack_pending < -1 {
            "max_ack_pending is below -1"
        } else if self.backoff.first().is_some_and(|first| *first != ack_wait) {
            "ack_wait differs from the first step of backoff"
        } else if self.max_ack_pending == 0 && limits.max_ack_pending > 0 {
            "max_ack_pending is required by the stream's consumer_limits"
        } else if self.inactive_threshold == 0 && limits.inactive_threshold > 0 {
            "inactive_threshold is required by the stream's consumer_limits"
        } else {
            return self.check_overlap();
        };
        Err(ApiError::new(400, 10157, format!("pedantic mode: {why}")))
    }

    /// Uses the stream's limits as defaults, and rejects higher values.
    pub fn apply_limits(&mut self, limits: &ConsumerLimits) -> ApiResult<()> {
        let (pending, inactive) = (limits.max_ack_pending, limits.inactive_threshold);
        if (1..self.max_ack_pending).contains(&pending) {
            let why = format!("max_ack_pending exceeds the stream's limit of {pending}");
            return Err(ApiError::new(400, 10121, why));
        }
        if (1..self.inactive_threshold).contains(&inactive) {
            let why = format!("inactive_threshold exceeds the stream's limit of {inactive} ns");
            return Err(ApiError::new(400, 10153, why));
        }
        if self.max_ack_pending == 0 && self.ack_policy != AckPolicy::None {
            self.max_ack_pending = pending;
        }
        if self.inactive_threshold == 0 {
            self.inactive_threshold = inactive;
        }
        Ok(())
    }

    /// Rejects a filter that another one covers. An excessive number of filters is rejected later.
    fn check_overlap(&self) -> ApiResult<()> {
        let texts = self.filter_subjects.iter().take(READ_FILTERS_MAX);
        let filters: Vec<_> = texts.filter_map(|text| Filter::parse(text).ok()).collect();
        for (index, filter) in filters.iter().enumerate() {
            if filters[..index]
                .iter()
                .any(|other| other.covers(filter) || filter.covers(other))
            {
                return Err(ApiError::new(400, 10138, "filter_subjects must not overlap"));
            }
        }
        Ok(())
    }

    pub(super) fn check(&self) -> ApiResult<()> {
        let (is_push, policy) = (self.is_push(), self.deliver_policy);
        let has_priorities = self.priority_policy != PriorityPolicy::None;
        let is_wildcard = |token: &str| token == "*" || token == ">";
        let violations = [
            (self.name.len() > NAME_BYTES_MAX, 10102, "name is longer than 255 bytes"),
            (
                self.description.len() > DESCRIPTION_BYTES_MAX,
                10107,
                "description is too long",
            ),
            (
                self.deliver_subject.split('.').any(is_wildcard),
                10079,
                "deliver_subject must be a subject without wildcards",
            ),
            (
                !self.durable_name.is_empty() && self.durable_name != self.name,
                10132,
                "name and durable_name must be equal",
            ),
            (
                !self.filter_subject.is_empty() && !self.filter_subjects.is_empty(),
                10136,
                "a consumer cannot have both filter_subject and filter_subjects",
            ),
            (
                self.filter_subjects.iter().any(String::is_empty),
                10139,
                "filter_subjects has an empty filter",
            ),
            (
                (policy == DeliverPolicy::ByStartSequence) != (self.opt_start_seq > 0),
                10094,
                "opt_start_seq and the deliver policy by_start_sequence require each other",
            ),
            (
                (policy == DeliverPolicy::ByStartTime) != self.opt_start_time.is_some(),
                10094,
                "opt_start_time and the deliver policy by_start_time require each other",
            ),
            (
                is_push && validate_subject(&self.deliver_subject).is_err(),
                10112,
                "deliver_subject must be a subject without wildcards",
            ),
            (
                is_push && self.max_waiting > 0,
                10080,
                "max_waiting requires a pull consumer",
            ),
            (
                !is_push && self.idle_heartbeat > 0,
                10088,
                "idle_heartbeat requires a push consumer",
            ),
            (
                !is_push && self.flow_control,
                10089,
                "flow_control requires a push consumer",
            ),
            (
                self.flow_control && self.idle_heartbeat == 0,
                10108,
                "consumer with flow control also needs heartbeats",
            ),
            (
                (1..HEARTBEAT_MIN_NS).contains(&self.idle_heartbeat),
                10083,
                "idle_heartbeat must be at least 100 ms",
            ),
            (
                self.sample_percent().is_none(),
                10095,
                "sample_freq must be a whole percentage",
            ),
            (
                has_priorities && is_push,
                10178,
                "priority_policy requires a pull consumer",
            ),
            (
                has_priorities && self.priority_groups.is_empty(),
                10159,
                "priority_policy requires priority_groups",
            ),
            (
                !has_priorities && !self.priority_groups.is_empty(),
                10196,
                "priority_groups requires a priority_policy",
            ),
            (
                !has_priorities && self.priority_timeout > 0,
                10197,
                "priority_timeout requires a priority_policy",
            ),
        ];
        match violations.into_iter().find(|(is_violated, ..)| *is_violated) {
            Some((_, code, text)) => Err(ApiError::new(400, code, text)),
            None => self.priority_groups.iter().try_for_each(|group| check_group(group)),
        }
    }

    /// Rejects an update that changes an immutable setting.
    pub fn check_update(&self, new: &Self) -> ApiResult<()> {
        let start_time = |config: &Self| config.opt_start_time.as_ref().map(|text| parse_time("", text).ok());
        let changes = [
            ("deliver_policy", self.deliver_policy != new.deliver_policy),
            ("opt_start_seq", self.opt_start_seq != new.opt_start_seq),
            ("opt_start_time", start_time(self) != start_time(new)),
            // Clients compare this text.
            ("ack policy", self.ack_policy != new.ack_policy),
            ("the choice between push and pull", self.is_push() != new.is_push()),
        ];
        match changes.into_iter().find(|(_, is_changed)| *is_changed) {
            Some((name, _)) => Err(ApiError::bad_consumer(format!(
                "{name} can not be updated; create another consumer"
            ))),
            None => Ok(()),
        }
    }
}
