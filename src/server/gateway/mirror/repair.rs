//! Compares a mirrored shard with its origin once per writer epoch, and replaces a mirror that is missing messages.
//!
//! A forced promotion undoes the deletions that the new writer has not received. A shard cannot restore a deleted
//! message, so the repair creates a new mirror.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Origin;
use super::comparison::first_missing;
use super::error::MirrorError;
use super::status::Progress;
use super::store::ShardWriter;
use crate::base::Backoff;
use crate::broker::ShardAccess;
use crate::control::failover;
use crate::control::operations::LinkError;
use crate::link::{LinkSet, follow_request};
use crate::machine::Epochs;
use crate::machine::shard::has_ids_of;
use crate::model::Sequence;
use crate::raft::ShardHandle;
use crate::wire::internal::{self as pb, CopyVerdict};
use crate::wire::v1::ConsumerSpec;

/// Time that the origin is given to delete the missing messages too, as it does if they have expired.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Longest inactivity timeout of a consumer that its client is expected to recreate. NATS watches use 5 minutes.
const EPHEMERAL_US_MAX: u64 = 600_000_000;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Returns the names of the durable consumers that were created on the mirror. A new mirror would not have them.
fn local_consumers(shard: &ShardHandle) -> Vec<String> {
    let (_, followed) = shard.consumer_summary().unwrap_or_default();
    let mut local = shard.consumers();
    local.retain(|status| followed.binary_search(&status.consumer.id).is_err());
    let is_durable = |spec: &ConsumerSpec| spec.inactive_us.is_none_or(|inactive| inactive > EPHEMERAL_US_MAX);
    local.retain(|status| status.consumer.spec.as_ref().is_some_and(is_durable));
    local.iter().map(|status| status.name().to_owned()).collect()
}

/// Describes a mirror that is missing messages, and what happens next.
pub(super) fn describe_missing(shard: &ShardHandle, origin: &Origin) -> String {
    let verdict = shard.positions().standby.verdict(origin.epoch);
    let origin = &origin.cluster;
    let condition = match local_consumers(shard).first() {
        Some(name) => format!(" once you have removed its local consumers, such as {name:?}"),
        None if verdict == Some(CopyVerdict::MissingInStandby) => {
            " once you have run `mainstem region lower-durability` there".to_owned()
        }
        None => String::new(),
    };
    format!(
        "this copy is missing messages or message IDs that the copy in {origin:?} has, and will be rebuilt{condition}"
    )
}

pub(super) struct Repair<'a> {
    pub writer: ShardWriter<'a>,
    pub links: &'a LinkSet,
    pub progress: &'a Mutex<Progress>,
}

