//! `mainstem rescue`: restores the catalog from one node's data, after the cluster has lost a majority of the catalog's
//! voters.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use prost::Message as _;

use super::run::Exit;
use super::terminal::{print_error, print_line};
use crate::machine::port::MetaKind;
use crate::model::node_name::{self, Known};
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, Term, micros};
use crate::raft::{OfflineReplica, SoleVoter};
use crate::storage::{ClusterHints, HintsError, OpenError, StorageError, Store, StoreOptions, last_time_us};
use crate::wire::internal as pb;

/// Recover the catalog of a stopped node whose cluster has no quorum for its migration
///
/// This is needed only while nodes wait for the migration to cluster version 6. Otherwise use `mainstem cluster
/// recover`. The previous log is saved in `aside/`.
///
/// Afterwards, check each survivor. If it printed a lower term but a higher `entry` than the chosen node, or if it
/// starts no replicas, remove it and let it join with an empty directory.
///
/// Run a second rescue only on a node whose catalog contains the first. Otherwise both assign the same IDs.
#[derive(Debug, Args)]
pub struct RescueArgs {
    /// Data directory of a surviving node, which must be stopped
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Names or ids of the permanently lost nodes, separated by commas. Never start them again with their old data
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    gone: Vec<String>,
    /// Perform the rescue; without this flag, only show this node's log position
    #[arg(long, short = 'y')]
    yes: bool,
}

