//! Verifies offloaded messages, and deletes them if an operator accepts their loss.

use futures_util::future::join_all;

use super::{Tier, TierError};
use crate::Consistency;
use crate::base::boxed;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::machine::GroupOutcome;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::wire::internal::{self as pb, tier_call::Op};
use crate::wire::{outline, v1};

/// The size of the messages that one request verifies concurrently. A slow link must carry it within a download's timeout.
const PART_BYTES: usize = 2 << 20;

/// Some consecutive outlines of a shard.
#[derive(Default)]
struct Part {
    /// The outlines that have retained messages.
    outlines: Vec<StoredBatch>,
    /// The sequence at which to continue, and the share of the offloaded sequences that precede it.
    next: Option<(u64, f64)>,
}

impl Tier {
    async fn read_part(&self, stream: &StreamView, index: u32, from: u64) -> Result<Part, ReadError> {
        let (replicas, mut part, mut bytes) = (&self.broker.replicas, Part::default(), 0);
        // A removed stream can still be restored, but it rejects linearizable reads.
        let consistency = match stream.state {
            _ if stream.doomed => return Ok(part),
            v1::StreamState::Active => Consistency::Linearizable,
            v1::StreamState::Creating | v1::StreamState::Removed | v1::StreamState::Unspecified => Consistency::Local,
        };
        let access = replicas.ready(&replicas.shard(stream, index)?, consistency).await?;
        let range = access.positions().offloaded;
        let from = Sequence::new(from.max(range.first));
        if !range.contains(from) {
            return Ok(part);
        }
        let mut reader = replicas.reader(&access, from, None).with_consistency(consistency);
        let mut next = from.get();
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

    /// Returns the key of the object if the frame is missing or damaged.
    async fn check(&self, shard: ShardId, record: &StoredBatch) -> Result<Option<String>, TierError> {
        match self.frames.download(shard, record).await {
            Ok(_) => Ok(None),
            Err(TierError::Lost { object, .. }) => Ok(Some(object)),
            Err(error) => Err(error),
        }
    }

    /// Verifies the next part of the cluster's offloaded messages.
    #[boxed]
    pub async fn verify(&self, request: v1::VerifyTierRequest) -> Result<v1::VerifyTierResponse, ReadError> {
        let (shards, mut response) = (self.shards(), v1::VerifyTierResponse::default());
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
        let part = Box::pin(self.read_part(stream, *index, from)).await?;
        let checks = Vec::from_iter(part.outlines.iter().map(|record| self.check(*shard, record)));
        for (lost, record) in join_all(checks).await.into_iter().zip(&part.outlines) {
            match lost? {
                None => response.verified_bytes += outline::parse(record).map_err(TierError::from)?.message_bytes,
                Some(object) => response.damaged.push(v1::DamagedBatch {
                    shard_id: shard.get(),
                    namespace: stream.spec.namespace.clone(),
                    stream: stream.spec.name.clone(),
                    shard: *index,
                    first_sequence: record.base.get(),
                    last_sequence: record.end().get() - 1,
                    lost: true,
                    object,
                }),
            }
        }
        let (sequence, share) = part.next.unwrap_or((0, 1.0));
        response.percent = ((done as f64 + share) * 100.0 / shards.len() as f64) as u32;
        response.next = Some(v1::VerifyTierRequest {
            shard_id: shard.get() + u64::from(part.next.is_none()),
            sequence,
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
        matches!(outcome, GroupOutcome::Purged(Ok(_)))
            .then_some(())
            .ok_or(ReadError::ReplicaUnavailable)
    }
}
