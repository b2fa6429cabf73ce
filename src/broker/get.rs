//! Single messages: by sequence, last of a subject, first at a time, next that matches; several at a time.

use std::sync::Arc;
use std::time::Instant;

use super::error::ReadError;
use super::lookup::{Consistency, left};
use super::reader::{Delivery, OwnedRecord, ShardReader, Step};
use super::route::{READ_PAUSE, READ_TIMEOUT};
use super::{Broker, ShardAccess, ShardSource};
use crate::control::view::StreamView;
use crate::machine::port::ViewError;
use crate::model::batch::BatchView;
use crate::model::subject::FilterSet;
use crate::model::{Sequence, ShardId, StoredBatch, TimeUs};
use crate::raft::{Positions, ShardHandle};
use crate::storage::{Lookups, StateDb};
use crate::wire::internal as pb;

/// Attempts to find a message while messages are being removed.
const LAST_ATTEMPTS: usize = 5;
/// A single read reads ahead as little as one of many readers.
const SINGLE: usize = 32;

/// Which message is meant.
#[derive(Debug, Clone)]
pub enum Wanted {
    /// The one with exactly this sequence.
    Sequence(Sequence),
    /// The newest retained one of this subject.
    LastBySubject(String),
    /// The first one that was appended at or after this time.
    FirstAt(TimeUs),
    /// The first one from this sequence on that matches.
    Next(Sequence, Option<FilterSet>),
}

/// A message that was found.
#[derive(Debug, Clone)]
pub struct Found {
    pub shard: u32,
    pub sequence: Sequence,
    pub append_time: TimeUs,
    pub record: OwnedRecord,
}

type InReplica = (Sequence, TimeUs, OwnedRecord);

