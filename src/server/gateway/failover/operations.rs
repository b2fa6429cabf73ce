//! Performs the operations that the failover state machine requests.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::time::timeout;

use super::exchange::RESPONSE_TIMEOUT;
use crate::Gateway;
use crate::broker::{ShardAccess, ShardSource};
use crate::control::failover::{Change, Operation, Outcome, Position};
use crate::control::operations::StandbyNeed;
use crate::control::view::StreamView;
use crate::control::{AdminError, Origin};
use crate::error::{CallError, PromotionError};
use crate::machine::MetaRejection;
use crate::model::{Revision, Sequence, StreamId};
use crate::wire::internal as pb;
use crate::wire::v1::StreamSpec;

/// Maximum time that the writer waits for its shards to stop. It is below `RESPONSE_TIMEOUT`.
const SEAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that a mirror waits to catch up before it asks the writer again, which may have aborted the failover.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for checking that a mirror can switch to a new writer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for checking that the standby has not taken over. It is below `RESPONSE_TIMEOUT`.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a promotion checks the standby consumers of a shard that has no replica on this node.
const CONSUMER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the writer's settings with only those subjects that the mirror has already. A stream needs a subject, so a
/// placeholder stands in if none is left.
fn without_former_subjects(mirror: &StreamView, mut spec: StreamSpec) -> StreamSpec {
    spec.subjects.retain(|subject| mirror.spec.subjects.contains(subject));
    if spec.subjects.is_empty() {
        spec.subjects.push(format!("_mirror.{}", mirror.id));
    }
    spec
}

impl Gateway {
    /// Returns whether another mirror of `writer` still has a subject that `mirror` needs. That mirror may in turn need one of
    /// this mirror's former subjects.
    fn is_blocked_by_sibling(&self, mirror: &StreamView, writer: &str, synced: &Result<(), AdminError>) -> bool {
        let Err(AdminError::Refused(MetaRejection::SubjectsOverlap { stream, .. })) = synced else {
            return false;
        };
        let other = self.local.control.view().stream(&mirror.spec.namespace, stream);
        other.is_some_and(|other| other.written_elsewhere().is_some_and(|copy| copy.cluster == writer))
    }

    pub(super) async fn perform(&self, id: StreamId, operation: Operation) -> Outcome {
        let Some(stream) = self.local.control.view().stream_by_id(id) else {
            return Outcome::Failed;
        };
        self.try_perform(&stream, operation).await.unwrap_or_else(|error| {
            tracing::debug!(stream = %stream.spec.name, error = error.to_string(), "a failover step failed");
            Outcome::Failed
        })
    }

