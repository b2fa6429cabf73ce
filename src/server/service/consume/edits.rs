//! Edits and resets consumers.

use std::time::Duration;

use super::admin::conflict_error;
use super::start::check_start;
use super::{ConsumerHandler, ResolvedConsumer};
use crate::base::{Backoff, abbreviate_list, boxed, reason};
use crate::wire::consumer_spec;
use crate::wire::internal::relay_consumer_set::Conflict;
use crate::wire::options::CONSUMER;
use crate::wire::spec::check_active;
use crate::wire::v1::{self, Action, ConsumerSharing};
use crate::{ConsumerTarget, Permission, RequestContext, ServiceError};

/// Maximum number of sequences that a consumer of a work queue revisits in a shard. One log entry queues them all.
const REVISIT_MAX: u64 = 1 << 24;
/// Maximum number of attempts of one change. An attempt fails only because another change has succeeded.
const ATTEMPTS_MAX: usize = 64;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100)).with_jitter();

/// The attempts of a change that concurrent ones can overtake.
struct Attempts {
    made: usize,
    max: usize,
    backoff: Backoff,
}

impl Attempts {
    /// A request that expects a revision gets one attempt.
    fn new(expected_revision: Option<u64>) -> Self {
        Self {
            made: 0,
            max: if expected_revision.is_some() { 1 } else { ATTEMPTS_MAX },
            backoff: RETRY_BACKOFF,
        }
    }

    fn is_first(&self) -> bool {
        self.made == 0
    }

    /// Waits until the next attempt is due. Returns false if there is none after this error.
    async fn await_next(&mut self, error: &ServiceError) -> bool {
        self.made += 1;
        if error.reason != reason::REVISION_MISMATCH || self.made == self.max {
            return false;
        }
        tokio::time::sleep(self.backoff.next_delay()).await;
        true
    }
}

impl ConsumerHandler {
    #[boxed]
    pub async fn update_consumer(
        &self,
        context: &RequestContext,
        request: v1::UpdateConsumerRequest,
    ) -> Result<v1::UpdateConsumerResponse, ServiceError> {
        let mut attempts = Attempts::new(request.expected_revision);
        loop {
            match self.try_update(context, request.clone(), attempts.is_first()).await {
                Err(error) if attempts.await_next(&error).await => {}
                result => return result,
            }
        }
    }

    async fn try_update(
        &self,
        context: &RequestContext,
        request: v1::UpdateConsumerRequest,
        is_first_attempt: bool,
    ) -> Result<v1::UpdateConsumerResponse, ServiceError> {
        let wanted = request.spec.unwrap_or_default();
        let permission = Permission::stream(Action::Manage, &wanted.namespace, &wanted.stream);
        self.admission
            .ensure_accepting_changes(context, context.before_lookup(permission, &wanted.name))?;
        // Catch up with the catalog, because the stream may have been removed and created again.
        self.control.catch_up().await?;
        let mut resolved = self
            .directory
            .consumer(&wanted.namespace, &wanted.stream, &wanted.name)
            .await?;
        context.require_manage_consumer(&resolved.stream, resolved.target())?;
        self.directory.check_active(&resolved)?;
        let now = resolved.record.revision;
        if request.expected_revision.is_some_and(|expected| expected != now) {
            return Err(conflict_error(Conflict::Revision(now)));
        }
        let spec = consumer_spec::apply_mask(&resolved.spec(), &wanted, &request.paths);
        let mut spec = spec.map_err(|e| ServiceError::new(reason::BAD_CONSUMER, e.to_string()))?;
        if request
            .paths
            .iter()
            .any(|path| path == "ack_wait_us" || path == "backoff_us")
        {
            spec = consumer_spec::with_ack_wait_rule(spec, self.broker.view().feature_level());
        }
        check_active(CONSUMER, &spec, self.broker.view().feature_level())
            .map_err(|e| ServiceError::new(reason::BAD_CONSUMER, e.to_string()))?;
        context.require_deliver_subject(&wanted.namespace, &spec, resolved.record.spec.as_ref())?;
        if spec.filters != resolved.filters() || spec.headers_only != resolved.spec().headers_only {
            context.require_manage_consumer(&resolved.stream, ConsumerTarget::of(&spec))?;
            self.check_filter_edit(&mut resolved, &spec).await?;
            self.directory.list_edit(&mut resolved.record);
            resolved.record.filter_revision = now + 1;
        }
        resolved.record.spec = Some(spec);
        if is_first_attempt {
            let (target, detail) = (resolved.audit_target(), request.paths.join(", "));
            self.audit.record(context, "consumer.update", target, detail).await?;
        }
        self.directory.next_revision(&mut resolved.record);
        Ok(v1::UpdateConsumerResponse {
            consumer: Some(self.commit_change(&resolved).await?),
        })
    }

