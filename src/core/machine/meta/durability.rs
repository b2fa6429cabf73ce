//! Decides when a stream's mirrored durability is in force, and which cluster is its standby.

use super::{StreamSelector, accepts_publishes, spec_of};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::StreamSpec;

/// Returns a stream's `lowered_until_us` after an update. A new level takes effect only when the mirror has caught up, so
/// that publishes need not wait for its backlog. Below cluster version 6, the same applies to a new standby.
pub(super) fn lowered_after(stream: &pb::StreamRecord, new: &StreamSpec, update: &pb::UpdateStream) -> Option<u64> {
    let old = spec_of(stream);
    if !new.is_mirrored() || update.restore_durability {
        None
    } else if !old.is_mirrored() {
        Some(0)
    } else if old.standby != new.standby && update.standby_change.is_some() {
        // The new standby has caught up, so a lowered level need not be held any longer.
        stream.lowered_until_us.and(Some(0))
    } else if old.standby != new.standby {
        Some(0)
    } else {
        update.lower_until_us.or(stream.lowered_until_us)
    }
}

/// Returns a stream's `standby_change` after an update.
pub(super) fn change_after(
    stream: &pb::StreamRecord,
    new: &StreamSpec,
    update: &pb::UpdateStream,
) -> Option<pb::StandbyChange> {
    let change = update.standby_change.as_ref().or(stream.standby_change.as_ref())?;
    let is_pending = !change.next.is_empty() || !change.former.is_empty() || change.is_unverified;
    (new.is_mirrored() && is_pending).then(|| change.clone())
}

/// Makes the previous writer the standby if `stream` has just become writable. Only after a planned promotion does that
/// cluster have an identical copy, so the level is lowered otherwise.
pub(super) fn follow_role(stream: &mut pb::StreamRecord, before: Option<&pb::StreamCopy>) {
    let follows = |copy: &pb::StreamCopy| !matches!(copy.role(), pb::CopyRole::Writer | pb::CopyRole::HandingOver);
    if stream.copy.as_ref().is_some_and(follows) {
        stream.standby_change = None;
    }
    let Some(before) = before.filter(|copy| follows(copy)) else {
        return;
    };
    let copy = stream.copy.as_ref();
    if let Some(spec) = stream
        .spec
        .as_mut()
        .filter(|spec| spec.is_mirrored() && accepts_publishes(copy))
    {
        if !before.cluster.is_empty() {
            spec.standby.clone_from(&before.cluster);
        }
        let is_planned = copy.and_then(|copy| copy.epoch).is_some_and(|epoch| epoch.granted);
        stream.lowered_until_us = (!is_planned).then_some(0);
    }
}

/// The streams for which the policies of linked clusters require mirrored durability.
#[derive(Debug)]
pub struct RequiredStandbys(Vec<(String, StreamSelector)>);

impl RequiredStandbys {
    /// Ignores the clusters that may not take over, because a requirement lets a cluster stop publishes.
    pub fn of(record: &pb::ClusterRecord) -> Self {
        let links = record
            .links
            .iter()
            .filter(|link| record.allows_takeover_by(&link.cluster));
        Self(Vec::from_iter(links.filter_map(|link| {
            let policy = record
                .remote_policy(&link.cluster)
                .filter(|policy| !policy.mirrored_patterns.is_empty())?;
            let selector = StreamSelector::parse(&policy.mirrored_patterns, &policy.exclusions).ok()?;
            Some((link.cluster.clone(), selector))
        })))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether another cluster requires the level for a stream that `cluster` requires it for.
    pub fn is_contested(&self, cluster: &str) -> bool {
        let Some((_, own)) = self.0.iter().find(|(name, _)| name == cluster) else {
            return false;
        };
        self.0
            .iter()
            .any(|(name, other)| name != cluster && own.overlaps(other))
    }

    /// Returns the first cluster that requires the level for a stream.
    pub fn get(&self, namespace: &str, name: &str) -> Option<&str> {
        let (cluster, _) = self.0.iter().find(|(_, selector)| selector.matches(namespace, name))?;
        Some(cluster)
    }
}