/// A rescue is not allowed or failed.
#[derive(Debug, thiserror::Error)]
enum RescueError {
    #[error("{} is not the data directory of a cluster member", dir.display())]
    NotAMember { dir: PathBuf },
    #[error("the files in {} belong to user {owner}, but this command runs as user {user}: run it as the node's user, \
         such as with `sudo -u '#{owner}' mainstem rescue …`", dir.display())]
    WrongUser { dir: PathBuf, owner: u32, user: u32 },
    #[error("this node has no copy of the catalog")]
    NoCatalog,
    #[error("invalid node record in the catalog: {0}")]
    NodeRecord(prost::DecodeError),
    #[error("invalid cluster record in the catalog: {0}")]
    ClusterRecord(prost::DecodeError),
    #[error("node {name_or_id:?} was not found; the nodes are: {members}")]
    UnknownNode { name_or_id: String, members: String },
    #[error("--gone lists this node")]
    OwnNodeGone,
    #[error(
        "the catalog is not lost: {survivors} are a majority of its voters. Start them, and the cluster \
         recovers automatically; list any permanently lost nodes with --gone"
    )]
    QuorumNotLost { survivors: String },
    #[error(transparent)]
    Hints(#[from] HintsError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// The nodes that are recorded in this data directory, each with its id, its name (empty if unknown), and whether it
/// was removed.
struct Nodes(Vec<(NodeId, String, bool)>);

impl Nodes {
    fn read(store: &Store, hints: &ClusterHints) -> Result<Self, RescueError> {
        let mut nodes = Vec::new();
        for (_, record) in store.state().meta_records(MetaKind::Node)? {
            let record = pb::NodeRecord::decode(record).map_err(RescueError::NodeRecord)?;
            let removed = record.state() == pb::NodeState::Removed;
            nodes.push((NodeId::new(record.node_id), record.name, removed));
        }
        for peer in &hints.peers {
            if !nodes.iter().any(|(id, _, _)| *id == peer.node) {
                nodes.push((peer.node, String::new(), false));
            }
        }
        Ok(Self(nodes))
    }

    fn find(&self, name_or_id: &str) -> Result<NodeId, RescueError> {
        let known = self.0.iter().map(|(id, name, removed)| Known {
            id: *id,
            name,
            removed: *removed,
        });
        let members = || self.0.iter().filter(|(_, _, removed)| !removed);
        node_name::find(name_or_id.trim(), known).ok_or_else(|| RescueError::UnknownNode {
            name_or_id: name_or_id.to_owned(),
            members: self.list(members().map(|(id, _, _)| *id)),
        })
    }

    /// Formats nodes as `node-1 (#1), node-2 (#2)`.
    fn list(&self, ids: impl Iterator<Item = NodeId>) -> String {
        let names = ids.map(
            |id| match self.0.iter().find(|(known, name, _)| *known == id && !name.is_empty()) {
                Some((_, name, _)) => format!("{name} ({id})"),
                None => id.to_string(),
            },
        );
        names.collect::<Vec<_>>().join(", ")
    }
}

/// Runs `mainstem rescue`.
pub fn rescue(args: &RescueArgs) -> Exit {
    let failed = |why: String| {
        print_error(why);
        Exit::Failed
    };
    let ((term, leader, index), hints, gone) = match inspect(args) {
        Ok(found) => found,
        Err(why) => return failed(format!("{why}; nothing was changed")),
    };
    let found = format!(
        "Permanently lost: {gone}.\nThis node's copy of the catalog ends with entry {index} of term {}, leader \
         {leader}",
        term.get()
    );
    if !args.yes {
        print_line(format_args!(
            "{found}.\nRun this command on every surviving node. Then repeat it with --yes on the node with the \
             highest term; break ties by leader, then by entry. Later changes to streams, replicas and access are lost \
             from the catalog; messages are not modified.\nNothing was changed."
        ));
        return Exit::Done;
    }
    let kept = match back_up_log(&args.data_dir) {
        Ok(kept) => kept,
        Err(e) => return failed(format!("cannot back up the log: {e}; nothing was changed")),
    };
    let kept = kept.display();
    if let Err(why) = make_sole_voter(args, hints.meta_replica) {
        return failed(format!(
            "{why}; the rescue may be incomplete, so run it again. A backup of the log is in {kept}"
        ));
    }
    print_line(format_args!(
        "{found}, and is now the cluster's catalog. A backup of the log is in {kept}.\nStart this node, then the \
         other surviving nodes. Then remove each lost node with `mainstem node remove NODE --force --accept-loss`.\n\
         If the cluster uses access control, recent revocations may be lost: check `mainstem access status` and \
         `mainstem key ls`, and repeat them."
    ));
    Exit::Done
}

/// The term, leader and index of a log's last entry.
type LogEnd = (Term, u64, LogIndex);

/// Returns no handle of the store, because that would keep the directory locked.
fn inspect(args: &RescueArgs) -> Result<(LogEnd, ClusterHints, String), RescueError> {
    let dir = &args.data_dir;
    let hints = ClusterHints::load(dir)?;
    let hints = hints.ok_or_else(|| RescueError::NotAMember { dir: dir.clone() })?;
    check_owner(dir)?;
    let store = open(dir)?;
    let left = OfflineReplica::read(&store, GroupId::META);
    let nodes = Nodes::read(&store, &hints);
    store.close()?;
    let (left, nodes) = (left?.ok_or(RescueError::NoCatalog)?, nodes?);
    let hints = match left.owner() {
        Some(owner) => with_local_replica(hints, owner),
        None => hints,
    };
    let gone: Vec<NodeId> = args
        .gone
        .iter()
        .map(|name_or_id| nodes.find(name_or_id))
        .collect::<Result<_, _>>()?;
    check_quorum_is_lost(&left.voter_sets(), &hints, &nodes, &gone)?;
    let gone_names = if gone.is_empty() {
        "none".to_owned()
    } else {
        nodes.list(gone.into_iter())
    };
    Ok((left.last_log_id(), hints, gone_names))
}

/// Checks that this process runs as the owner of the data. Opening a store creates files, which the node could not open
/// if they belonged to another user.
fn check_owner(dir: &Path) -> Result<(), RescueError> {
    // The node writes this file at every start, so its owner is the user that runs the node.
    let owner = std::fs::metadata(dir.join("IDENTITY")).map(|file| file.uid());
    let user = rustix::process::geteuid().as_raw();
    match owner.ok().filter(|owner| *owner != user) {
        None => Ok(()),
        Some(owner) => Err(RescueError::WrongUser {
            dir: dir.to_owned(),
            owner,
            user,
        }),
    }
}

/// Sets this node's catalog replica in the stored cluster membership to `replica`, the replica whose log is on this
/// disk. The stored membership may instead name a newly assigned replica that never started.
fn with_local_replica(mut hints: ClusterHints, replica: ReplicaId) -> ClusterHints {
    let assigned = std::mem::replace(&mut hints.meta_replica, replica);
    let own = hints
        .peers
        .iter_mut()
        .filter(|peer| peer.meta_replica == Some(assigned));
    own.for_each(|peer| peer.meta_replica = Some(replica));
    hints
}

fn make_sole_voter(args: &RescueArgs, replica: ReplicaId) -> Result<(), RescueError> {
    let store = open(&args.data_dir)?;
    let offline = OfflineReplica::read(&store, GroupId::META)?.ok_or(RescueError::NoCatalog)?;
    let made = rescue_command(&store, &offline, replica).and_then(|note| {
        let voter = SoleVoter {
            recovery: pb::GroupRecovery {
                replica_id: replica.get(),
                term: 0,
            },
            learners: offline.members(),
            commands: Vec::from_iter(note),
        };
        Ok(offline.make_only_voter(&store, voter)?)
    });
    store.close()?;
    made
}

/// Builds the command that records the rescue in the catalog. Returns `None` if the stored catalog is at cluster
/// version 1, which has no such record.
fn rescue_command(
    store: &Store,
    offline: &OfflineReplica,
    replica: ReplicaId,
) -> Result<Option<pb::GroupCommand>, RescueError> {
    let record = store.state().meta_record(MetaKind::Cluster, b"");
    let record = record?.unwrap_or_default();
    let cluster = pb::ClusterRecord::decode(record).map_err(RescueError::ClusterRecord)?;
    let feature_level = cluster.cluster_version.max(offline.version()?);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // Use a time no earlier than the node's last run, because the machine's clock may be far behind after a restart.
    // The one-week grace period of removed streams starts at this time.
    let last_ran = last_time_us(&store.options().dir).unwrap_or(0);
    let command = pb::MetaCommand {
        window_us: 0,
        time_us: micros(now).max(last_ran),
        request_id: String::new(),
        by: None,
        op: Some(pb::meta_command::Op::Rescued(pb::Rescued {
            node_id: store.identity().node_id.get(),
            replica_id: replica.get(),
        })),
    };
    let op = Some(pb::group_command::Op::Meta(command));
    Ok(crate::machine::migrate::records_rescue(feature_level).then_some(pb::GroupCommand { feature_level, op }))
}

fn open(dir: &Path) -> Result<std::sync::Arc<Store>, RescueError> {
    Ok(Store::open(StoreOptions::new(dir), None)?)
}

/// Checks that the surviving nodes can never form a majority again, which is the precondition for a rescue.
fn check_quorum_is_lost(
    sets: &[BTreeSet<ReplicaId>],
    hints: &ClusterHints,
    nodes: &Nodes,
    gone: &[NodeId],
) -> Result<(), RescueError> {
    // Removed nodes are not among the stored peers, so they do not count as survivors.
    let host = |id: &ReplicaId| {
        let mut peers = hints.peers.iter();
        peers.find(|peer| peer.meta_replica == Some(*id)).map(|peer| peer.node)
    };
    let survives = |node: &NodeId| !gone.contains(node);
    let own = host(&hints.meta_replica);
    if own.is_some_and(|own| !survives(&own)) {
        return Err(RescueError::OwnNodeGone);
    }
    for set in sets {
        let left: Vec<NodeId> = set.iter().filter_map(host).filter(survives).collect();
        if left.len() * 2 <= set.len() {
            return Ok(());
        }
    }
    let all: BTreeSet<NodeId> = sets.iter().flatten().filter_map(host).filter(survives).collect();
    Err(RescueError::QuorumNotLost {
        survivors: nodes.list(all.into_iter()),
    })
}

/// Backs up the log directory below `aside/`, and returns the backup's path.
fn back_up_log(dir: &Path) -> std::io::Result<PathBuf> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let to = dir.join("aside").join(format!("log-before-rescue-{}", now.as_secs()));
    std::fs::create_dir_all(&to)?;
    for file in std::fs::read_dir(dir.join("log"))? {
        let file = file?;
        if file.file_type()?.is_file() {
            std::fs::copy(file.path(), to.join(file.file_name()))?;
        }
    }
    Ok(to)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use super::*;
    use crate::control::view::View;
    use crate::raft::Groups;
    use crate::storage::PeerHint;

    /// The catalog has assigned this node a new replica that has not started. The log belongs to the old replica, which
    /// is still a voter.
    #[tokio::test(flavor = "multi_thread")]
    async fn rescue_uses_the_replica_that_owns_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let (votes, assigned) = (ReplicaId::new(5), ReplicaId::new(9));
        let store = open(dir.path()).unwrap();
        let groups = Groups::new(&store, 1 << 20, Arc::new(View::default()));
        let meta = groups.start(GroupId::META, votes).await.unwrap();
        meta.wait_ready(std::time::Duration::from_secs(10)).await.unwrap();
        groups.shutdown().await;
        store.close().unwrap();
        drop((meta, groups, store));
        let own = PeerHint {
            node: NodeId::new(1),
            address: String::new(),
            meta_replica: Some(assigned),
            seen: None,
        };
        let hints = ClusterHints {
            founder: true,
            meta_replica: assigned,
            peers: vec![own],
        };
        hints.store(dir.path()).unwrap();
        let args = RescueArgs {
            data_dir: dir.path().to_owned(),
            gone: Vec::new(),
            yes: true,
        };
        let refused = inspect(&args).map(drop).unwrap_err().to_string();
        assert!(refused.contains("the catalog is not lost"), "{refused}");
    }

    #[test]
    fn rescue_requires_a_lost_majority() {
        let peer = |id: u64| PeerHint {
            node: NodeId::new(id),
            address: String::new(),
            meta_replica: Some(ReplicaId::new(10 + id)),
            seen: None,
        };
        let hints = ClusterHints {
            founder: true,
            meta_replica: ReplicaId::new(11),
            peers: (1..=3).map(peer).collect(),
        };
        let set = |ids: &[u64]| ids.iter().map(|id| ReplicaId::new(10 + id)).collect::<BTreeSet<_>>();
        let three = [set(&[1, 2, 3])];
        // Node ids do not follow the names: `n3` was the first to join, so it has id 1.
        let named = |id: u64, name: &str| (NodeId::new(id), name.to_owned(), false);
        let nodes = Nodes(vec![named(1, "n3"), named(2, "n1"), named(3, "n2")]);
        let given_up = |sets: &[BTreeSet<ReplicaId>], gone: &[&str]| {
            let gone: Vec<NodeId> = gone.iter().map(|name| nodes.find(name).unwrap()).collect();
            check_quorum_is_lost(sets, &hints, &nodes, &gone).map_err(|error| error.to_string())
        };
        let refused = given_up(&three, &["n2"]).unwrap_err();
        assert!(refused.contains("n3 (#1), n1 (#2) are a majority"), "{refused}");
        assert_eq!(given_up(&three, &["n1", "n2"]), Ok(()));
        assert_eq!(given_up(&three, &["2", "3"]), Ok(()));
        assert!(given_up(&three, &["n1", "n3"]).is_err(), "n3 is the local node");
        // Removed nodes are not among the stored peers.
        assert_eq!(given_up(&[set(&[1, 2, 4, 5, 6])], &[]), Ok(()));
        assert_eq!(given_up(&[set(&[1, 2, 3]), set(&[1, 5])], &[]), Ok(()));
    }
}