    /// Stores an edit or a reset in every shard, and describes the consumer once the standby has it too.
    async fn commit_change(&self, resolved: &ResolvedConsumer) -> Result<v1::Consumer, ServiceError> {
        if let Some(conflict) = self.directory.set_consumer(&resolved.shards, &resolved.record).await? {
            return Err(conflict_error(conflict));
        }
        self.await_standby(resolved).await?;
        Ok(self.directory.describe_consumer(resolved).await)
    }

    /// Checks a change of the filters of a consumer. In a work queue, a consumer that gains subjects
    /// must revisit the messages that it has skipped.
    async fn check_filter_edit(
        &self,
        resolved: &mut ResolvedConsumer,
        new: &v1::ConsumerSpec,
    ) -> Result<(), ServiceError> {
        let is_queue = resolved.stream.spec.retention() == v1::RetentionPolicy::WorkQueue;
        if !is_queue || !consumer_spec::adds_subjects(&resolved.spec(), new) {
            return Ok(());
        }
        let starts = self
            .directory
            .starts_of(&resolved.stream, &mut resolved.shards, new, None)
            .await?;
        let shards = self.directory.report_consumer(resolved, false).await.shards;
        let floors = resolved
            .shards
            .iter()
            .zip(starts)
            .map(|(access, start)| access.positions().floor.get().max(start));
        let obstacle = if new.sharing() == ConsumerSharing::Keyed {
            "it is keyed"
        } else if new.ack() == v1::AckPolicy::All {
            "its acks are cumulative"
        } else if resolved.stream.written_elsewhere().is_some() {
            "the stream is a mirror"
        } else if floors
            .zip(shards)
            .any(|(floor, shard)| shard.next.saturating_sub(floor) > REVISIT_MAX)
        {
            "it is too far ahead of the oldest message"
        } else {
            return Ok(());
        };
        let why = format!(
            "filters: the consumer cannot return to the queued messages of the added subjects, because {obstacle}; \
             delete it and create it again, which loses no message of a work queue"
        );
        Err(ServiceError::new(reason::BAD_CONSUMER, why))
    }

    #[boxed]
    pub async fn reset_consumer(
        &self,
        context: &RequestContext,
        request: v1::ResetConsumerRequest,
    ) -> Result<v1::ResetConsumerResponse, ServiceError> {
        let mut attempts = Attempts::new(request.revision);
        loop {
            match self.try_reset(context, request.clone()).await {
                Err(error) if attempts.await_next(&error).await => {}
                result => return result,
            }
        }
    }

    /// Each attempt is audited, because it chooses its own sequences.
    async fn try_reset(
        &self,
        context: &RequestContext,
        request: v1::ResetConsumerRequest,
    ) -> Result<v1::ResetConsumerResponse, ServiceError> {
        let permission = Permission::stream(Action::Manage, &request.namespace, &request.stream);
        self.admission
            .ensure_accepting_changes(context, context.before_lookup(permission, &request.name))?;
        self.control.catch_up().await?;
        let mut resolved = self
            .directory
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        context.require_manage_consumer(&resolved.stream, resolved.target())?;
        self.directory.check_active(&resolved)?;
        let now = resolved.record.revision;
        if let Some(expected) = request.revision.filter(|meant| *meant != now) {
            let is_repeated = resolved.record.reset_revision == expected.saturating_add(1);
            if !is_repeated || resolved.record.reset_start != request.start {
                return Err(conflict_error(Conflict::Revision(now)));
            }
            // This is a retry, and the first attempt may not have reached every shard.
            return Ok(v1::ResetConsumerResponse {
                consumer: Some(self.commit_change(&resolved).await?),
            });
        }
        check_start(&resolved.stream, &resolved.spec(), request.start.as_ref())?;
        self.directory.choose_reset_starts(&mut resolved, request.start).await?;
        let detail = format!(
            "to sequences {}",
            abbreviate_list(resolved.record.starts.iter().map(u64::to_string), 8)
        );
        self.audit
            .record(context, "consumer.reset", resolved.audit_target(), detail)
            .await?;
        self.directory.list_edit(&mut resolved.record);
        self.directory.next_revision(&mut resolved.record);
        resolved.record.reset_revision = resolved.record.revision;
        Ok(v1::ResetConsumerResponse {
            consumer: Some(self.commit_change(&resolved).await?),
        })
    }
}
