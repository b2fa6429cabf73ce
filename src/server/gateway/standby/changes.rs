//! Checks whether the standby has a change of a stream's settings or consumers.

use super::interest::is_retained;
use super::reports_request;
use super::settings::has_settings;
use crate::Gateway;
use crate::broker::ShardAccess;
use crate::control::operations::{LinkError, StandbyNeed};
use crate::control::view::StreamView;
use crate::wire::internal as pb;
use crate::wire::v1::RetentionPolicy;

/// Returns whether the standby has this change of a consumer, or a local consumer that may replace it.
fn has_consumer(stream: &StreamView, own: &pb::ConsumerRecord, theirs: &pb::ConsumerSummary) -> bool {
    if theirs.has(own) {
        true
    } else if stream.spec.retention() == RetentionPolicy::Interest {
        is_retained(own, theirs)
    } else {
        own.spec
            .as_ref()
            .is_some_and(|spec| theirs.conflicts.contains(&spec.name))
    }
}

impl Gateway {
    /// Returns whether the standby has each `wanted` consumer of a shard. If one has been changed since, its latest change
    /// counts too. If it has been deleted, the standby must not have an earlier version, which a failover would restore.
    pub(super) async fn has_consumers(
        &self,
        (stream, shard): (&StreamView, &ShardAccess),
        wanted: &[pb::ConsumerRecord],
        report: &pb::FollowFrame,
    ) -> Result<bool, LinkError> {
        let Some(theirs) = &report.interest else {
            return Ok(true);
        };
        for own in wanted {
            if has_consumer(stream, own, theirs) {
                continue;
            }
            let lookup = pb::RelayConsumerLook {
                name: own.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default(),
                max: 1,
                ..pb::RelayConsumerLook::default()
            };
            let latest = self.retention_check().consumer_records(shard, lookup).await?.pop();
            let is_current = match latest.filter(|latest| latest.id == own.id) {
                Some(latest) => has_consumer(stream, &latest, theirs),
                None => !theirs.ids.contains(&own.id),
            };
            if !is_current {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails unless the standby meets `need`. During a change of the standby, both regions need each change, because either
    /// can be the one that takes over.
    pub(crate) async fn check_report(&self, stream: &StreamView, need: StandbyNeed<'_>) -> Result<(), LinkError> {
        let announced = stream.announced_standby();
        let reports = self.reports_meeting(stream, announced, need).await?;
        if reports.iter().any(|report| report.names_other_standby) {
            return Err("it names another standby".into());
        }
        if matches!(need, StandbyNeed::Everything) {
            return self.check_caught_up(stream, announced).await;
        }
        let latest = self.local.control.view().stream_by_id(stream.id);
        let next = latest.filter(|latest| latest.awaits_standby() && latest.spec.standby != announced);
        if let Some(latest) = next
            && !matches!(need, StandbyNeed::Role)
        {
            self.reports_meeting(stream, &latest.spec.standby, need).await?;
        }
        Ok(())
    }

    /// Requests one report of each shard that `need` concerns, and fails unless they all meet it.
    async fn reports_meeting(
        &self,
        stream: &StreamView,
        cluster: &str,
        need: StandbyNeed<'_>,
    ) -> Result<Vec<pb::FollowFrame>, LinkError> {
        let count = match need {
            StandbyNeed::Replay(_) => stream.shards.len(),
            StandbyNeed::Role | StandbyNeed::Settings | StandbyNeed::Consumer(_) | StandbyNeed::Everything => 1,
        };
        let shards = stream.shards.iter().take(count);
        let reports = shards.map(|place| self.report_meeting((stream, place.index), cluster, need));
        futures_util::future::try_join_all(Vec::from_iter(reports)).await
    }

    async fn report_meeting(
        &self,
        (stream, index): (&StreamView, u32),
        cluster: &str,
        need: StandbyNeed<'_>,
    ) -> Result<pb::FollowFrame, LinkError> {
        let request = pb::FollowRequest {
            catalog_barrier: true,
            consumers: matches!(need, StandbyNeed::Consumer(_) | StandbyNeed::Replay(_)),
            ..reports_request(stream, index)
        };
        let report = self.links.first_frame(cluster, request).await?;
        // The standby may have skipped to a later edit.
        let latest = self.local.control.view().stream_by_id(stream.id);
        let edits = || std::iter::once(stream).chain(latest.as_deref());
        let is_met = match need {
            StandbyNeed::Role | StandbyNeed::Everything => true,
            StandbyNeed::Settings => edits().any(|edit| has_settings(&report, edit)),
            StandbyNeed::Consumer(own) | StandbyNeed::Replay(own) => {
                let shard = self.local.broker.shard(stream, index)?;
                self.has_consumers((stream, &shard), std::slice::from_ref(own), &report)
                    .await?
            }
        };
        if !is_met {
            return Err("its mirror has not applied the change; `mainstem region status` there shows why".into());
        }
        // Acks do not wait for the subjects themselves, because a conflict in the standby would stop the stream.
        let has_subjects = edits().any(|edit| edit.spec.subjects == report.subjects);
        if !has_subjects && matches!(need, StandbyNeed::Settings | StandbyNeed::Everything) {
            return Err("its mirror has other subjects; check whether another stream there has one of them".into());
        }
        Ok(report)
    }
}
