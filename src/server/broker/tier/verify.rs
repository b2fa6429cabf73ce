//! Verifies offloaded messages, and deletes them if an operator accepts their loss.

use std::ops::Range;

use futures_util::future::join_all;

use super::{Tier, TierError};
use crate::base::boxed;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::machine::GroupOutcome;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::wire::internal::{self as pb, tier_call::Op};
use crate::wire::outline::description::{description_key, unseal};
use crate::wire::{outline, v1};
use crate::{Consistency, ShardAccess};

/// The size of the messages that one request verifies concurrently. A slow link must carry it within a download's timeout.
const PART_BYTES: usize = 2 << 20;

/// Some consecutive outlines of a shard.
#[derive(Default)]
pub(super) struct Part {
    /// The outlines that have retained messages.
    pub outlines: Vec<StoredBatch>,
    /// The sequence at which to continue, and the share of the offloaded sequences that precede it.
    pub next: Option<(u64, f64)>,
}

impl Tier {
    /// Returns a replica of a shard, with the consistency that the stream's state allows.
    pub(super) async fn ready(&self, stream: &StreamView, index: u32) -> Result<(ShardAccess, Consistency), ReadError> {
        // A removed stream can still be restored, but it rejects linearizable reads.
        let consistency = match stream.state {
            v1::StreamState::Active => Consistency::Linearizable,
            v1::StreamState::Creating | v1::StreamState::Removed | v1::StreamState::Unspecified => Consistency::Local,
        };
        let replicas = &self.broker.replicas;
        let access = replicas.ready(&replicas.shard(stream, index)?, consistency).await?;
        Ok((access, consistency))
    }

    pub(super) async fn read_part(&self, stream: &StreamView, index: u32, from: u64) -> Result<Part, ReadError> {
        let mut part = Part::default();
        if stream.doomed {
            return Ok(part);
        }
        let (access, consistency) = self.ready(stream, index).await?;
        let range = access.positions().offloaded;
        let from = Sequence::new(from.max(range.first));
        if !range.contains(from) {
            return Ok(part);
        }
        let mut reader = self
            .broker
            .replicas
            .reader(&access, from, None)
            .with_consistency(consistency);
        let mut next = from.get();
        let mut bytes = 0;
        for (record, holes) in reader.read_records(from).await?.0 {
            if !outline::is_outline(&record.batch) || bytes >= PART_BYTES {
                break;
            }
            next = record.end().get();
            bytes += outline::expanded_bytes(&record);
            part.outlines
                .extend(((holes.len() as u64) < record.stored_count()).then_some(record));
        }
        if next == from.get() {
            // The replica has not applied the offload yet, or the messages have just been trimmed.
            return Err(ReadError::ReplicaUnavailable);
        }
        part.next = (next < range.end).then(|| (next, (next - range.first) as f64 / (range.end - range.first) as f64));
        Ok(part)
    }

    /// Returns a shard's first outline that has retained messages.
    pub(super) async fn first_outline(
        &self,
        stream: &StreamView,
        index: u32,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let mut next = Some(0);
        while let Some(from) = next {
            let part = Box::pin(self.read_part(stream, index, from)).await?;
            if let Some(first) = part.outlines.into_iter().next() {
                return Ok(Some(first));
            }
            next = part.next.map(|(sequence, _)| sequence);
        }
        Ok(None)
    }

    /// Returns the key and the state of the object if the frame is missing or damaged.
    async fn check(&self, shard: ShardId, record: &StoredBatch) -> Result<Option<(String, &'static str)>, TierError> {
        match self.frames.download(shard, record).await {
            Ok(_) => Ok(None),
            Err(TierError::Lost { object, state, .. }) => Ok(Some((object, state))),
            Err(error) => Err(error),
        }
    }

    /// Downloads the frames with these sequences up to the first lost one, which raises the alarm.
    pub(super) async fn find_damage(&self, shard: ShardId, mut sequences: Range<u64>) -> Result<(), ReadError> {
        let found = self.shards().iter().find(|(id, ..)| *id == shard).cloned();
        let (_, stream, index) = found.ok_or(ReadError::Removed)?;
        while !sequences.is_empty() {
            let part = Box::pin(self.read_part(&stream, index, sequences.start)).await?;
            for record in part.outlines.iter().filter(|record| record.base.get() < sequences.end) {
                if self.check(shard, record).await?.is_some() {
                    return Ok(());
                }
            }
            sequences.start = part.next.map_or(sequences.end, |(sequence, _)| sequence);
        }
        Ok(())
    }