    async fn try_perform(&self, stream: &StreamView, operation: Operation) -> Result<Outcome, PromotionError> {
        let shards = || self.local.broker.shards_of(stream, &[]);
        Ok(match operation {
            Operation::Sleep(delay) => {
                tokio::time::sleep(delay).await;
                Outcome::Done
            }
            Operation::Commit(change) => self.commit(stream, &change).await,
            Operation::Send { cluster, request } => self.send_promotion_request(stream, &cluster, *request).await?,
            Operation::Probe { cluster } => {
                let id = stream.id.to_string();
                let probe = timeout(PROBE_TIMEOUT, self.links.may_follow(&cluster, &id));
                let allowed = probe.await.unwrap_or(Err(CallError::TimedOut));
                allowed.map_or_else(|why| Outcome::Refused(why.to_string()), |()| Outcome::Done)
            }
            Operation::CheckCandidate { cluster } => match self.obstacle_to_promotion(stream, &cluster).await {
                Some(obstacle) => Outcome::Refused(obstacle),
                None if self.awaits_consumers(stream, &shards()?).await? => Outcome::Failed,
                None => Outcome::Done,
            },
            // A former leader's response can be older than the settings that its successor has applied.
            Operation::ApplySettings { .. } if !self.local.control.leads_meta() => Outcome::Failed,
            Operation::ApplySettings {
                cluster,
                spec,
                revision,
                level,
            } => {
                let clusters = (cluster.as_str(), self.local.cluster_name.as_str());
                let streams = self.local.control.streams();
                let mut synced = streams.sync_mirror_spec(stream, &spec, level, revision, clusters).await;
                let is_blocked = self.is_blocked_by_sibling(stream, &cluster, &synced);
                if is_blocked {
                    let spec = without_former_subjects(stream, *spec);
                    synced = streams.sync_mirror_spec(stream, &spec, level, revision, clusters).await;
                }
                match synced {
                    // A planned promotion names no revision. It needs the exact settings, so it waits for the sibling.
                    Ok(()) if is_blocked && revision.is_none() => Outcome::Failed,
                    Ok(()) => Outcome::Done,
                    Err(AdminError::Refused(MetaRejection::RevisionMismatch { .. })) => Outcome::Failed,
                    // The sibling has released the subjects in the catalog, but its shards have yet to apply that.
                    Err(AdminError::Refused(MetaRejection::InFlight { .. })) if revision.is_none() => Outcome::Failed,
                    Err(AdminError::Refused(why)) => {
                        tracing::debug!(stream = %stream.spec.name, %why, "cannot apply the origin's settings");
                        Outcome::Refused(why.to_string())
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            Operation::ReadPosition => self.read_position(&shards()?, false).await?,
            Operation::ReadSealed {
                revision,
                with_consumers,
            } => {
                let shards = shards()?;
                self.wait_for_revision(stream.id, &shards, Revision::new(revision))
                    .await?;
                self.read_position(&shards, with_consumers).await?
            }
            Operation::CatchUp(sealed) => {
                let writer = stream.copy.as_ref().map_or("", |copy| &copy.cluster);
                self.inherit(stream.id, writer, sealed.inheritance.as_ref()).await?;
                let shards = shards()?;
                let all = shards
                    .iter()
                    .enumerate()
                    .map(|(index, access)| self.catch_up(access, &sealed, index));
                match timeout(CATCH_UP_TIMEOUT, try_join_all(all)).await {
                    Ok(Ok(_)) => self.read_position(&shards, false).await?,
                    Ok(Err(error)) => return Err(error),
                    Err(_) => Outcome::Failed,
                }
            }
            Operation::CheckRetention {
                cluster,
                consumers_follow,
            } => {
                let check = self.retention_check();
                let conflict = check.compare(stream, &cluster, consumers_follow).await?;
                conflict.map_or(Outcome::Done, Outcome::Refused)
            }
        })
    }

    /// Returns why the writer must refuse the planned promotion of `candidate`.
    async fn obstacle_to_promotion(&self, stream: &StreamView, candidate: &str) -> Option<String> {
        let (own, id) = (&self.local.cluster_name, stream.id.to_string());
        if let Err(why) = self.links.may_follow_after_reconnect(candidate, &id).await {
            return Some(format!(
                "cluster {own} would be unable to mirror the stream after the failover: {why}"
            ));
        }
        let standby = stream.announced_standby();
        if !stream.awaits_standby() || standby == candidate {
            return None;
        }
        // The promotion makes this cluster the standby, so acks would resume even if the current one has taken over.
        let report = timeout(STANDBY_TIMEOUT, self.check_report(stream, StandbyNeed::Role)).await;
        let why = report.unwrap_or_else(|elapsed| Err(elapsed.into())).err()?;
        Some(format!(
            "the promotion would replace the standby {standby:?}, which may have taken over: {why}. If it has not, run \
             `mainstem stream edit --standby {candidate}` in cluster {own} first"
        ))
    }

    /// Returns whether a shard has yet to adopt the first shard's consumers after a forced promotion or a recovery.
    /// The next writer would take its consumers to be complete.
    async fn awaits_consumers(&self, stream: &StreamView, shards: &[ShardAccess]) -> Result<bool, PromotionError> {
        let epoch = stream.copy.as_ref().and_then(|copy| copy.epoch);
        let is_forced = epoch.is_some_and(|epoch| !epoch.granted);
        let was_recovered = stream.shards.iter().any(|place| place.recovery_mark != 0);
        if !(is_forced || was_recovered) {
            return Ok(false);
        }
        let consumers = self.local.broker.consumers();
        let summaries = shards
            .iter()
            .skip(1)
            .map(|access| consumers.consumer_summary(access, false));
        let summaries = try_join_all(summaries).await?;
        Ok(summaries
            .iter()
            .any(|summary| summary.follows || summary.awaits_consumers))
    }

    async fn commit(&self, stream: &StreamView, change: &Change) -> Outcome {
        let name = &stream.spec.name;
        let apply = |own: &pb::StreamCopy| Ok::<_, !>(change.apply(own));
        let streams = self.local.control.streams();
        let committed = async {
            // Publishes are paused during these steps, so skip the read barrier. Each step continues a promotion that
            // this node has just read from the catalog, and the commit is conditional on that revision.
            if matches!(change, Change::Grant(_) | Change::Accept(_))
                && let Some(copy) = stream.copy.as_ref().and_then(|own| change.apply(own))
                && let Some(changed) = streams.replace_copy(Origin::step_of(None), stream, copy).await?
            {
                return Ok(Ok(Some(changed)));
            }
            streams.change_copy(stream.id, apply).await
        };
        match committed.await {
            Ok(Ok(Some(changed))) => {
                if let Some(cluster) = changed.taken_over_by() {
                    tracing::warn!(stream = %name, cluster, "the stream has failed over to another cluster");
                } else if matches!(change, Change::Abort { .. }) {
                    tracing::warn!(stream = %name, "the failover timed out; this cluster has resumed writing the stream");
                }
                Outcome::Done
            }
            Ok(_) => Outcome::Done,
            Err(error) => {
                tracing::info!(stream = %name, %error, "cannot update the failover state; retrying");
                Outcome::Failed
            }
        }
    }

    async fn send_promotion_request(
        &self,
        stream: &StreamView,
        cluster: &str,
        mut request: pb::HandOverRequest,
    ) -> Result<Outcome, CallError> {
        request.stream_id = stream.id.to_string();
        request.feature_level = self.local.broker.view().feature_level();
        let mut client = self.links.client(cluster)?;
        let response = timeout(RESPONSE_TIMEOUT, client.hand_over(self.local.as_cluster(request))).await;
        match response.map_err(|_| CallError::TimedOut)? {
            Ok(response) => {
                let result = response.into_inner().result;
                Ok(result.map_or(Outcome::Failed, |result| Outcome::Response(Box::new(result))))
            }
            Err(status) if status.code() == tonic::Code::PermissionDenied => {
                Ok(Outcome::Refused(status.message().to_owned()))
            }
            Err(status) => Err(status.into()),
        }
    }

    /// Waits until every shard has applied a revision of the stream's settings. Local replicas show that one catalog
    /// commit earlier than the shard leaders' reports do.
    async fn wait_for_revision(
        &self,
        stream: StreamId,
        shards: &[ShardAccess],
        revision: Revision,
    ) -> Result<(), PromotionError> {
        let is_reported = |stream: &StreamView| stream.shards.iter().all(|place| place.updated >= revision);
        let reported = self.local.control.view().stream_when(stream, SEAL_TIMEOUT, is_reported);
        let applied = join_all(shards.iter().map(|access| applied_locally(access, revision)));
        tokio::select! {
            biased;
            _ = applied => Ok(()),
            stream = reported => {
                if stream.is_some_and(|stream| is_reported(&stream)) { Ok(()) } else { Err(PromotionError::NotSealed) }
            }
        }
    }

    /// Waits until a shard has the messages and the consumer state of the sealed writer's shard `index`.
    async fn catch_up(
        &self,
        access: &ShardAccess,
        sealed: &pb::SealedEnds,
        index: usize,
    ) -> Result<(), PromotionError> {
        let end = sealed.ends.get(index).ok_or(PromotionError::NoShards)?;
        let mirroring = self.local.broker.mirroring();
        mirroring.wait_for_tail(access, Sequence::new(end.tail)).await;
        // Equal ends are not enough. For example, a purge can delete only message IDs.
        mirroring.wait_for_origin_revision(access, sealed.revision).await;
        // There are no digests if consumers do not follow the stream.
        let Some(digest) = sealed.consumer_digests.get(index) else {
            return Ok(());
        };
        let mut changes = match &access.source {
            ShardSource::Local { shared, .. } => Some(shared.watch_consumers()),
            ShardSource::Remote(_) => None,
        };
        while self.consumer_digest(access).await? != *digest {
            let is_notified = match &mut changes {
                Some(changes) => changes.changed().await.is_ok(),
                None => false,
            };
            if !is_notified {
                tokio::time::sleep(CONSUMER_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns the digest of a shard's followed consumers. Fails if the shard still accepts acks.
    async fn consumer_digest(&self, access: &ShardAccess) -> Result<u64, PromotionError> {
        let summary = self.local.broker.consumers().consumer_summary(access, true).await?;
        if !summary.follows {
            return Err(PromotionError::NotSealed);
        }
        Ok(summary.digest)
    }

    async fn shard_end(&self, access: &ShardAccess) -> Result<pb::ShardEnd, PromotionError> {
        let (epochs, at) = self.local.committed_state(access).await?;
        Ok(pb::ShardEnd {
            tail: at.tail.get(),
            mark: epochs.below(at.tail).newest(),
            floor: at.floor.get(),
            messages: at.messages,
        })
    }

    async fn read_position(&self, shards: &[ShardAccess], with_consumers: bool) -> Result<Outcome, PromotionError> {
        let digested = if with_consumers { shards } else { &[] };
        let (ends, consumer_digests) = tokio::try_join!(
            try_join_all(shards.iter().map(|access| self.shard_end(access))),
            try_join_all(digested.iter().map(|access| self.consumer_digest(access))),
        )?;
        Ok(Outcome::Position(Position { ends, consumer_digests }))
    }
}

/// Completes when this node's replica of a shard has applied `revision`. Never completes without a local replica.
async fn applied_locally(access: &ShardAccess, revision: Revision) {
    if let ShardSource::Local { shared, .. } = &access.source {
        let mut positions = shared.watch();
        if positions.wait_for(|at| at.revision >= revision).await.is_ok() {
            return;
        }
    }
    std::future::pending().await
}
