//! Point reads of one or several messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use prost::Message;

use super::ReadHandler;
use super::{consistency_of, filters_of, message_of};
use crate::access::Rate;
use crate::base::budget::BytePermit;
use crate::base::{RetryClass, boxed, reason};
use crate::broker::Consistency;
use crate::broker::ShardAccess;
use crate::broker::read::get::{FoundMessage, MessageSelector};
use crate::control::view::StreamView;
use crate::model::{Sequence, TimeUs};
use crate::outgoing::RESPONSE_BYTES_MAX;
use crate::resolver::check_bucket_keys;
use crate::wire::v1::{self, get_request::By, get_result};
use crate::{Permission, RequestContext, ServiceError, Subjects};

/// Memory that a read reserves before it knows the size of its result.
const GET_BYTES: usize = 64 << 10;
/// Maximum number of messages in one request.
const GET_MANY_MAX: usize = 1_000;
/// Maximum number of shards that one request reads concurrently.
const CONCURRENT_SHARDS_MAX: usize = 8;
/// Size of a response without its results.
const RESPONSE_OVERHEAD: usize = 1 << 10;
/// Size of a result without its message.
const RESULT_OVERHEAD: usize = 16;

fn no_selector() -> ServiceError {
    let what = "specify a message by sequence, last_by_subject, first_at_time or next_by_subject";
    ServiceError::new(reason::BAD_REQUEST, what)
}

fn read_permission<'a>(stream: &'a StreamView, subjects: Subjects<'a>) -> Permission<'a> {
    Permission::on(v1::Action::Read, &stream.spec.namespace, &stream.spec.name, subjects)
}

/// Returns the subjects that a selector can match, as far as they are known before the read.
fn subjects_of(by: Option<&By>) -> Subjects<'_> {
    match by {
        Some(By::LastBySubject(by)) => Subjects::One(&by.subject),
        Some(By::NextBySubject(by)) => Subjects::One(&by.subject),
        Some(By::FirstAtTime(_)) => Subjects::All,
        // The subject is checked when the message has been found.
        Some(By::Sequence(_)) | None => Subjects::Any,
    }
}

/// Checks that the caller may read a message that was found. The denial does not name the message's subject.
fn authorize(context: &RequestContext, stream: &StreamView, found: FoundMessage) -> Result<FoundMessage, ServiceError> {
    if !context.is_granted(read_permission(stream, Subjects::One(&found.record.subject))) {
        context.require_subjects(read_permission(stream, Subjects::All))?;
    }
    Ok(found)
}

impl ReadHandler {
    /// Returns whether another cluster may have acknowledged messages that this copy of `stream` is missing.
    pub fn may_be_stale(&self, stream: &StreamView) -> bool {
        self.resolver.operations.may_be_stale(stream)
    }

