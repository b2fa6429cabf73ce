//! Surveys and rescues the replicas of a running node.

use std::io;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::Groups;
use crate::base::blocking::run_blocking;
use crate::model::{GroupId, ReplicaId};
use crate::rescue::{OfflineReplica, SoleVoter};
use crate::wire::internal as pb;

impl Groups {
    /// Describes a stored replica, whether or not it runs. Returns `None` if its log is empty. Blocks on the disk.
    pub fn survey(&self, id: GroupId, replica: ReplicaId) -> io::Result<Option<pb::SurvivingReplica>> {
        let stored = OfflineReplica::read_from(&self.log, self.state(), id)?;
        Ok(stored.map(|stored| stored.describe(replica)))
    }

    async fn read_stored(&self, id: GroupId) -> io::Result<OfflineReplica> {
        let (log, state) = (self.log.clone(), self.state().clone());
        let stored = run_blocking(move || OfflineReplica::read_from(&log, &state, id)).await??;
        stored.ok_or_else(|| io::Error::other(format!("this node has no log of {id}")))
    }

    /// Returns whether the local replica's log already has this recovery.
    pub async fn has_recovered(&self, id: GroupId, recovery: &pb::GroupRecovery) -> io::Result<bool> {
        Ok(self.read_stored(id).await?.has_recovered(recovery))
    }

    /// Stops a replica, and makes it the only voter unless its log already has that recovery. The caller must start the
    /// replica again. Cancel safe.
    pub async fn make_only_voter(self: &Arc<Self>, id: GroupId, voter: SoleVoter) -> io::Result<()> {
        let (groups, (done, result)) = (self.clone(), oneshot::channel());
        // The replica must not start while a write is queued, so the work outlives its caller.
        self.tasks.spawn(format!("recover-{id}"), async move {
            drop(done.send(groups.rewrite_voters(id, voter).await));
        });
        result.await.map_err(io::Error::other)?
    }

    async fn rewrite_voters(&self, id: GroupId, voter: SoleVoter) -> io::Result<()> {
        let _changing = self.changing.lock().await;
        let replica = ReplicaId::new(voter.recovery.replica_id);
        if self.has_foreign_data(id, replica) {
            return Err(io::Error::other(format!("the log of {id} is not that of {replica}")));
        }
        self.unregister(id).await.map_err(io::Error::other)?;
        let stored = self.read_stored(id).await?;
        if stored.has_recovered(&voter.recovery) {
            return Ok(());
        }
        for write in stored.writes(voter)? {
            let written = self.run_log_op(|done| write(&self.log, done)).await;
            written.map_err(io::Error::other)?;
        }
        tracing::warn!(group = %id, %replica, "this replica is now the only voter of its group");
        Ok(())
    }
}
