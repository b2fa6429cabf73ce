//! Access rules reach a new node through a snapshot, and a node that restarts alone still has the rules it confirmed.

use mainstem::machine::meta::FIRST_META_REPLICA;
use mainstem::model::access::ApiKey;
use mainstem::model::{GroupId, ReplicaId};
use mainstem::raft::StartMode;
use mainstem_core::wire::internal::meta_command::Op;
use mainstem_core::wire::v1::{self, AccessMode};

use crate::catalog::{ControlPlane, change, register_node};
use crate::cluster::*;
use crate::snapshots::no_retention;

const META: GroupId = GroupId::META;

#[tokio::test(flavor = "multi_thread")]
async fn access_rules_survive_a_snapshot_and_a_restart() {
    let mut cluster = TestCluster::new(2, no_retention()).await;
    let founder = ControlPlane::start(&cluster, 0, ReplicaId::new(FIRST_META_REPLICA)).await;
    let (admin_key, leaked_key) = (ApiKey::generate(), ApiKey::generate());
    for op in [
        Op::RecoverAdmin(v1::Credential::from(&admin_key)),
        Op::SetAccessMode(AccessMode::Closed.into()),
        Op::RecoverAdmin(v1::Credential::from(&leaked_key)),
    ] {
        cluster.propose(META, change(op)).await;
    }
    let meta = cluster.node(0).group(META);
    let applied = meta.status().last_applied;
    cluster.node(0).flush().await;
    until("the log is purged", || meta.report().purged >= applied).await;
    drop(meta);

    let replica = register_node(&cluster, 1).await;
    let joiner = ControlPlane::start(&cluster, 1, replica).await;
    until("the node has the rules", || joiner.control.current_access().is_some()).await;
    let access = joiner.control.current_access().unwrap();
    assert_eq!(access, cluster.node(0).view.access());
    assert_eq!(access.mode(), AccessMode::Closed);
    assert!(access.credential(leaked_key.id()).is_some());
    // The second recovery, and the node that has joined.
    assert_eq!(cluster.node(1).view.pending_audit_count(), 2);

    let revoke = v1::UpdateUserRequest {
        name: "admin".into(),
        remove_credentials: vec![leaked_key.id().to_owned()],
        ..v1::UpdateUserRequest::default()
    };
    cluster.propose(META, change(Op::UpdateUser(revoke))).await;
    let revision = cluster.node(0).view.access().revision();
    assert!(joiner.control.confirm_access(revision, TIMEOUT).await);
    assert!(!joiner.control.confirm_access(u64::MAX, std::time::Duration::ZERO).await);
    for (at, plane) in [founder, joiner].into_iter().enumerate() {
        plane.stop().await;
        cluster.kill(at).await;
    }

    // The other node stays offline, so the rules can only come from this node's disk.
    cluster.start(1).await;
    let groups = &cluster.node(1).groups;
    groups.start_as(META, replica, StartMode::Join).await.unwrap();
    let access = cluster.node(1).view.access();
    assert_eq!((access.mode(), access.revision()), (AccessMode::Closed, revision));
    assert!(access.credential(admin_key.id()).is_some() && access.credential(leaked_key.id()).is_none());
    cluster.shutdown().await;
}
