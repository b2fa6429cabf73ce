//! Checks whether this node's replicas have caught up with their leaders.

use super::{DEFAULT_TIMEOUT, Operations};
use crate::base::boxed;
use crate::model::GroupId;
use crate::reports::ClusterState;
use crate::wire::{internal as pb, v1};

impl Operations {
    /// Returns the Raft groups whose replica on this node is not in sync, according to their leaders. A group without a
    /// reachable leader is included. If the catalog cannot be read, returns only the catalog's group, because the
    /// node's other replicas are then unknown.
    #[boxed]
    pub async fn unsynced_groups(&self) -> Vec<GroupId> {
        let caught_up = tokio::time::timeout(DEFAULT_TIMEOUT, self.control.catch_up()).await;
        if !matches!(caught_up, Ok(Ok(()))) {
            return vec![GroupId::META];
        }
        let node = self.node().get();
        let mut records = self.view().group_records();
        records.insert(0, self.meta_record().into());
        records.retain(|record| record.replicas.iter().any(|replica| replica.node_id == node));
        let call = pb::NodeReportCall {
            groups: records.iter().map(|record| record.group_id).collect(),
            ..pb::NodeReportCall::default()
        };
        let reports = self.gatherer.collect_all(&call, DEFAULT_TIMEOUT).await;
        let state = ClusterState::new(&reports);
        records.retain(|record| {
            let report = state.group(record, &|_| String::new(), &|_| None);
            let mut local = report.replicas.iter().filter(|replica| replica.node_id == node);
            !local.any(|replica| replica.state() == v1::ReplicaState::Current)
        });
        records.iter().map(|record| GroupId::new(record.group_id)).collect()
    }
}
