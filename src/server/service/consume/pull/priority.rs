//! Priorities, overflow thresholds and pins for clients without a session.

use std::time::Duration;

use super::{ClaimError, ConsumerResponse, POLL_TIMEOUT, Puller, ResolvedConsumer, What};
use crate::broker::Broker;
use crate::model::micros;
use crate::wire::{internal as pb, v1};
use crate::{ConsumerHandler, Permission, RequestContext, ServiceError};

async fn request_pin(
    broker: &Broker,
    resolved: &ResolvedConsumer,
    request: pb::PinRequest,
    wait: Duration,
) -> Result<pb::RelayConsumed, ServiceError> {
    let consume = pb::RelayConsume {
        consumer: resolved.record.id,
        pin: Some(request),
        wait_us: micros(wait),
        ..pb::RelayConsume::default()
    };
    let response = broker
        .consumers()
        .consumer_request(&resolved.shards[0], What::Consume(consume))
        .await?;
    let ConsumerResponse::Consumed(consumed) = response else {
        return Err(resolved.claim_error(ClaimError::NoConsumer));
    };
    Ok(consumed)
}

impl ConsumerHandler {
    /// Returns the ID of a consumer's pin and the time of its assignment.
    pub async fn current_pin(
        &self,
        context: &RequestContext,
        spec: &v1::ConsumerSpec,
    ) -> Result<Option<(u64, u64)>, ServiceError> {
        self.admission
            .ensure_member(context, Permission::visible(&spec.namespace, &spec.stream))?;
        let resolved = self
            .directory
            .consumer(&spec.namespace, &spec.stream, &spec.name)
            .await?;
        context.require_consumer(&spec.namespace, &spec.stream, resolved.target())?;
        if resolved.is_standby {
            return Ok(None);
        }
        let current = request_pin(&self.broker, &resolved, pb::PinRequest::default(), Duration::ZERO).await?;
        Ok((current.pin != 0).then_some((current.pin, current.pinned_us)))
    }

    /// Ends a consumer's current pin, if it has one.
    pub async fn unpin(&self, context: &RequestContext, spec: &v1::ConsumerSpec) -> Result<(), ServiceError> {
        let permission = Permission::stream(v1::Action::Manage, &spec.namespace, &spec.stream);
        self.admission
            .ensure_accepting_changes(context, context.before_lookup(permission, &spec.name))?;
        let resolved = self
            .directory
            .consumer(&spec.namespace, &spec.stream, &spec.name)
            .await?;
        context.require_manage_consumer(&resolved.stream, resolved.target())?;
        self.directory.check_active(&resolved)?;
        // The release names the pin, so that a retry cannot end the next client's pin.
        let current = request_pin(&self.broker, &resolved, pb::PinRequest::default(), Duration::ZERO).await?;
        let release = pb::PinRequest {
            release: current.pin,
            ..pb::PinRequest::default()
        };
        request_pin(&self.broker, &resolved, release, Duration::ZERO)
            .await
            .map(drop)
    }
}

impl Puller {
    /// Makes the leader rank this puller like a session with these settings.
    pub fn set_rank(&mut self, priority: u32, min_behind: u64, min_ack_pending: u64) {
        self.claimer.standing = Some(pb::Standing {
            priority,
            min_behind,
            min_ack_pending,
            ..pb::Standing::default()
        });
    }

    /// Sets the demand of a ranked puller. Returns `true` if the demand has ended, which the caller must
    /// [report](Self::report_demand), because clients of lower priority wait for it.
    pub fn set_demand(&mut self, messages: u64) -> bool {
        let standing = self.claimer.standing.as_mut();
        standing.is_some_and(|standing| std::mem::replace(&mut standing.credit, messages) > 0 && messages == 0)
    }

    pub async fn report_demand(&mut self) -> Result<(), ServiceError> {
        let reported = self.claimer.wait(Duration::ZERO).await;
        reported
            .map(drop)
            .map_err(|error| self.consumer.resolved.claim_error(error))
    }

    /// Extends the pin by `timeout_us` if its ID is in `renew`. If there is no pin, assigns `candidate` unless that is 0.
    /// Returns the ID of the resulting pin, or 0.
    pub async fn renew_pin(&mut self, renew: Vec<u64>, timeout_us: u64, candidate: u64) -> Result<u64, ServiceError> {
        let request = pb::PinRequest {
            release: 0,
            renew,
            timeout_us,
            candidate,
        };
        self.pin(request, Duration::ZERO).await
    }

    pub async fn release_pin(&mut self, id: u64) -> Result<(), ServiceError> {
        let request = pb::PinRequest {
            release: id,
            ..pb::PinRequest::default()
        };
        self.pin(request, Duration::ZERO).await.map(drop)
    }

    /// Waits until the current pin may have ended. Cancel safe.
    pub async fn wait_for_pin(&mut self) -> Result<(), ServiceError> {
        self.pin(pb::PinRequest::default(), POLL_TIMEOUT).await.map(drop)
    }

    async fn pin(&mut self, request: pb::PinRequest, wait: Duration) -> Result<u64, ServiceError> {
        let (handler, resolved) = (&self.consumer.handler, &self.consumer.resolved);
        handler
            .admission
            .ensure_member(&self.consumer.context, resolved.consume_permission())?;
        let response = Box::pin(request_pin(&handler.broker, resolved, request, wait)).await?;
        self.claimer.last_response.revision = response.revision;
        Ok(response.pin)
    }
}