    /// Reads one message. Hold the returned permit until the response has been sent.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: v1::GetRequest,
    ) -> Result<(v1::GetResponse, BytePermit), ServiceError> {
        let subjects = subjects_of(request.by.as_ref());
        let permission = Permission::on(v1::Action::Read, &request.namespace, &request.stream, subjects);
        self.admission.ensure_accepting(context, permission)?;
        context.check_rate(Rate::Read)?;
        let mut memory = self.admission.reserve_memory(GET_BYTES)?;
        let mut retries = 0;
        let response = loop {
            match self.get_one(context, &request).await {
                Ok(response) => break response,
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        };
        let bytes = response.encoded_len();
        self.admission.resize_permit(&mut memory, bytes)?;
        self.broker.metrics().record_read(1, bytes as u64);
        context.charge(Rate::Read, bytes as u64);
        Ok((response, memory))
    }

    async fn get_one(
        &self,
        context: &RequestContext,
        request: &v1::GetRequest,
    ) -> Result<v1::GetResponse, ServiceError> {
        let consistency = consistency_of(request.consistency)?;
        let stream = self
            .resolver
            .stream_to_read(&request.namespace, &request.stream, request.consistency())
            .await?;
        let (access, wanted) = self.resolve_selector(&stream, request.by.as_ref().ok_or_else(no_selector)?)?;
        self.await_writer(context, &stream, std::slice::from_ref(&access), consistency)
            .await?;
        let found = self
            .broker
            .point_reads()
            .get(&stream, &access, wanted, consistency)
            .await;
        let stale = self.is_stale(context, &stream, consistency);
        let found = found.map_err(|error| self.broker.replicas().record_damage(access.place.shard, error));
        let found = found.map_err(|error| ServiceError::from(error).with_stale(stale))?;
        let found = match request.by {
            Some(By::Sequence(_)) => authorize(context, &stream, found)?,
            Some(_) | None => found,
        };
        let local = consistency == Consistency::Local;
        Ok(v1::GetResponse {
            message: Some(stored(found)),
            stream_id: stream.id.to_string(),
            epoch: stream.epoch.get(),
            leader: if local {
                None
            } else {
                self.topology.other_leader_of(&access.place)
            },
            stale,
            freshness: if local || stale {
                self.topology.freshness(&access)
            } else {
                None
            },
        })
    }

    /// Reads several messages. Hold the returned permit until the response has been sent.
    #[boxed]
    pub async fn get_many(
        &self,
        context: &RequestContext,
        request: v1::GetManyRequest,
    ) -> Result<(v1::GetManyResponse, BytePermit), ServiceError> {
        let (response, memory) = self.inspect_many(context, request).await?;
        let bytes = response.encoded_len() as u64;
        self.broker.metrics().record_read(response.results.len() as u64, bytes);
        context.charge(Rate::Read, bytes);
        Ok((response, memory))
    }

    /// Like [`get_many`](Self::get_many), for messages that are not sent to the client and do not count towards its quota.
    pub(crate) async fn inspect_many(
        &self,
        context: &RequestContext,
        request: v1::GetManyRequest,
    ) -> Result<(v1::GetManyResponse, BytePermit), ServiceError> {
        let permission = Permission::stream(v1::Action::Read, &request.namespace, &request.stream);
        self.admission.ensure_accepting(context, permission)?;
        context.check_rate(Rate::Read)?;
        if request.messages.is_empty() || request.messages.len() > GET_MANY_MAX {
            let what = format!("messages: 1 to {GET_MANY_MAX}, not {}", request.messages.len());
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        let mut memory = self.admission.reserve_memory(GET_BYTES)?;
        let mut retries = 0;
        let mut response = loop {
            match self.get_all(context, &request).await {
                Ok(response) => break response,
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        };
        let mut left = RESPONSE_BYTES_MAX - RESPONSE_OVERHEAD;
        let fitting = response.results.iter().take_while(|result| {
            let bytes = result.encoded_len() + RESULT_OVERHEAD;
            let fits = bytes <= left;
            left = left.saturating_sub(bytes);
            fits
        });
        // Always return at least one message, as a single read would.
        let fitting = fitting.count().max(1);
        response.results.truncate(fitting);
        let bytes = response.encoded_len();
        self.admission.resize_permit(&mut memory, bytes)?;
        Ok((response, memory))
    }

    async fn get_all(
        &self,
        context: &RequestContext,
        request: &v1::GetManyRequest,
    ) -> Result<v1::GetManyResponse, ServiceError> {
        let consistency = consistency_of(request.consistency)?;
        let stream = self
            .resolver
            .stream_to_read(&request.namespace, &request.stream, request.consistency())
            .await?;
        // Group the selectors by shard, with their positions in the response.
        let mut shards = BTreeMap::new();
        let mut results = vec![v1::GetResult::default(); request.messages.len()];
        for (at, by) in request.messages.iter().enumerate() {
            let by: By = by.by.clone().ok_or_else(no_selector)?.into();
            // A denial applies to one result only, because clients combine independent reads into one request.
            let allowed = context.require_subjects(read_permission(&stream, subjects_of(Some(&by))));
            match allowed.and_then(|()| self.resolve_selector(&stream, &by)) {
                Ok((access, wanted)) => {
                    let of_shard = shards.entry(access.place.index);
                    let (_, places, all) = of_shard.or_insert_with(|| (access, Vec::new(), Vec::new()));
                    places.push(at);
                    all.push(wanted);
                }
                Err(error) => results[at] = missing(error)?,
            }
        }
        let accesses: Vec<ShardAccess> = shards.values().map(|(access, ..)| access.clone()).collect();
        self.await_writer(context, &stream, &accesses, consistency).await?;
        // Avoid reading much more than fits in the response. Give each shard a share of the response size, and start
        // with the shards of the earliest requested messages.
        let mut shards: Vec<_> = shards.into_values().collect();
        shards.sort_by_key(|(_, places, _)| places.first().copied());
        let shards = shards.into_iter().map(async |(access, places, wanted)| {
            let share = RESPONSE_BYTES_MAX / request.messages.len() * places.len();
            let (shard, wanted): (_, Arc<[MessageSelector]>) = (access.place.shard, wanted.into());
            let found = self
                .broker
                .point_reads()
                .get_many(&stream, &access, wanted.clone(), share, consistency)
                .await;
            let found = found.map_err(|error| self.broker.replicas().record_damage(shard, error))?;
            let results = places
                .into_iter()
                .zip(found)
                .zip(&*wanted)
                .map(|((at, found), wanted)| {
                    let found = found.map_err(|error| self.broker.replicas().record_damage(shard, error).into());
                    let found = if matches!(wanted, MessageSelector::Sequence(_)) {
                        found.and_then(|found| authorize(context, &stream, found))
                    } else {
                        found
                    };
                    Ok((at, found.map(present).or_else(missing)?))
                });
            let results: Vec<_> = results.collect::<Result<_, ServiceError>>()?;
            Ok::<_, ServiceError>((results, access.place))
        });
        let shards: Vec<_> = shards.collect();
        let mut shards = stream::iter(shards).buffered(CONCURRENT_SHARDS_MAX);
        let (mut leader, mut bytes) = (None, 0);
        while bytes < RESPONSE_BYTES_MAX
            && let Some(read) = shards.next().await
        {
            let (found, place) = read?;
            leader = leader.or_else(|| self.topology.other_leader_of(&place));
            for (at, result) in found {
                bytes += result.encoded_len();
                results[at] = result;
            }
        }
        // Return the results up to the first message that was not read. The client requests the rest again.
        results.truncate(results.iter().take_while(|result| result.result.is_some()).count());
        Ok(v1::GetManyResponse {
            results,
            stale: self.is_stale(context, &stream, consistency),
            stream_id: stream.id.to_string(),
            epoch: stream.epoch.get(),
            leader: if consistency == Consistency::Local {
                None
            } else {
                leader
            },
        })
    }

    /// Converts a selector, and resolves the shard that it refers to.
    fn resolve_selector(&self, stream: &StreamView, by: &By) -> Result<(ShardAccess, MessageSelector), ServiceError> {
        if let By::LastBySubject(by) = by {
            check_bucket_keys(stream, std::slice::from_ref(&by.subject))?;
        }
        let broker = &self.broker;
        Ok(match by {
            By::Sequence(by) => (
                broker.shard(stream, by.shard)?,
                MessageSelector::Sequence(Sequence::new(by.sequence)),
            ),
            By::LastBySubject(by) => (
                broker.shard_of_subject(stream, &by.subject)?,
                MessageSelector::LastBySubject(by.subject.clone()),
            ),
            By::FirstAtTime(by) => (
                broker.shard(stream, by.shard)?,
                MessageSelector::FirstAt(TimeUs::new(by.time_us)),
            ),
            By::NextBySubject(by) => {
                let filter = filters_of(std::slice::from_ref(&by.subject))?;
                let wanted = MessageSelector::Next(Sequence::new(by.sequence), filter);
                (broker.shard(stream, by.shard)?, wanted)
            }
        })
    }
}

fn stored(found: FoundMessage) -> v1::StoredMessage {
    message_of(found.shard, found.sequence, found.append_time, found.record)
}

fn present(found: FoundMessage) -> v1::GetResult {
    v1::GetResult {
        result: Some(get_result::Result::Message(stored(found))),
    }
}

/// Converts a permanent error into a "missing" result. Any other error may be temporary, and fails the whole request.
fn missing(error: ServiceError) -> Result<v1::GetResult, ServiceError> {
    if error.retry != RetryClass::CannotWork {
        return Err(error);
    }
    Ok(v1::GetResult {
        result: Some(get_result::Result::Missing(v1::GetMissing {
            reason: error.reason.word.to_owned(),
            code: error.reason.code as i32,
            message: error.message,
        })),
    })
}
