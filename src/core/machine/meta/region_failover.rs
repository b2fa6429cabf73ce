//! Records which streams belong to a region failover, so that the original region can mirror them and take them back.
//!
//! A stream joins a failover when `region failover` names it, or when it is created while the failover is in effect. It
//! leaves when the original region becomes its writer. A failover is in effect while it holds at least one stream.
//!
//! The record is in the new writer's catalog, so it outlives a destroyed region. It is the only state of the commands
//! `region failover` and `region failback`. They derive each step from a stream's current role, so they can be repeated
//! after an interruption. A stream can join the failover until the last promotion of a failback, so that command then
//! requests the list again.

use super::cluster::ClusterState;
use super::stream_table::StreamTable;
use super::{PolicyError, StreamSelector, is_live};
use crate::machine::port::ShardSink;
use crate::wire::internal::v1 as pb;
use crate::wire::v1;

/// Maximum number of different selections that one failover remembers.
const SCOPES_MAX: usize = 16;

/// Returns whether a copy names `cluster` as its writer.
fn follows(copy: Option<&pb::StreamCopy>, cluster: &str) -> bool {
    copy.is_some_and(|copy| {
        copy.cluster == cluster && matches!(copy.role(), pb::CopyRole::Mirror | pb::CopyRole::Fenced)
    })
}

impl pb::LinkRecord {
    /// Returns whether a stream with this failover ID and copy has yet to return to the linked cluster.
    pub fn holds(&self, failover_id: u64, copy: Option<&pb::StreamCopy>) -> bool {
        self.is_failover(failover_id) && !follows(copy, &self.cluster) && !copy.is_some_and(|copy| copy.detached)
    }

    fn is_failover(&self, id: u64) -> bool {
        self.failover.as_ref().is_some_and(|failover| failover.id == id)
    }
}

impl pb::RemoteProtection {
    /// Returns whether a record from another cluster is within the limits of the catalog.
    pub fn is_valid(&self) -> bool {
        let is_valid = |policy: &v1::RegionPolicy| {
            let parses = |patterns| StreamSelector::parse(patterns, &policy.exclusions).is_ok();
            policy.cluster.is_empty() && parses(&policy.patterns) && parses(&policy.mirrored_patterns)
        };
        self.failover_scopes.len() <= SCOPES_MAX && self.policy.iter().chain(&self.failover_scopes).all(is_valid)
    }
}

impl ClusterState {
    /// Applies `RecordFailover`. The caller stores `cluster`.
    pub fn record_failover(
        &self,
        sink: &mut dyn ShardSink,
        streams: &mut StreamTable,
        cluster: &mut pb::ClusterRecord,
        request: &v1::RecordFailoverRequest,
    ) -> Result<(), PolicyError> {
        let id = if request.failback {
            0
        } else {
            streams.extend_failover(cluster, request)?
        };
        for name in &request.streams {
            let Some(known) = streams.named(&name.namespace, &name.name) else {
                continue;
            };
            let mut stream = pb::StreamRecord::clone(known);
            if !follows(stream.copy.as_ref(), &request.cluster) {
                continue;
            }
            if request.failback {
                self.leave_failover(&mut stream);
                stream.copy.get_or_insert_default().first_origin.clear();
            } else {
                stream.failover_id = id;
            }
            streams.put(sink, stream);
        }
        Ok(())
    }

    /// Changes a stream's copy. A stream that returns to its original region belongs there from now on.
    pub fn replace_copy(&self, stream: &mut pb::StreamRecord, copy: Option<pb::StreamCopy>) {
        let mut links = self.get().into_iter().flat_map(|cluster| &cluster.links);
        let was_held = links.any(|link| link.holds(stream.failover_id, stream.copy.as_ref()));
        stream.copy = copy;
        if was_held {
            self.leave_failover(stream);
        }
    }

    /// Removes a stream from its failover if the original region is its writer.
    fn leave_failover(&self, stream: &mut pb::StreamRecord) {
        let mut links = self.get().into_iter().flat_map(|cluster| &cluster.links);
        if let Some(link) = links.find(|link| link.is_failover(stream.failover_id))
            && follows(stream.copy.as_ref(), &link.cluster)
        {
            stream.failover_id = 0;
            stream
                .copy
                .get_or_insert_default()
                .first_origin
                .clone_from(&link.cluster);
        }
    }
}

impl StreamTable {
    /// Starts a failover or adds a selection to the current one, and returns the failover's ID.
    fn extend_failover(
        &self,
        cluster: &mut pb::ClusterRecord,
        request: &v1::RecordFailoverRequest,
    ) -> Result<u64, PolicyError> {
        StreamSelector::parse(&request.patterns, &request.exclusions)?;
        self.drop_finished_failovers(cluster);
        let new = pb::FailoverRecord {
            id: cluster.revision + 1,
            scopes: Vec::new(),
        };
        let failover = cluster.link_mut(&request.cluster).failover.get_or_insert(new);
        let scope = v1::RegionPolicy {
            patterns: request.patterns.clone(),
            exclusions: request.exclusions.clone(),
            ..v1::RegionPolicy::default()
        };
        if !failover.scopes.contains(&scope) {
            if failover.scopes.len() >= SCOPES_MAX {
                // Prefer to forget a list of literal names, because those streams already exist.
                let is_literal = |scope: &v1::RegionPolicy| !scope.patterns.iter().any(|text| text.contains('*'));
                let at = failover.scopes.iter().position(is_literal);
                failover.scopes.remove(at.unwrap_or(0));
            }
            failover.scopes.push(scope);
        }
        Ok(failover.id)
    }

    fn drop_finished_failovers(&self, cluster: &mut pb::ClusterRecord) {
        for link in &mut cluster.links {
            let mut live = self.iter().filter(|stream| is_live(stream));
            link.failover
                .take_if(|failover| !live.any(|stream| stream.failover_id == failover.id));
        }
    }

    /// Returns the ID of the latest failover that a new stream joins, or 0. The caller stores `cluster`.
    pub fn failover_of_new_stream(&self, cluster: &mut pb::ClusterRecord, create: &pb::CreateStream) -> u64 {
        let is_mirror = create
            .copy
            .as_ref()
            .is_some_and(|copy| copy.role() == pb::CopyRole::Mirror);
        let (Some(spec), false) = (&create.spec, is_mirror) else {
            return 0;
        };
        self.drop_finished_failovers(cluster);
        let selects = |scope: &v1::RegionPolicy| StreamSelector::of(scope).matches(&spec.namespace, &spec.name);
        let joined = cluster.links.iter().filter_map(|link| {
            let failover = link.failover.as_ref()?;
            let mut live = self.iter().filter(|stream| is_live(stream));
            let joins = failover.scopes.iter().any(selects)
                && live.any(|stream| link.holds(stream.failover_id, stream.copy.as_ref()));
            joins.then_some(failover.id)
        });
        joined.max().unwrap_or(0)
    }
}