    /// Verifies the next part of the cluster's offloaded messages.
    #[boxed]
    pub async fn verify(&self, request: v1::VerifyTierRequest) -> Result<v1::VerifyTierResponse, ReadError> {
        let shards = self.shards();
        let mut response = v1::VerifyTierResponse::default();
        let done = shards.partition_point(|(shard, ..)| shard.get() < request.shard_id);
        let Some((shard, stream, index)) = shards.get(done) else {
            self.frames.store()?.owners().await?;
            response.percent = 100;
            return Ok(response);
        };
        let from = if shard.get() == request.shard_id {
            request.sequence
        } else {
            0
        };
        let name = format!("shard {index} of stream {:?}", stream.spec.name);
        let part = match Box::pin(self.read_part(stream, *index, from)).await {
            Err(error) if request.lists_problems => {
                response.problems.push(format!("{name} cannot be verified: {error}"));
                Part::default()
            }
            part => part?,
        };
        if request.lists_problems && from == 0 && !part.outlines.is_empty() {
            let description = self.frames.store()?.read(&description_key(*shard)).await?;
            if description.is_none_or(|text| unseal::<pb::ShardDescription>(&text).is_err()) {
                let problem = "has no intact description in the tier, which a restore needs; the next sweep writes it";
                response.problems.push(format!("{name} {problem}"));
            }
        }
        let checks = Vec::from_iter(part.outlines.iter().map(|record| self.check(*shard, record)));
        for (checked, record) in join_all(checks).await.into_iter().zip(&part.outlines) {
            let last_sequence = record.end().get() - 1;
            match checked {
                Ok(None) => response.verified_bytes += outline::parse(record).map_err(TierError::from)?.message_bytes,
                Ok(Some((object, state))) => response.damaged.push(v1::DamagedBatch {
                    shard_id: shard.get(),
                    namespace: stream.spec.namespace.clone(),
                    stream: stream.spec.name.clone(),
                    shard: *index,
                    first_sequence: record.base.get(),
                    last_sequence,
                    lost: true,
                    object,
                    object_state: state.to_owned(),
                }),
                Err(error) if request.lists_problems => {
                    // An outage of the whole store ends the verification.
                    self.frames.store()?.owners().await?;
                    let first = record.base;
                    response
                        .problems
                        .push(format!("{name}, sequences {first} to {last_sequence}: {error}"));
                }
                Err(error) => return Err(error.into()),
            }
        }
        let (sequence, share) = part.next.unwrap_or((0, 1.0));
        response.percent = ((done as f64 + share) * 100.0 / shards.len() as f64) as u32;
        response.next = Some(v1::VerifyTierRequest {
            shard_id: shard.get() + u64::from(part.next.is_none()),
            sequence,
            ..request
        });
        Ok(response)
    }

    /// Returns the outline at `base` if it has retained messages, and its frame is missing or damaged.
    pub(super) async fn lost_frame(&self, shard: ShardId, base: Sequence) -> Result<Option<StoredBatch>, ReadError> {
        let found = self.shards().iter().find(|(id, ..)| *id == shard).cloned();
        let Some((_, stream, index)) = found else {
            return Ok(None);
        };
        let outlines = Box::pin(self.read_part(&stream, index, base.get())).await?.outlines;
        let Some(record) = outlines.into_iter().find(|record| record.base == base) else {
            return Ok(None);
        };
        Ok(self.check(shard, &record).await?.map(|_| record))
    }

    /// Deletes the messages of a frame that every node finds missing or damaged. Has no effect on any other frame, so the
    /// request can be repeated.
    #[boxed]
    pub async fn accept_loss(&self, shard: ShardId, base: Sequence) -> Result<(), ReadError> {
        let Some(record) = self.lost_frame(shard, base).await? else {
            return Ok(());
        };
        let frame = pb::DropLostBatch {
            shard_id: shard.get(),
            base: base.get(),
            count: record.record_count,
            ..pb::DropLostBatch::default()
        };
        if let Some(error) = self.call_all(Op::ConfirmLoss(frame)).await.into_iter().flatten().next() {
            return Err(TierError::Unavailable(format!("nothing was deleted; {error}")).into());
        }
        if self.call_all(Op::Drop(frame)).await.iter().all(Option::is_some) {
            return Err(ReadError::Unknown(
                "the shard's leader did not confirm the deletion".into(),
            ));
        }
        Ok(())
    }

    pub(super) async fn confirm_loss(&self, frame: pb::DropLostBatch) -> Result<(), ReadError> {
        let lost = self
            .lost_frame(ShardId::new(frame.shard_id), Sequence::new(frame.base))
            .await?;
        lost.map(drop)
            .ok_or_else(|| ReadError::BadRequest("it does not find the messages lost".into()))
    }

    pub(super) async fn drop_frame(&self, frame: pb::DropLostBatch) -> Result<(), ReadError> {
        let (_, group) = self
            .led(ShardId::new(frame.shard_id))
            .ok_or(ReadError::ReplicaUnavailable)?;
        let outcome = self
            .propose(&group, pb::group_command::Op::DropLostFrame(frame))
            .await?;
        matches!(outcome, GroupOutcome::Purged(Ok(_))).ok_or(ReadError::ReplicaUnavailable)
    }
}
