//! The standby's side of mirrored durability: streams the committed tail of a mirror to the writer.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, try_unfold};
use tokio::time::Instant;
use tonic::Status;

use super::interest::surviving_consumers;
use super::settings::settings_report;
use crate::Gateway;
use crate::base::reason;
use crate::broker::read::reader::ShardReader;
use crate::broker::{Consistency, ShardAccess};
use crate::control::view::{ShardPlace, StreamView};
use crate::feed::HEARTBEAT_INTERVAL;
use crate::machine::Confirmations;
use crate::model::Sequence;
use crate::service::{ServiceError, drained};
use crate::wire::{internal as pb, v1};

/// Interval at which the settings and consumers are checked while acks may be waiting for them.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Reporter {
    gateway: Arc<Gateway>,
    writer: String,
    place: ShardPlace,
    wants_consumers: bool,
    wants_subjects: bool,
    reader: ShardReader,
    reported: pb::FollowFrame,
    /// The shard's state before the last report was built.
    examined: Confirmations,
    polls_until: Instant,
    /// The consumers of the stream's first shard when they were last needed.
    first_shard: pb::ConsumerSummary,
}

pub(crate) async fn follow(
    gateway: Arc<Gateway>,
    writer: String,
    request: pb::FollowRequest,
) -> Result<BoxStream<'static, Result<pb::FollowFrame, Status>>, ServiceError> {
    if request.catalog_barrier {
        gateway.local.control.catch_up().await?;
    }
    let (stream, replicas) = (
        gateway.local.active_stream(&request.stream_id).await?,
        gateway.local.broker.replicas(),
    );
    let access = replicas
        .ready(&replicas.shard(&stream, request.shard)?, Consistency::Linearizable)
        .await?;
    let reporter = Reporter {
        reader: replicas.reader(&access, Sequence::FIRST, None),
        place: access.place,
        wants_consumers: request.consumers,
        wants_subjects: request.catalog_barrier,
        reported: pb::FollowFrame::default(),
        examined: Confirmations::NONE,
        polls_until: Instant::now(),
        first_shard: pb::ConsumerSummary::default(),
        gateway,
        writer,
    };
    Ok(try_unfold(reporter, |mut reporter| async {
        Ok(Some((reporter.next().await?, reporter)))
    })
    .boxed())
}

impl Reporter {
    async fn next(&mut self) -> Result<pb::FollowFrame, ServiceError> {
        let mut draining = self.gateway.draining.clone();
        let heartbeat_at = self.gateway.local.pacer.tick_start() + HEARTBEAT_INTERVAL;
        loop {
            let poll_at = Some(Instant::now() + POLL_INTERVAL).filter(|at| *at < self.polls_until.min(heartbeat_at));
            while self.examined == self.reader.positions().standby {
                tokio::select! {
                    () = self.reader.changed() => {}
                    () = tokio::time::sleep_until(poll_at.unwrap_or(heartbeat_at)) => break,
                    () = drained(&mut draining) => return Err(ServiceError::stopping()),
                }
            }
            self.examined = self.reader.positions().standby;
            let frame = self.current().await?;
            if frame != self.reported {
                (self.reported, self.polls_until) = (frame.clone(), Instant::now() + super::LAG_LIMIT);
            } else if poll_at.is_some() {
                continue;
            }
            return Ok(frame);
        }
    }

    async fn current(&mut self) -> Result<pb::FollowFrame, ServiceError> {
        let local = &self.gateway.local;
        self.reader.find_replica().await?;
        let access = self.reader.access(self.place)?;
        if local.broker.replicas().may_be_stale(&access) {
            return Err(ServiceError::new(
                reason::NOT_READY,
                "its mirror has no reachable leader",
            ));
        }
        let is_mirror = |copy: &pb::StreamCopy| copy.role() == pb::CopyRole::Mirror && copy.cluster == self.writer;
        let stream = local.broker.view().stream_of(self.place.shard);
        let stream = stream.filter(|stream| stream.state == v1::StreamState::Active);
        let Some(stream) = stream.filter(|stream| stream.copy.as_ref().is_some_and(is_mirror)) else {
            let message = format!("its copy of the stream is not a mirror of {}", self.writer);
            return Err(ServiceError::new(reason::MIRROR_FAILED, message));
        };
        let level = local.broker.view().feature_level();
        let mut report = settings_report(&stream, level);
        report.names_other_standby = stream.names_other_standby(&local.cluster_name);
        if self.wants_subjects {
            report.subjects.clone_from(&stream.spec.subjects);
        }
        // Read the tail first, so that the epochs cover it.
        let state = access.positions().standby;
        let epoch = stream.copy.as_ref().and_then(|copy| copy.epoch);
        if state.completeness(epoch, level).defect().is_none()
            || state.verdict(epoch) == Some(pb::CopyVerdict::MissingInStandby)
        {
            report.complete_tail = state.complete_tail.get();
        }
        report.epochs = local.broker.mirroring().epochs_of(&access).await?.stored().to_vec();
        if self.wants_consumers || stream.spec.retention() == v1::RetentionPolicy::Interest {
            let mut interest = self.interest(&stream, &access).await?;
            // A local consumer can change, so it must not count if the mirror can store the original.
            interest.conflicts = interest.namesakes.iter().map(|spec| spec.name.clone()).collect();
            report.interest = Some(interest);
        }
        Ok(report)
    }

    /// Returns the shard's consumers that a promotion would keep.
    async fn interest(
        &mut self,
        stream: &StreamView,
        access: &ShardAccess,
    ) -> Result<pb::ConsumerSummary, ServiceError> {
        let broker = &self.gateway.local.broker;
        let own = broker.consumers().consumer_summary(access, false).await?;
        if self.place.index == 0 || surviving_consumers(&own, &self.first_shard).ids == own.ids {
            return Ok(own);
        }
        self.first_shard = broker
            .consumers()
            .consumer_summary(&broker.shard(stream, 0)?, false)
            .await?;
        Ok(surviving_consumers(&own, &self.first_shard))
    }
}
