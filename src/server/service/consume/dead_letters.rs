//! Lists, replays and drops dead letters.
//!
//! A dead letter is a message that reached `max_deliver` or that a client rejected. It stays in the stream, subject to
//! normal retention, and its shard records that it is dead.
//!
//! A separate stream for dead letters would need a transaction across two Raft groups, and losing that stream would
//! lose the dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;

use super::admin::conflict_error;
use super::{ResolvedConsumer, unexpected};
use crate::access::Rate;
use crate::admission::Admission;
use crate::base::reason;
use crate::broker::Broker;
use crate::broker::Consistency;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::broker::read::get::MessageSelector;
use crate::consume::directory::ConsumerDirectory;
use crate::control::operations::StandbyNeed;
use crate::machine::Claimed;
use crate::model::limits::DEAD_REASON_BYTES_MAX;
use crate::model::{Sequence, StreamId};
use crate::outgoing::RESPONSE_BYTES_MAX;
use crate::read::message_of;
use crate::resolver::StreamResolver;
use crate::wire::internal as pb;
use crate::wire::v1::{self, Action};
use crate::{AuditLog, Permission, RequestContext, ServiceError, Subjects};
use pb::SettledKind;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;

const DEFAULT_PAGE_SIZE: u32 = 100;
const PAGE_SIZE_MAX: u32 = 1_000;
const NAMED_MAX: usize = 100_000;
/// Number of times that a replay tries to raise the consumer's revision, which concurrent requests can change.
const REVISION_ATTEMPTS: usize = 8;
/// Upper bound on the size of a dead letter without its message.
const LETTER_OVERHEAD: usize = DEAD_REASON_BYTES_MAX + 64;

/// Handles requests for dead letters.
pub struct DeadLetterHandler {
    pub(crate) broker: Arc<Broker>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) resolver: Arc<StreamResolver>,
    pub(crate) directory: Arc<ConsumerDirectory>,
    pub(crate) audit: Arc<AuditLog>,
}

impl DeadLetterHandler {
    /// Returns one page of a shard's dead letters at or after `from`, with the reasons that clients gave.
    async fn dead_letters(
        &self,
        resolved: &ResolvedConsumer,
        access: &ShardAccess,
        from: u64,
    ) -> Result<pb::RelayConsumers, ServiceError> {
        let look = pb::RelayConsumerLook {
            name: resolved.spec().name,
            max: 1,
            dead_from: from.max(1),
            ..pb::RelayConsumerLook::default()
        };
        self.directory.query_consumers(access, look).await
    }

    pub async fn list_dead_letters(
        &self,
        context: &RequestContext,
        request: v1::ListDeadLettersRequest,
    ) -> Result<v1::ListDeadLettersResponse, ServiceError> {
        let permission = context.consumer_lookup(&request.namespace, &request.stream, &request.name);
        self.admission.ensure_member(context, permission)?;
        context.check_rate(Rate::Read)?;
        let response = self.page_of_dead_letters(context, request).await?;
        context.charge(Rate::Read, response.encoded_len() as u64);
        Ok(response)
    }