/// Finds a message in a replica that changes meanwhile, if that takes one step. `None`: another way has to find it, or tell why it is not
/// there, and note what is damaged.
fn find(
    (state, lookups): (&StateDb, &mut Lookups<'_>),
    (shard, at): (ShardId, &Positions),
    wanted: &Wanted,
) -> Option<InReplica> {
    let sequence = match wanted {
        Wanted::Sequence(sequence) if *sequence < at.tail => *sequence,
        // Mostly, the last one that was ever stored is there.
        Wanted::LastBySubject(subject) => lookups.newest(subject).ok()??,
        Wanted::Sequence(_) | Wanted::FirstAt(_) | Wanted::Next(..) => return None,
    };
    if sequence < at.floor {
        return None;
    }
    let batch = lookups.batch_of(sequence).ok()??;
    message_in(state, shard, batch, sequence).ok()?
}

/// A message of a batch that was read. `None`: it is deleted, or the batch was trimmed since.
pub(super) fn message_in(
    view: &StateDb,
    shard: ShardId,
    batch: StoredBatch,
    sequence: Sequence,
) -> Result<Option<InReplica>, ViewError> {
    let offset = sequence.since(batch.base);
    let deleted = view.deleted_of(shard, batch.base)?;
    if deleted.is_none_or(|deleted| deleted.iter().any(|hole| u64::from(*hole) == offset)) {
        return Ok(None);
    }
    let records = BatchView::trusted(batch.batch).map_err(|error| ViewError(error.to_string()))?;
    // Rejected records have no sequence.
    let position = batch.rejected.iter().fold(offset, |position, rejected| {
        position + u64::from(u64::from(*rejected) <= position)
    });
    let record = records
        .records_from(u32::try_from(position).unwrap_or(u32::MAX))
        .next()
        .and_then(Result::ok);
    Ok(record.map(|record| (sequence, batch.append_time, OwnedRecord::of(&record))))
}

impl Broker {
    /// One message of a shard.
    pub async fn get(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: Wanted,
        consistency: Consistency,
    ) -> Result<Found, ReadError> {
        let found = self
            .get_many(stream, access, Arc::new([wanted]), 0, consistency)
            .await?;
        found.into_iter().next().unwrap_or_else(|| Err(left()))
    }

    /// Several messages of a shard: the first of them, and more until they have `bytes_max`. That there is none of them says nothing of
    /// the others.
    pub async fn get_many(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: Arc<[Wanted]>,
        bytes_max: usize,
        consistency: Consistency,
    ) -> Result<Vec<Result<Found, ReadError>>, ReadError> {
        let begun = Instant::now();
        loop {
            let ready = self.ready(access, consistency).await?;
            let found = self.get_ready(stream, &ready, &wanted, bytes_max, consistency).await;
            let has_left = match &found {
                Ok(all) => all.iter().any(|found| matches!(found, Err(ReadError::Left))),
                Err(error) => matches!(error, ReadError::Left),
            };
            if !has_left || !again(begun).await {
                return found;
            }
        }
    }

    async fn get_ready(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: &Arc<[Wanted]>,
        bytes_max: usize,
        consistency: Consistency,
    ) -> Result<Vec<Result<Found, ReadError>>, ReadError> {
        let here = match &access.source {
            ShardSource::Here { shared, .. } => self.find_here(shared, wanted, bytes_max).await?,
            ShardSource::There(_) => Vec::new(),
        };
        let mut here = here.into_iter();
        let mut all = Vec::with_capacity(wanted.len());
        let mut bytes = 0;
        for wanted in wanted.iter() {
            let found = match here.next().flatten() {
                Some((sequence, append_time, record)) => Ok(Found {
                    shard: access.place.index,
                    sequence,
                    append_time,
                    record,
                }),
                // Boxed: its state is large, and rarely needed.
                None => Box::pin(self.look_for(stream, access, wanted, consistency)).await,
            };
            bytes += found.as_ref().map_or(0, |found| found.record.bytes());
            all.push(found);
            if bytes > bytes_max {
                break;
            }
        }
        Ok(all)
    }

    /// What can be found in the local replica in one step.
    async fn find_here(
        &self,
        shared: &ShardHandle,
        wanted: &Arc<[Wanted]>,
        bytes_max: usize,
    ) -> Result<Vec<Option<InReplica>>, ReadError> {
        let (state, wanted) = (self.groups().state().clone(), wanted.clone());
        let (shard, at) = (shared.shard, shared.positions());
        let found = tokio::task::spawn_blocking(move || {
            let (mut lookups, mut bytes) = (state.lookups(shard), 0);
            let found = wanted.iter().map_while(|wanted| {
                let found = (bytes <= bytes_max).then(|| find((&state, &mut lookups), (shard, &at), wanted))?;
                bytes += found.as_ref().map_or(0, |(_, _, record)| record.bytes());
                Some(found)
            });
            found.collect()
        });
        let found = found.await.map_err(|error| ReadError::Storage(error.to_string()))?;
        self.still_here(shared)?;
        Ok(found)
    }

    async fn look_for(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        wanted: &Wanted,
        consistency: Consistency,
    ) -> Result<Found, ReadError> {
        match wanted {
            Wanted::Sequence(sequence) => self.by_sequence(access, *sequence, consistency).await,
            Wanted::LastBySubject(subject) => self.last_by_subject(stream, access, subject, consistency).await,
            Wanted::FirstAt(time) => self.at_time(stream, access, *time, consistency).await,
            Wanted::Next(from, filter) => {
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
    ) -> Result<Found, ReadError> {
        let at = access.positions();
        if sequence < at.floor || sequence >= at.tail {
            if let ShardSource::Here { shared, .. } = &access.source {
                self.still_here(shared)?;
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
        // It may have been trimmed meanwhile.
        let Positions { floor, tail, .. } = access.positions();
        Err(match sequence < floor {
            true => ReadError::NotRetained { sequence, floor, tail },
            false => ReadError::Deleted(sequence),
        })
    }

    async fn last_by_subject(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        subject: &str,
        consistency: Consistency,
    ) -> Result<Found, ReadError> {
        let none = || ReadError::NoMessage(format!("with subject {subject:?} in stream {:?}", stream.spec.name));
        // Messages may be removed between the two lookups; then another one is the last.
        for _ in 0..LAST_ATTEMPTS {
            let last = match &access.source {
                ShardSource::Here { shared, .. } => self.last_by_subject_here(shared, subject).await?,
                ShardSource::There(remote) => {
                    let what = pb::relay_lookup::What::LastBySubject(subject.to_owned());
                    let last = remote.look_up(what).await?.map(Sequence::new);
                    // It may be newer than the known positions of the shard.
                    last.inspect(|sequence| remote.reaches(*sequence))
                }
            };
            let sequence = last.ok_or_else(none)?;
            if let Some(found) = self.next_message(access, sequence, None, consistency).await?
                && found.sequence == sequence
            {
                return Ok(found);
            }
        }
        // There is one, but not for long enough: it is looked for again.
        Err(left())
    }

    async fn at_time(
        &self,
        stream: &StreamView,
        access: &ShardAccess,
        time: TimeUs,
        consistency: Consistency,
    ) -> Result<Found, ReadError> {
        let none = || {
            ReadError::NoMessage(format!(
                "at or after {} µs in shard {} of stream {:?}",
                time.get(),
                access.place.index,
                stream.spec.name
            ))
        };
        let from = self.first_at(access, time).await?.ok_or_else(none)?;
        self.next_message(access, from, None, consistency)
            .await?
            .ok_or_else(none)
    }

    /// The first message at or after a sequence that was not deleted, and matches.
    async fn next_message(
        &self,
        access: &ShardAccess,
        from: Sequence,
        filter: Option<FilterSet>,
        consistency: Consistency,
    ) -> Result<Option<Found>, ReadError> {
        let reader = self.reader(access, from, filter).with(consistency).among(SINGLE);
        let found = self.next_of(reader).await?;
        Ok(found.map(|(sequence, append_time, record)| Found {
            shard: access.place.index,
            sequence,
            append_time,
            record,
        }))
    }

    /// The next message of a reader.
    async fn next_of(&self, mut reader: ShardReader) -> Result<Option<InReplica>, ReadError> {
        let (shard, mut attempts) = (reader.shard(), 0);
        loop {
            match reader.step(1, 1).await.map_err(|e| self.record_damage(shard, e))? {
                Step::Deliver(delivery) => {
                    let append_time = delivery.append_time;
                    if let Some((sequence, record)) = first(&delivery)? {
                        return Ok(Some((sequence, append_time, record)));
                    }
                }
                Step::Skipped | Step::Truncated { .. } => {}
                Step::AtTail(tail) => {
                    reader.settle().await;
                    attempts += 1;
                    if reader.positions().tail <= tail || attempts >= LAST_ATTEMPTS {
                        return Ok(None);
                    }
                }
            }
        }
    }
}

/// Whether to retry a read that began then, because its replica has left meanwhile. Returns after a pause.
async fn again(begun: Instant) -> bool {
    tokio::time::sleep(READ_PAUSE).await;
    begun.elapsed() < READ_TIMEOUT
}

fn first(delivery: &Delivery) -> Result<Option<(Sequence, OwnedRecord)>, ReadError> {
    Ok(delivery.records()?.into_iter().next())
}
