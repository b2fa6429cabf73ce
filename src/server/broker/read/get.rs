//! Point reads: a message by sequence, the last message of a subject, the first message at or after a timestamp, or the
//! next message that matches a filter. Several reads can be batched.

use std::sync::Arc;
use std::time::Instant;

use super::last_values::{LastValues, ShardValues};
use super::lookup::Lookups;
use super::lookup::{Consistency, replica_unavailable};
use super::reader::{Delivery, OwnedRecord, ShardReader, Step};
use super::replicas::Replicas;
use crate::base::boxed;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::model::batch::BatchView;
use crate::model::subject::FilterSet;
use crate::model::{Sequence, ShardId, TimeUs};
use crate::raft::{Positions, ShardHandle};
use crate::router::{READ_RETRY_DELAY, READ_TIMEOUT};
use crate::storage::{self, StateDb};
use crate::wire::internal as pb;
use crate::{ShardAccess, ShardSource};

/// Maximum number of attempts to find a message while concurrent deletions remove the candidates.
const LOOKUP_ATTEMPTS_MAX: usize = 5;
/// A point read gets the reader's read-ahead budget divided by this number.
const READ_AHEAD_DIVISOR: usize = 32;

/// Selects the message that a point read returns.
#[derive(Debug, Clone)]
pub enum MessageSelector {
    /// The message with this sequence.
    Sequence(Sequence),
    /// The newest retained message of this subject.
    LastBySubject(String),
    /// The first message appended at or after this time.
    FirstAt(TimeUs),
    /// The first matching message at or after this sequence.
    Next(Sequence, Option<FilterSet>),
}

/// The result of a point read.
#[derive(Debug, Clone)]
pub struct FoundMessage {
    pub shard: u32,
    pub sequence: Sequence,
    pub append_time: TimeUs,
    pub record: OwnedRecord,
}

pub(super) type StoredMessage = (Sequence, TimeUs, OwnedRecord);

/// Fast path: looks up a message in the local replica, which may change concurrently. Also returns the first sequence
/// of the message's batch.
///
/// On `None`, the caller falls back to the slow path, which finds the message or reports the exact error, and records
/// any corruption.
fn find(
    (state, lookups): (&StateDb, &mut storage::Lookups<'_>),
    (shard, at): (ShardId, &Positions),
    wanted: &MessageSelector,
) -> Option<(Sequence, StoredMessage)> {
    let sequence = match wanted {
        MessageSelector::Sequence(sequence) if *sequence < at.tail => *sequence,
        // The newest message of a subject is usually still retained.
        MessageSelector::LastBySubject(subject) => lookups.newest(subject).ok()??,
        MessageSelector::Sequence(_) | MessageSelector::FirstAt(_) | MessageSelector::Next(..) => return None,
    };
    if sequence < at.floor {
        return None;
    }
    let stored = lookups.record(sequence).ok()??;
    if !is_retained(state, shard, stored.base, sequence) {
        return None;
    }
    let records = BatchView::trusted(stored.batch).ok()?;
    let record = records.records_from(stored.position).next()?.ok()?;
    Some((stored.base, (sequence, stored.append_time, OwnedRecord::of(&record))))
}

/// Returns whether a message in the batch at `base` is known to be neither deleted nor in a trimmed batch.
pub(super) fn is_retained(state: &StateDb, shard: ShardId, base: Sequence, sequence: Sequence) -> bool {
    let offset = sequence.since(base) as u32;
    matches!(state.deleted_offsets(shard, base), Ok(Some(deleted)) if deleted.binary_search(&offset).is_err())
}

/// Returns the cache and the subject if the selector can use the cache.
fn cacheable<'a>(cache: Option<&'a ShardValues>, wanted: &'a MessageSelector) -> Option<(&'a ShardValues, &'a str)> {
    let MessageSelector::LastBySubject(subject) = wanted else {
        return None;
    };
    Some((cache?, subject))
}

/// Reads individual messages.
pub struct PointReads {
    replicas: Arc<Replicas>,
    lookups: Lookups,
    last_values: LastValues,
}

impl PointReads {
    pub(crate) fn new(replicas: Arc<Replicas>) -> Self {
        let lookups = replicas.lookups();
        Self {
            replicas,
            lookups,
            last_values: LastValues::default(),
        }
    }

    /// Reads one message from a shard.
    pub async fn get(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: MessageSelector,
        consistency: Consistency,
    ) -> Result<FoundMessage, ReadError> {
        let found = self
            .get_many(stream, access, Arc::new([wanted]), 0, consistency)
            .await?;
        found.into_iter().next().unwrap_or_else(|| Err(replica_unavailable()))
    }