    async fn page_of_dead_letters(
        &self,
        context: &RequestContext,
        request: v1::ListDeadLettersRequest,
    ) -> Result<v1::ListDeadLettersResponse, ServiceError> {
        let max = match request.max_messages {
            0 => DEFAULT_PAGE_SIZE,
            max if max <= PAGE_SIZE_MAX => max,
            max => {
                let what =
                    format!("max_messages must be 1 to {PAGE_SIZE_MAX} (0 means {DEFAULT_PAGE_SIZE}), not {max}");
                return Err(ServiceError::new(reason::BAD_REQUEST, what));
            }
        };
        let resolved = self
            .directory
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        context.require(resolved.consume_permission())?;
        // A shard assigns ranges of sequences before the filters are applied, so a client can reject a message that
        // the consumer would never have delivered.
        let may_see = |subject: &str| {
            let permission = Permission::on(
                Action::Consume,
                &request.namespace,
                &request.stream,
                Subjects::One(subject),
            );
            context.allows(permission.for_consumer(resolved.target().name))
        };
        let after = request.after.unwrap_or_default();
        let (mut response, mut bytes) = (v1::ListDeadLettersResponse::default(), 0);
        let _memory = self.admission.reserve_memory(RESPONSE_BYTES_MAX)?;
        for access in resolved.shards.iter().skip(after.shard as usize) {
            let shard = access.place.index;
            let mut from = if shard == after.shard {
                after.sequence.saturating_add(1)
            } else {
                1
            };
            loop {
                let mut letters = self.dead_letters(&resolved, access, from).await?;
                let runs = Claimed::from_numbers(&letters.dead);
                let sequences = runs.iter().flat_map(|run| {
                    let all = run.first.get().max(from)..run.first.get() + run.count;
                    all.map(|sequence| (sequence, run.attempt))
                });
                let missing = max as usize - response.letters.len();
                let wanted = Vec::from_iter(sequences.take(missing.max(1)));
                if wanted.is_empty() {
                    break;
                }
                if missing == 0 {
                    return Ok(response);
                }
                let selector = |(sequence, _): &(u64, u32)| MessageSelector::Sequence(Sequence::new(*sequence));
                let selectors = wanted.iter().map(selector).collect();
                let (reads, room) = (self.broker.point_reads(), RESPONSE_BYTES_MAX.saturating_sub(bytes));
                let found = reads.get_many(&resolved.stream, access, selectors, room, Consistency::Linearizable);
                for ((sequence, attempt), found) in wanted.into_iter().zip(found.await?) {
                    from = sequence + 1;
                    let message = match found {
                        Ok(found) if !may_see(&found.record.subject) => continue,
                        Ok(found) => message_of(shard, found.sequence, found.append_time, found.record),
                        // The message is no longer retained.
                        Err(ReadError::NotRetained { .. } | ReadError::Deleted(_)) => continue,
                        Err(error) => return Err(error.into()),
                    };
                    bytes += message.encoded_len() + LETTER_OVERHEAD;
                    if bytes > RESPONSE_BYTES_MAX && !response.letters.is_empty() {
                        return Ok(response);
                    }
                    response.letters.push(v1::Delivery {
                        message: Some(message),
                        retry_delay_us: None,
                        reason: letters.reasons.remove(&sequence).unwrap_or_default(),
                        // Cap the delivery count. A filtered consumer claims a message one extra time after
                        // `max_deliver`, to check that it matches the filters.
                        attempt: match resolved.spec().max_deliver {
                            0 => attempt,
                            max => attempt.min(max),
                        },
                    });
                    response.next = Some(v1::MessagePosition { shard, sequence });
                }
            }
        }
        response.next = None;
        Ok(response)
    }

    pub async fn settle_dead_letters(
        &self,
        context: &RequestContext,
        request: v1::SettleDeadLettersRequest,
    ) -> Result<v1::SettleDeadLettersResponse, ServiceError> {
        let actions: &[Action] = if request.drop {
            &[Action::Manage]
        } else {
            &[Action::Consume, Action::Manage]
        };
        let permission = Permission::any_of(actions, &request.namespace, &request.stream);
        self.admission
            .ensure_accepting_changes(context, context.before_lookup(permission, &request.name))?;
        let resolved = self
            .directory
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        if request.drop {
            context.require_manage_consumer(&resolved.stream, resolved.target())?;
            if request.letters.is_empty() && !request.all {
                let why = "`letters` is empty; to discard every dead letter, set `all`, or upgrade the client";
                return Err(ServiceError::new(reason::BAD_REQUEST, why));
            }
        } else {
            context.require_consume_or_manage(&resolved.stream, resolved.target())?;
        }
        let mut settled = 0;
        let mut result = self.settle_letters(context, &resolved, &request, &mut settled).await;
        if result.is_ok() && !request.drop {
            result = self.mirror_replay(resolved.stream.id, &request, settled).await;
        }
        match result {
            Ok(()) => Ok(v1::SettleDeadLettersResponse { settled }),
            Err(error) if settled > 0 => Err(error.partly_applied()),
            Err(error) => Err(error),
        }
    }

