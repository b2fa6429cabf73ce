//! Checks whether the standby has a change of a stream's settings or consumers.

use std::cmp::Ordering;

use super::interest::{compare, is_retained};
use super::reports_request;
use super::settings::has_settings;
use crate::Gateway;
use crate::control::operations::{LinkError, StandbyNeed};
use crate::control::view::StreamView;
use crate::wire::internal as pb;
use crate::wire::v1::RetentionPolicy;

/// Returns whether the standby has this or a later revision of a consumer, or a local consumer that may replace it.
fn has_consumer(stream: &StreamView, own: &pb::ConsumerRecord, theirs: &pb::ConsumerSummary) -> bool {
    if compare(theirs, own.id, Some(own.revision), own.filter_revision).is_some_and(Ordering::is_ge) {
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
    /// Requests one report of the first shard, which decides after a promotion, and fails unless it meets `need`.
    pub(crate) async fn check_report(&self, stream: &StreamView, need: StandbyNeed<'_>) -> Result<(), LinkError> {
        let request = pb::FollowRequest {
            catalog_barrier: true,
            consumers: matches!(need, StandbyNeed::Consumer(_)),
            ..reports_request(stream, 0)
        };
        let report = self.links.first_frame(stream.announced_standby(), request).await?;
        if report.names_other_standby {
            return Err("it names another standby".into());
        }
        let is_met = match need {
            StandbyNeed::Role => true,
            StandbyNeed::Settings => {
                // The standby may have skipped to a later edit.
                let latest = self.local.control.view().stream_by_id(stream.id);
                has_settings(&report, stream) || latest.is_some_and(|latest| has_settings(&report, &latest))
            }
            // An earlier release reports only the consumers of an interest stream.
            StandbyNeed::Consumer(own) => report.interest.is_none_or(|theirs| has_consumer(stream, own, &theirs)),
        };
        if !is_met {
            return Err("its mirror has not applied the change; `mainstem region status` there shows why".into());
        }
        Ok(())
    }
}
