//! Migrates a cluster whose catalog is below [`MIGRATED_VERSION`].
//!
//! Until a node has applied `Migrate`, it runs no data group and no planner, serves no request, and appends no other
//! command to the catalog's log. The migration is therefore a single log entry: a crash either loses it, and the next
//! leader proposes it again, or leaves it committed. The data groups start afterwards, and apply the rest of their logs
//! by the level of each entry.
//!
//! A catalog below that version may also be a stale copy, or a new replica that is replaying the log. Only a leader
//! that has applied its whole log therefore proposes the command.
//!
//! The leader also waits until no responding node runs an older binary, and a majority of the voters runs the new one.
//! Otherwise a cluster that still serves would lose nodes, or the catalog would lose its quorum. `Migrate` is a command
//! of its own, because an older binary would apply `SetClusterVersion` differently, and that command would wait for
//! every lost node.

use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::membership::WaitReason;
use super::{AdminError, Control};
use crate::base::alarms::AlarmKind;
use crate::base::{RetryClass, boxed};
use crate::machine::MetaOutcome;
use crate::machine::migrate::MIGRATED_VERSION;
use crate::model::{NodeId, ReplicaId};
use crate::raft::transport::PeerMethod;
use crate::wire::internal as pb;

/// Interval at which a node checks whether the migration can proceed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait for the status of one node.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a leader waits for the nodes that do not respond. They may be running, but not connected yet.
const OFFLINE_NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a starting node reports that it is waiting.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// The binary that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Binary {
    /// It knows the command `Migrate`.
    Current,
    Older,
    /// The node does not respond.
    Unknown,
}

/// The reason why a cluster has not been migrated yet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error("stop or upgrade the nodes that run an older binary: {}", .0.join(", "))]
    OlderNodes(Vec<String>),
    #[error("start a majority of the catalog's voters with this binary; these nodes do not respond: {}", .0.join(", "))]
    NoMajority(Vec<String>),
    #[error("the catalog's leader has not committed the migration yet")]
    Pending,
}

/// A node that has not been removed.
struct Member {
    name: String,
    is_voter: bool,
    binary: Binary,
}

/// Checks that a majority of `voters` runs the current binary, and that no node is known to run an older one.
fn check_members(members: &[Member], voters: usize) -> Result<(), Obstacle> {
    let running = |binary| members.iter().filter(move |member| member.binary == binary);
    let names = |binary| Vec::from_iter(running(binary).map(|member| member.name.clone()));
    if running(Binary::Older).next().is_some() {
        return Err(Obstacle::OlderNodes(names(Binary::Older)));
    }
    if running(Binary::Current).filter(|member| member.is_voter).count() * 2 <= voters {
        return Err(Obstacle::NoMajority(names(Binary::Unknown)));
    }
    Ok(())
}