    /// Makes a replay visible in the reports of mirrors, and waits for the standby if mirrored durability is in force.
    async fn mirror_replay(
        &self,
        stream: StreamId,
        request: &v1::SettleDeadLettersRequest,
        settled: u64,
    ) -> Result<(), ServiceError> {
        let view = self.broker.view();
        let awaits_standby = || view.stream_by_id(stream).is_some_and(|stream| stream.awaits_standby());
        let has_links = view.cluster().is_some_and(|cluster| !cluster.remotes.is_empty());
        // Any mirror can become the standby. A replay that finds nothing may repeat one that the standby does not have.
        let may_be_missed = has_links && settled > 0;
        if !may_be_missed && !awaits_standby() {
            return Ok(());
        }
        let raised = self.raise_revision(request).await;
        if !awaits_standby() {
            return Ok(());
        }
        let resolved = raised?;
        let need = StandbyNeed::Replay(&resolved.record);
        self.resolver.await_standby(&resolved.stream, need).await
    }

    /// Raises the consumer's revision, which is all that a mirror reports of it.
    async fn raise_revision(&self, request: &v1::SettleDeadLettersRequest) -> Result<ResolvedConsumer, ServiceError> {
        let mut retries = 1..REVISION_ATTEMPTS;
        loop {
            let mut resolved = self
                .directory
                .consumer(&request.namespace, &request.stream, &request.name)
                .await?;
            self.directory.next_revision(&mut resolved.record);
            match self.directory.set_consumer(&resolved.shards, &resolved.record).await? {
                None => return Ok(resolved),
                Some(conflict) if retries.next().is_none() => return Err(conflict_error(conflict)),
                Some(_) => {}
            }
        }
    }

    /// Replays or drops dead letters. Adds the number that were replayed or dropped to `settled`, even if a later step
    /// fails. The audit log receives the letters of each step first, so a request for all letters names them too.
    /// Listed messages that are not dead letters are ignored, and are not audited.
    async fn settle_letters(
        &self,
        context: &RequestContext,
        resolved: &ResolvedConsumer,
        request: &v1::SettleDeadLettersRequest,
        settled: &mut u64,
    ) -> Result<(), ServiceError> {
        let mut named: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
        for letter in &request.letters {
            named.entry(letter.shard).or_default().insert(letter.sequence);
        }
        if request.letters.len() > NAMED_MAX {
            let what =
                format!("at most {NAMED_MAX} dead letters can be listed in one request; list none to select all");
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        let (kind, action) = if request.drop {
            (SettledKind::Dropped, "dead_letters.drop")
        } else {
            (SettledKind::Revived, "dead_letters.replay")
        };
        for access in &resolved.shards {
            let listed = named.get(&access.place.index);
            if listed.is_none() && !named.is_empty() {
                continue;
            }
            // Move only forward, so that replayed messages that become dead letters again are left alone.
            let mut from = 1;
            loop {
                if let Some(listed) = listed {
                    let Some(next) = listed.range(from..).next() else {
                        break;
                    };
                    from = *next;
                }
                let dead = Claimed::from_numbers(&self.dead_letters(resolved, access, from).await?.dead);
                let Some(last) = dead.last() else {
                    break;
                };
                let mut ranges: Vec<u64> = Vec::new();
                for run in &dead {
                    let (first, end) = (run.first.get(), run.first.get() + run.count);
                    match listed {
                        Some(listed) => {
                            let found = listed.range(first.max(from)..).take_while(|sequence| **sequence < end);
                            ranges.extend(found.flat_map(|sequence| [*sequence, 1]));
                        }
                        None => ranges.extend([first, run.count]),
                    }
                }
                from = last.first.get() + last.count;
                if ranges.is_empty() {
                    continue;
                }
                self.audit
                    .record_messages(context, action, resolved.audit_target(), access.place.index, &ranges)
                    .await?;
                let consume = pb::RelayConsume {
                    consumer: resolved.record.id,
                    settled: vec![pb::Settled {
                        kind: kind.into(),
                        ranges,
                        ..pb::Settled::default()
                    }],
                    ..pb::RelayConsume::default()
                };
                let ConsumerResponse::Consumed(done) = self
                    .broker
                    .consumers()
                    .consumer_request(access, What::Consume(consume))
                    .await?
                else {
                    return Err(unexpected());
                };
                *settled += done.settled;
            }
        }
        Ok(())
    }
}
