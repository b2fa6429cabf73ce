//! Decides whether a stream of a linked cluster has a copy in this cluster, and whether a region policy may create one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::view::{StreamView, View};
use crate::machine::meta::StreamSelector;
use crate::wire::{internal as pb, v1};

/// A link in a node's configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfiguredLink {
    pub remote: v1::Remote,
    pub sharing: Option<pb::LinkSharing>,
    /// The patterns of the link's initial region policy.
    pub protect: Vec<String>,
}

/// The ID of each stream that a linked cluster writes, by namespace and name.
pub type StreamIds = BTreeMap<(String, String), String>;

/// The streams of a linked cluster, as far as this node knows.
#[derive(Debug, Clone, Default)]
pub struct RemoteStreams {
    pub streams: Arc<StreamIds>,
    /// When the list was last confirmed. `None` if no list has been received.
    pub listed_us: Option<u64>,
    /// Why the latest request for the list failed.
    pub problem: Option<String>,
}

/// The relation between a stream of a linked cluster and the local stream with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The local stream is a copy of the same stream, in any role.
    Copied,
    /// There is no local stream, and a policy may create the mirror.
    Missing,
    /// An operator has removed the mirror.
    Removed,
    /// An operator has made the mirror an independent stream.
    Detached,
    /// The local stream is unrelated.
    NameTaken,
    /// The local stream mirrors an earlier stream with the same name.
    Replaced,
}

impl Coverage {
    /// `id` is the stream's ID in `cluster`, or empty in a stored listing without IDs. `removed` has the IDs of removed
    /// mirrors.
    fn of(local: Option<&StreamView>, cluster: &str, id: &str, removed: &[String]) -> Self {
        let Some(local) = local else {
            let is_removed = removed.iter().any(|removed| removed == id);
            return if is_removed { Self::Removed } else { Self::Missing };
        };
        let is_same = if id.is_empty() {
            local.copy.is_some()
        } else {
            local.id.to_string() == id
        };
        match &local.copy {
            Some(copy) if is_same && copy.detached => Self::Detached,
            Some(copy) if !is_same && copy.role() == pb::CopyRole::Mirror && copy.cluster == cluster => Self::Replaced,
            Some(_) | None if is_same => Self::Copied,
            Some(_) | None => Self::NameTaken,
        }
    }

    /// Returns true if the stream cannot be mirrored, and no operator has chosen that.
    pub fn is_conflict(self) -> bool {
        matches!(self, Self::NameTaken | Self::Replaced)
    }

    /// Returns why no policy can mirror the stream, if that is the case.
    pub fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Copied | Self::Missing => None,
            Self::Removed => Some("its mirror was removed; `mainstem mirror create` creates it again"),
            Self::Detached => Some("its mirror was detached; remove that stream with --now to mirror it again"),
            Self::NameTaken => Some("another stream in this cluster has the same name"),
            Self::Replaced => Some(
                "the local mirror is a copy of an earlier stream with this name; export any messages that you need, and \
                 remove the mirror",
            ),
        }
    }
}

/// How a linked cluster protects this cluster, as far as this node knows.
#[derive(Debug, Clone, Default)]
pub struct Protection {
    /// Has no summary if the linked cluster sends no reports.
    pub report: Arc<pb::ProtectionReport>,
    /// Why the latest request for the report failed.
    pub problem: Option<String>,
}

impl Protection {
    /// Returns true if the latest request confirmed that the linked cluster mirrors a stream.
    pub fn has_mirror(&self, stream: &StreamView) -> bool {
        self.problem.is_none() && self.report.mirrors.binary_search(&stream.id.to_string()).is_ok()
    }

    /// Returns why the linked cluster's mirrors are unknown, if they are.
    pub fn unknown_because(&self) -> Option<String> {
        if self.problem.is_none() && self.report.summary.is_none() {
            return Some("it does not grant this cluster the `mirror` right".to_owned());
        }
        self.problem.clone()
    }