impl Control {
    /// Migrates the cluster when that is possible, and reports what it waits for. Returns when this node's catalog is
    /// at a version that it can serve.
    #[boxed]
    pub(super) async fn run_migration(&self, wait_reason: &WaitReason) {
        let (view, mut changes) = (&self.local.view, self.local.view.watch());
        while view.cluster().is_none() {
            if changes.changed().await.is_err() {
                return;
            }
        }
        let (begun, mut led_since, mut reported) = (Instant::now(), None, None);
        while view.awaits_migration() {
            led_since = self
                .catalog
                .leads_meta()
                .then(|| led_since.unwrap_or_else(Instant::now));
            let Err(obstacle) = self.try_migration(led_since).await else {
                continue;
            };
            if view.awaits_migration() && begun.elapsed() >= REPORT_DELAY && reported.as_ref() != Some(&obstacle) {
                let text =
                    format!("this node is waiting for the migration to cluster version {MIGRATED_VERSION}: {obstacle}");
                tracing::warn!("{text}");
                wait_reason.replace(text);
                reported = Some(obstacle);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Proposes the migration if the nodes are ready, and this node has led the catalog since `led_since`.
    async fn try_migration(&self, led_since: Option<Instant>) -> Result<(), Obstacle> {
        // The barrier makes the list of nodes current.
        let is_leader = led_since.is_some() && self.catalog.barrier_as_leader().await.is_ok();
        let meta = self.local.meta().map_err(|_| Obstacle::Pending)?;
        let (voters, mut nodes) = (meta.members().voters, self.local.view.nodes());
        nodes.retain(|node| node.state() != pb::NodeState::Removed);
        let binaries = join_all(nodes.iter().map(|node| self.binary_of(NodeId::new(node.node_id)))).await;
        let members = Vec::from_iter(nodes.into_iter().zip(binaries).map(|(node, binary)| {
            // A rescued catalog may have no record of this node's replica.
            let is_local = node.node_id == self.local.facts.node.get();
            let replica = if is_local {
                meta.replica
            } else {
                ReplicaId::new(node.meta_replica_id)
            };
            Member {
                name: node.name,
                is_voter: voters.contains(&replica),
                binary,
            }
        }));
        check_members(&members, voters.len())?;
        let has_waited = led_since.is_some_and(|since| since.elapsed() >= OFFLINE_NODE_TIMEOUT);
        if !is_leader || !(has_waited || members.iter().all(|member| member.binary == Binary::Current)) {
            return Err(Obstacle::Pending);
        }
        self.migrate_as_leader().await.map_err(|error| {
            tracing::info!(%error, "cannot commit the migration yet; retrying");
            Obstacle::Pending
        })
    }

    async fn binary_of(&self, node: NodeId) -> Binary {
        let Some(peers) = self.local.peers_for(node) else {
            return Binary::Current;
        };
        // An empty decision changes no hold.
        let call = pb::UpgradeDecision::default().encode_to_vec();
        let status = match peers.call(node, PeerMethod::Upgrade, call.into(), STATUS_TIMEOUT).await {
            Ok(bytes) => pb::UpgradeStatus::decode(bytes).ok(),
            // The node does not know the method.
            Err(error) if error.rejected && error.retry == RetryClass::CannotWork => return Binary::Older,
            Err(_) => None,
        };
        match status.and_then(|status| status.node) {
            Some(node) if node.cluster_version_max > MIGRATED_VERSION => Binary::Current,
            Some(_) => Binary::Older,
            None => Binary::Unknown,
        }
    }

    /// Commits the migration, unless the catalog needs none. This node must be the catalog leader.
    pub(super) async fn migrate_as_leader(&self) -> Result<(), AdminError> {
        if !self.local.view.awaits_migration() {
            return Ok(());
        }
        let from = super::version::active(&self.local.view);
        let command = pb::MetaCommand {
            op: Some(pb::meta_command::Op::Migrate(pb::Migrate {})),
            ..pb::MetaCommand::default()
        };
        if let (_, MetaOutcome::Rejected(refusal)) = self.catalog.propose_as_leader(command).await? {
            return Err(AdminError::Refused(refusal));
        }
        tracing::info!(from, "migrated the cluster to cluster version {MIGRATED_VERSION}");
        Ok(())
    }

    /// Delays the start of this node until it has applied the migration. A node that is stopped, or was removed from
    /// the cluster, finishes its start without serving, so that it can shut down or rejoin.
    pub(super) async fn await_migration(&self, stop: &CancellationToken) {
        let mut changes = self.local.view.watch();
        while self.local.view.awaits_migration() && !stop.is_cancelled() && !self.local.alarms.is_on(AlarmKind::Removed)
        {
            self.ensure_catalog_replica().await;
            let _ = timeout(POLL_INTERVAL, changes.changed()).await;
        }
    }
}

/// Returns the error for a catalog command that must wait for the migration.
pub(super) fn not_migrated() -> AdminError {
    AdminError::NotReady(format!(
        "the cluster has not been migrated to cluster version {MIGRATED_VERSION} yet"
    ))
}

#[cfg(test)]
mod tests {
    use super::Binary::{Current, Older, Unknown};
    use super::*;

    /// Checks a cluster whose first three nodes are voters.
    fn check(binaries: &[Binary]) -> Result<(), Obstacle> {
        let members = (1..).zip(binaries).map(|(number, binary)| Member {
            name: format!("n{number}"),
            is_voter: number <= 3,
            binary: *binary,
        });
        check_members(&Vec::from_iter(members), 3)
    }

    #[test]
    fn majority_of_voters_must_run_the_current_binary() {
        assert_eq!(check(&[Current, Current, Unknown]), Ok(()));
        let offline = vec!["n2".to_owned(), "n3".to_owned()];
        assert_eq!(
            check(&[Current, Unknown, Unknown, Current, Current]),
            Err(Obstacle::NoMajority(offline))
        );
    }

    #[test]
    fn any_older_node_prevents_the_migration() {
        let older = vec!["n4".to_owned()];
        assert_eq!(
            check(&[Current, Current, Current, Older]),
            Err(Obstacle::OlderNodes(older))
        );
    }
}