    /// Reads several messages from a shard, each with its own result. Always reads the first message, and stops once
    /// the results exceed `bytes_max`.
    #[boxed]
    pub async fn get_many(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: Arc<[MessageSelector]>,
        bytes_max: usize,
        consistency: Consistency,
    ) -> Result<Vec<Result<FoundMessage, ReadError>>, ReadError> {
        let started = Instant::now();
        loop {
            let ready = self.replicas.ready(access, consistency).await?;
            let found = self.get_ready(stream, &ready, &wanted, bytes_max, consistency).await;
            let lost_replica = match &found {
                Ok(all) => all
                    .iter()
                    .any(|found| matches!(found, Err(ReadError::ReplicaUnavailable))),
                Err(error) => matches!(error, ReadError::ReplicaUnavailable),
            };
            if !lost_replica || !wait_for_retry(started).await {
                return found;
            }
        }
    }

    async fn get_ready(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: &Arc<[MessageSelector]>,
        bytes_max: usize,
        consistency: Consistency,
    ) -> Result<Vec<Result<FoundMessage, ReadError>>, ReadError> {
        let here = match &access.source {
            ShardSource::Local { shared, .. } => self.find_local(stream, shared, wanted, bytes_max).await?,
            ShardSource::Remote(_) => Vec::new(),
        };
        let mut here = here.into_iter();
        let mut all = Vec::with_capacity(wanted.len());
        let mut bytes = 0;
        for wanted in wanted.iter() {
            let found = match here.next().flatten() {
                Some((sequence, append_time, record)) => Ok(FoundMessage {
                    shard: access.place.index,
                    sequence,
                    append_time,
                    record,
                }),
                // Boxed because the future is large and rarely needed.
                None => Box::pin(self.find_slow(stream, access, wanted, consistency)).await,
            };
            bytes += found.as_ref().map_or(0, |found| found.record.bytes());
            all.push(found);
            if bytes > bytes_max {
                break;
            }
        }
        if let Some(last) = all.iter().flatten().map(|found| found.sequence).max() {
            self.replicas.confirmed(access, last.plus(1)).await?;
        }
        Ok(all)
    }

    /// Runs the fast path for each selector on the local replica.
    async fn find_local(
        &self,
        stream: &StreamView,
        shared: &Arc<ShardHandle>,
        wanted: &Arc<[MessageSelector]>,
        bytes_max: usize,
    ) -> Result<Vec<Option<StoredMessage>>, ReadError> {
        let (shard, at) = (shared.shard, shared.positions());
        let cache = self.last_values.of_shard(stream, shared, at);
        let (mut found, mut bytes) = (Vec::with_capacity(wanted.len()), 0);
        // Stay on this thread for as long as no disk access is needed.
        while let Some(next) = wanted.get(found.len())
            && let Some((cache, subject)) = cacheable(cache.as_ref(), next)
            && let Some(message) = cache.get(subject, None)
        {
            bytes += message.2.bytes();
            found.push(Some(message));
        }
        if found.len() < wanted.len() {
            let (state, wanted) = (self.lookups.groups.state().clone(), wanted.clone());
            let all = self.lookups.groups.read_disk(shared.group(), move || {
                let mut lookups = state.lookups(shard);
                while bytes <= bytes_max
                    && let Some(next) = wanted.get(found.len())
                {
                    let cache = cacheable(cache.as_ref(), next);
                    let cached = cache.and_then(|(cache, subject)| cache.get(subject, Some(&state)));
                    let message = cached.or_else(|| {
                        let (base, message) = find((&state, &mut lookups), (shard, &at), next)?;
                        if let Some((cache, _)) = cache {
                            cache.insert(base, &message);
                        }
                        Some(message)
                    });
                    bytes += message.as_ref().map_or(0, |(_, _, record)| record.bytes());
                    found.push(message);
                }
                found
            });
            found = all.await?;
        }
        self.lookups.ensure_still_local(shared)?;
        Ok(found)
    }

    async fn find_slow(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: &MessageSelector,
        consistency: Consistency,
    ) -> Result<FoundMessage, ReadError> {
        match wanted {
            MessageSelector::Sequence(sequence) => self.by_sequence(access, *sequence, consistency).await,
            MessageSelector::LastBySubject(subject) => self.last_by_subject(stream, access, subject, consistency).await,
            MessageSelector::FirstAt(time) => self.at_time(stream, access, *time, consistency).await,
            MessageSelector::Next(from, filter) => {
                let none = || {
                    ReadError::NoMessage(format!(
                        "that matches from sequence {from} on in shard {} of stream {:?}",
                        access.place.index, stream.spec.name
                    ))
                };
                let found = self.next_message(access, *from, filter.clone(), consistency);
                found.await?.ok_or_else(none)
            }
        }
    }