    /// Returns whether the linked cluster enforces the durability that `policy` requires, or `None` without a report.
    pub fn enforces(&self, policy: &v1::RegionPolicy) -> Option<bool> {
        let enforced = self.report.enforced.as_ref()?;
        Some(enforced.mirrored_patterns == policy.mirrored_patterns && enforced.exclusions == policy.exclusions)
    }

    /// Returns the ID of a stream that is part of a failover from this cluster to the linked cluster.
    pub fn held(&self, namespace: &str, name: &str) -> Option<&str> {
        let held = &self.report.held;
        let at = held.binary_search_by(|held| (held.namespace.as_str(), held.name.as_str()).cmp(&(namespace, name)));
        Some(&held[at.ok()?].stream_id)
    }
}

/// Returns the streams that are part of a failover from `cluster` to this cluster, sorted by namespace and name.
pub fn held_streams(view: &View, cluster: &str) -> Vec<Arc<StreamView>> {
    let record = view.cluster().unwrap_or_default();
    let Some(link) = record.link(cluster).filter(|link| link.failover.is_some()) else {
        return Vec::new();
    };
    let mut streams = view.all_streams();
    streams.retain(|stream| {
        stream.state != v1::StreamState::Removed && link.holds(stream.failover_id, stream.copy.as_ref())
    });
    streams.sort_by_cached_key(|stream| stream.key());
    streams
}

/// A failover from this cluster to a linked cluster, and the part of it that this cluster agrees to mirror.
#[derive(Debug)]
pub struct RemoteFailover {
    pub protection: Protection,
    /// The namespaces in which this cluster has a copy of a stream of the failover.
    namespaces: BTreeSet<String>,
}

impl RemoteFailover {
    pub fn new(view: &View, protection: Protection) -> Self {
        let mut namespaces = BTreeSet::new();
        for held in &protection.report.held {
            // The linked cluster's report is not enough: the local catalog must have recorded the promotion.
            let has_failed_over = |local: Arc<StreamView>| {
                let epoch = local.written_elsewhere().and_then(|copy| copy.epoch);
                local.id.to_string() == held.stream_id && epoch.is_some_and(|epoch| epoch.mark != 0)
            };
            if !namespaces.contains(&held.namespace)
                && view.stream(&held.namespace, &held.name).is_some_and(has_failed_over)
            {
                namespaces.insert(held.namespace.clone());
            }
        }
        Self { protection, namespaces }
    }
}

/// Selects the streams of a linked cluster that this cluster mirrors automatically.
pub struct MirrorRule<'a> {
    record: &'a pb::ClusterRecord,
    cluster: &'a str,
    failover: &'a RemoteFailover,
    policy: StreamSelector,
}

impl<'a> MirrorRule<'a> {
    pub fn new(record: &'a pb::ClusterRecord, cluster: &'a str, failover: &'a RemoteFailover) -> Self {
        let policy = record.region_policy(cluster).and_then(|record| record.policy.as_ref());
        let policy = policy.map(StreamSelector::of).unwrap_or_default();
        Self {
            record,
            cluster,
            failover,
            policy,
        }
    }

    /// Returns true if a stream matches the policy, or is part of a failover that this cluster has agreed to.
    pub fn selects(&self, namespace: &str, name: &str) -> bool {
        self.policy.matches(namespace, name)
            || (self.failover.namespaces.contains(namespace)
                && self.failover.protection.held(namespace, name).is_some()
                && self.record.allows_takeover_by(self.cluster)
                && !self.policy.excludes(namespace, name))
    }

    /// Compares the linked cluster's stream, which has this key and ID, with the local stream of the same name.
    pub fn coverage(&self, local: Option<&StreamView>, (namespace, name): &(String, String), id: &str) -> Coverage {
        let removed =
            if !self.policy.matches(namespace, name) && self.failover.protection.held(namespace, name).is_some() {
                self.record
                    .link(self.cluster)
                    .map(|link| link.removed_mirrors.as_slice())
            } else {
                self.record
                    .region_policy(self.cluster)
                    .map(|policy| policy.removed_mirrors.as_slice())
            };
        Coverage::of(local, self.cluster, id, removed.unwrap_or_default())
    }
}
