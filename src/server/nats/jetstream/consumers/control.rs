//! Resets consumers, and reports and releases their pins.

use serde::Deserialize;
use serde_json::json;

use crate::base::reason;
use crate::jetstream::api::Account;
use crate::jetstream::consumer_config::{ConsumerConfig, DeliverPolicy, PriorityPolicy, check_group};
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{Unknown, format_time, parse, reject_unknown};
use crate::service::{LinkOperation, StreamView, require_one_shard};
use crate::wire::v1::{self, start_position::At};

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResetRequest {
    /// Absent: the first unacknowledged message.
    seq: Option<u64>,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Deserialize)]
struct UnpinRequest {
    group: String,
    #[serde(flatten)]
    unknown: Unknown,
}

fn invalid_reset(why: &str) -> ApiError {
    ApiError::new(400, 10204, format!("invalid reset: {why}"))
}

impl Account<'_> {
    pub(in crate::jetstream) async fn reset_consumer(&self, stream: &str, name: &str, body: &[u8]) -> ApiResult {
        let request: ResetRequest = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        self.check_link(LinkOperation::DeclareConsumer)?;
        if self.ordered(stream, name).is_some() {
            return Err(invalid_reset("an ordered consumer must be created again"));
        }
        let (view, consumer) = (self.stream(stream).await?, self.stored_consumer(stream, name).await?);
        require_one_shard(&view)?;
        let floor = super::first_shard(&consumer.shards)?.ack_floor;
        let config = ConsumerConfig::of(&consumer.spec.unwrap_or_default());
        let sequence = request.seq.unwrap_or(floor.max(config.opt_start_seq));
        if request.seq.is_some() && sequence < self.lowest_reset(&view, &config).await? {
            return Err(invalid_reset("seq precedes the consumer's start"));
        }
        // A work queue has deleted the consumer's messages below the ack floor.
        let at = if view.spec.retention() == v1::RetentionPolicy::WorkQueue && sequence <= floor {
            At::Beginning(v1::Beginning {})
        } else {
            At::Sequence(sequence)
        };
        let request = v1::ResetConsumerRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            name: name.to_owned(),
            start: Some(v1::StartPosition { at: Some(at) }),
            revision: Some(consumer.revision),
        };
        let consumer = match self.service().consumers.reset_consumer(self.context(), request).await {
            Err(error) if error.reason == reason::BAD_CONSUMER => return Err(invalid_reset(&error.message)),
            reset => reset?.consumer.unwrap_or_default(),
        };
        let mut info = self.describe_with_replicas(stream, consumer).await?;
        info["reset_seq"] = json!(sequence);
        Ok(info)
    }

    /// Returns the lowest sequence that the consumer's deliver policy includes.
    async fn lowest_reset(&self, stream: &StreamView, config: &ConsumerConfig) -> ApiResult<u64> {
        match config.deliver_policy {
            DeliverPolicy::All | DeliverPolicy::ByStartSequence => Ok(config.opt_start_seq),
            DeliverPolicy::ByStartTime => Ok(self.service().delivery.sequence_at(stream, config.start()?).await?),
            DeliverPolicy::Last | DeliverPolicy::New | DeliverPolicy::LastPerSubject => {
                Err(invalid_reset("seq cannot be combined with this deliver_policy"))
            }
        }
    }

    pub(in crate::jetstream) async fn unpin_consumer(&self, stream: &str, name: &str, body: &[u8]) -> ApiResult {
        let request: UnpinRequest = parse(body)?;
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        check_group(&request.group)?;
        self.check_link(LinkOperation::DeclareConsumer)?;
        let spec = self.stored_consumer(stream, name).await?.spec.unwrap_or_default();
        if !ConsumerConfig::of(&spec).priority_groups.contains(&request.group) {
            return Err(ApiError::new(400, 10160, "the consumer has no such priority group"));
        }
        self.service().consumers.unpin(self.context(), &spec).await?;
        Ok(json!({}))
    }

    /// As in NATS, the groups of a consumer share one state, which is reported for the first group.
    pub(super) async fn describe_groups(&self, spec: &v1::ConsumerSpec, config: &ConsumerConfig) -> ApiResult {
        let mut group = json!({ "group": config.priority_groups.first() });
        if config.priority_policy == PriorityPolicy::PinnedClient {
            let pin = match self.service().consumers.current_pin(self.context(), spec).await {
                // A concurrent deletion must not fail a list.
                Err(error) if error.reason == reason::CONSUMER_NOT_FOUND => None,
                pin => pin?,
            };
            if let Some((id, time_us)) = pin {
                group["pinned_client_id"] = json!(id.to_string());
                group["pinned_ts"] = json!(format_time(time_us));
            }
        }
        Ok(json!([group]))
    }
}
