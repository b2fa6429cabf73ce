//! Builds the placement planner's model of the cluster without visiting streams that need no shard move.

use std::sync::Arc;

use super::{Inner, View};
use crate::machine::placement::{ClusterShape, GroupShape};
use crate::model::GroupId;
use crate::wire::internal as pb;

impl Inner {
    /// Stores a group's record. If the settings of a pooled group change, any stream may have to leave the group.
    pub(super) fn put_group_record(&mut self, record: &Arc<pb::GroupRecord>) {
        let pool_settings = |record: &pb::GroupRecord| {
            let group = GroupShape::of(record);
            group.pooled.then_some((group.wanted, group.placement))
        };
        let previous = self.group_records.insert(GroupId::new(record.group_id), record.clone());
        if previous.as_deref().and_then(pool_settings) != pool_settings(record) {
            self.move_candidates.get_mut().extend(self.streams.keys().copied());
        }
    }
}

impl View {
    /// Returns the cluster's name if a client means another cluster. `expected` is the only acceptable cluster ID. `known`
    /// lists the IDs and names of the clusters that the client has used, to which this cluster may also be linked.
    pub fn name_if_unintended(&self, expected: Option<&[u8]>, known: Option<&[u8]>) -> Option<String> {
        let inner = self.inner.read();
        let own = inner.cluster.as_ref()?;
        // A link that only accepts calls never learns the other cluster's ID.
        let linked = own.remotes.iter().map(|remote| match remote.cluster_id.as_str() {
            "" => remote.name.as_str(),
            id => id,
        });
        let mut related = std::iter::once(own.cluster_id.as_str()).chain(linked);
        let is_related = known.is_none_or(|known| {
            related.any(|cluster| known.split(|byte| *byte == b',').any(|one| one == cluster.as_bytes()))
        });
        let is_expected = expected.is_none_or(|id| id == own.cluster_id.as_bytes());
        (!is_related || !is_expected).then(|| own.cluster_name.clone())
    }

    /// Returns the placement planner's model of the cluster, with every node marked live. Returns `None` before the
    /// cluster is initialised.
    pub fn shape(&self) -> Option<ClusterShape> {
        let inner = self.inner.read();
        let mut candidates = inner.move_candidates.lock();
        let streams = candidates.iter().filter_map(|id| inner.stream_records.get(id));
        let shape = ClusterShape::of(
            inner.cluster.as_ref()?,
            inner.nodes.values(),
            inner.group_records.values().map(|group| &**group),
            streams.map(|stream| &**stream),
        );
        let moving = shape.moves.iter().map(|moving| moving.stream);
        *candidates = moving.chain(shape.splits.iter().map(|split| split.stream)).collect();
        Some(shape)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ShardMap;
    use crate::raft::{MetaChange, MetaObserver};
    use crate::wire::v1;

    fn group(replica_count: u32) -> MetaChange {
        MetaChange::Group(Arc::new(pb::GroupRecord {
            group_id: 7,
            pooled: true,
            replica_count,
            ..Default::default()
        }))
    }

    fn stream(replicas: u32) -> MetaChange {
        MetaChange::Stream(Arc::new(pb::StreamRecord {
            stream_id: format!("{:032x}", 5),
            state: v1::StreamState::Active.into(),
            spec: Some(v1::StreamSpec {
                replicas,
                ..Default::default()
            }),
            map: ShardMap::even(1).ok().as_ref().map(v1::ShardMap::from),
            shards: vec![pb::ShardPlacement {
                shard_id: 1,
                group_id: 7,
                ..Default::default()
            }],
            ..Default::default()
        }))
    }

    #[test]
    fn only_changed_and_misplaced_streams_are_visited() {
        let (view, unchanged) = (View::default(), stream(1));
        view.changed(&[MetaChange::Cluster(Arc::default()), group(1)]);
        for (change, visited, splits) in [
            (unchanged.clone(), 1, 0),
            (unchanged, 0, 0),
            (group(1), 0, 0),
            (group(3), 1, 1),
            (group(3), 1, 1),
            (stream(3), 1, 0),
            (stream(1), 1, 1),
        ] {
            view.changed(&[change]);
            assert_eq!(view.inner.read().move_candidates.lock().len(), visited);
            assert_eq!(view.shape().map(|shape| shape.splits.len()), Some(splits));
        }
    }
}