impl Repair<'_> {
    /// Runs beside a feed, which must have shown that the shard has not diverged.
    pub async fn run(self) -> ! {
        let rebuild_at = Instant::now() + GRACE_PERIOD;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        while self.recorded() != Some(CopyVerdict::Matches) {
            match Box::pin(self.check(rebuild_at)).await {
                Ok(CopyVerdict::Matches | CopyVerdict::FloorMatches) => break,
                Ok(CopyVerdict::MissingMessages | CopyVerdict::MissingInStandby) => {}
                Err(error) => {
                    tracing::info!(shard = %self.writer.shard.shard, %error, "cannot check or rebuild a mirror; retrying")
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        std::future::pending().await
    }

    fn recorded(&self) -> Option<CopyVerdict> {
        self.writer.shard.positions().standby.verdict(self.writer.origin.epoch)
    }

    async fn check(&self, rebuild_at: Instant) -> Result<CopyVerdict, LinkError> {
        let mut verdict = self.compare().await?;
        if verdict == CopyVerdict::MissingMessages && self.progress.lock().acknowledged_tail.is_some() {
            verdict = CopyVerdict::MissingInStandby;
        }
        if self.recorded() != Some(verdict) {
            self.record(verdict).await?;
        } else if verdict == CopyVerdict::MissingMessages
            && Instant::now() >= rebuild_at
            && local_consumers(self.writer.shard).is_empty()
        {
            self.rebuild().await?;
        }
        Ok(verdict)
    }

    async fn compare(&self) -> Result<CopyVerdict, LinkError> {
        let ShardWriter { local, origin, .. } = self.writer;
        let stream = local
            .control
            .view()
            .stream_by_id(origin.stream)
            .ok_or("the stream was removed")?;
        let access = &local.broker.shard(&stream, origin.index)?;
        let request = follow_request(origin.stream, origin.index, (Sequence::FIRST, &Epochs::default()));
        let own_page = |from| async move { Ok(local.deletions(access, from).await?) };
        let their_page = |from: Sequence| {
            let request = pb::FollowRequest {
                deleted_from: Some(from.get()),
                probe: true,
                ..request.clone()
            };
            async move { Ok(self.links.first_frame(&origin.cluster, request).await?) }
        };
        let missing = first_missing::<MirrorError, _, _>(own_page, their_page).await?;
        if missing.is_none() && self.has_inherited_ids(access, &request).await? {
            return Ok(CopyVerdict::Matches);
        }
        Ok(CopyVerdict::MissingMessages)
    }

    /// Returns false if this cluster has purged or expired IDs that the origin has kept since a forced promotion.
    async fn has_inherited_ids(&self, access: &ShardAccess, request: &pb::FollowRequest) -> Result<bool, LinkError> {
        let ShardWriter {
            local, origin, shard, ..
        } = self.writer;
        let state = shard.positions().standby;
        // A new mirror has its IDs from this origin, so it is never rebuilt for them. A former writer has no first copy.
        let is_new = state.check.is_none() && state.initial_tail.get() > 0;
        let completeness = state.completeness(origin.epoch, local.broker.view().feature_level());
        if is_new || completeness.defect().is_none() {
            return Ok(true);
        }
        let own = local.broker.mirroring().known_ids(access).await?;
        let request = pb::FollowRequest {
            inherited_ids: true,
            probe: true,
            ..request.clone()
        };
        let report = self.links.first_frame(&origin.cluster, request).await?;
        let range = report.floor..report.tail;
        Ok(report.ids.is_none_or(|theirs| has_ids_of(&own, &theirs, range)))
    }

    async fn record(&self, verdict: CopyVerdict) -> Result<(), LinkError> {
        let ShardWriter {
            local,
            group,
            shard,
            origin,
        } = self.writer;
        let op = pb::group_command::Op::Confirm(pb::Confirm {
            shard_id: shard.shard.get(),
            tail: 0,
            check: Some(pb::CopyCheck {
                epoch_mark: origin.epoch.unwrap_or_default().mark,
                takeover_rank: origin.epoch.unwrap_or_default().takeover_rank(),
                verdict: verdict.into(),
            }),
        });
        group
            .submit(local.broker.view().feature_level(), op)
            .await?
            .wait()
            .await?;
        Ok(())
    }

    /// Sets the mirror aside until a new one has everything that it had.
    async fn rebuild(&self) -> Result<(), LinkError> {
        let ShardWriter {
            local, origin, shard, ..
        } = self.writer;
        let stream = local.control.view().stream_of(shard.shard);
        let stream = stream.filter(|stream| Origin::of(stream, origin.index).as_ref() == Some(origin));
        let stream = stream.ok_or("the mirror has changed")?;
        let mut copy = failover::rejoin(&stream.copy.clone().unwrap_or_default())?;
        let compared = self.links.compare(&stream, &origin.cluster).await?;
        if compared.iter().any(|(tail, common)| tail > common) {
            return Err("another shard has diverged, which needs `mainstem mirror rejoin`".into());
        }
        copy.discard_aside_at = compared.iter().map(|(tail, _)| tail.get()).collect();
        let streams = local.control.streams();
        let aside = streams.free_aside_name(&stream);
        tracing::warn!(stream = %stream.spec.name, aside, "rebuilding a mirror that is missing messages");
        streams
            .quarantine_stream(&stream, aside, (copy, stream.spec.shards), None)
            .await?;
        Ok(())
    }
}