    async fn by_sequence(
        &self,
        access: &ShardAccess,
        sequence: Sequence,
        consistency: Consistency,
    ) -> Result<FoundMessage, ReadError> {
        let at = access.positions();
        if sequence < at.floor || sequence >= at.tail {
            if let ShardSource::Local { shared, .. } = &access.source {
                self.lookups.ensure_still_local(shared)?;
            }
            return Err(ReadError::NotRetained {
                sequence,
                floor: at.floor,
                tail: at.tail,
            });
        }
        if let Some(found) = self.next_message(access, sequence, None, consistency).await?
            && found.sequence == sequence
        {
            return Ok(found);
        }
        // The message may have been trimmed during the read.
        let Positions { floor, tail, .. } = access.positions();
        Err(if sequence < floor {
            ReadError::NotRetained { sequence, floor, tail }
        } else {
            ReadError::Deleted(sequence)
        })
    }

    async fn last_by_subject(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        subject: &str,
        consistency: Consistency,
    ) -> Result<FoundMessage, ReadError> {
        let none = || ReadError::NoMessage(format!("with subject {subject:?} in stream {:?}", stream.spec.name));
        // The message may be deleted between the two lookups, in which case another message is now the last.
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            let last = match &access.source {
                ShardSource::Local { shared, .. } => self.lookups.last_by_subject_local(shared, subject).await?,
                ShardSource::Remote(remote) => {
                    let what = pb::relay_lookup::What::LastBySubject(subject.to_owned());
                    let last = remote.look_up(what).await?.map(Sequence::new);
                    // The message may be beyond the last known tail.
                    last.inspect(|sequence| remote.advance_tail_past(*sequence))
                }
            };
            let sequence = last.ok_or_else(none)?;
            if let Some(found) = self.next_message(access, sequence, None, consistency).await?
                && found.sequence == sequence
            {
                return Ok(found);
            }
        }
        // Each candidate was deleted before it could be read. This error makes the caller retry.
        Err(replica_unavailable())
    }

    async fn at_time(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        time: TimeUs,
        consistency: Consistency,
    ) -> Result<FoundMessage, ReadError> {
        let none = || {
            ReadError::NoMessage(format!(
                "at or after {} µs in shard {} of stream {:?}",
                time.get(),
                access.place.index,
                stream.spec.name
            ))
        };
        let from = self.lookups.first_at(access, time).await?.ok_or_else(none)?;
        self.next_message(access, from, None, consistency)
            .await?
            .ok_or_else(none)
    }

    /// Returns the first retained message at or after `from` that matches `filter`.
    async fn next_message(
        &self,
        access: &ShardAccess,
        from: Sequence,
        filter: Option<FilterSet>,
        consistency: Consistency,
    ) -> Result<Option<FoundMessage>, ReadError> {
        let mut reader = self
            .replicas
            .reader(access, from, filter)
            .with_consistency(consistency)
            .share_read_ahead(READ_AHEAD_DIVISOR);
        let found = self.next_of(&mut reader).await?;
        // The caller may continue after the result, and so pass a message that was replaced.
        let may_replace = self
            .lookups
            .view
            .stream_of(access.place.shard)
            .is_some_and(|stream| stream.spec.replaces_messages());
        if may_replace && let Some(confirmation) = reader.confirmation().await {
            confirmation.await?;
        }
        Ok(found.map(|(sequence, append_time, record)| FoundMessage {
            shard: access.place.index,
            sequence,
            append_time,
            record,
        }))
    }

    /// Returns the next message from `reader`.
    async fn next_of(&self, reader: &mut ShardReader) -> Result<Option<StoredMessage>, ReadError> {
        let (shard, mut attempts) = (reader.shard(), 0);
        loop {
            match reader
                .step(1, 1)
                .await
                .map_err(|e| self.replicas.record_damage(shard, e))?
            {
                Step::Deliver(delivery) => {
                    let append_time = delivery.append_time;
                    if let Some((sequence, record)) = first(&delivery)? {
                        return Ok(Some((sequence, append_time, record)));
                    }
                }
                Step::Skipped | Step::Truncated { .. } => {}
                Step::AtTail(tail) => {
                    reader.sync_tail().await;
                    attempts += 1;
                    if reader.positions().tail <= tail || attempts >= LOOKUP_ATTEMPTS_MAX {
                        return Ok(None);
                    }
                }
            }
        }
    }
}

/// Waits briefly after a read's replica became unavailable. Returns `true` if the read, which started at `begun`, still
/// has time for another attempt.
async fn wait_for_retry(begun: Instant) -> bool {
    tokio::time::sleep(READ_RETRY_DELAY).await;
    begun.elapsed() < READ_TIMEOUT
}

fn first(delivery: &Delivery) -> Result<Option<(Sequence, OwnedRecord)>, ReadError> {
    Ok(delivery.records()?.into_iter().next())
}
