//! Replicas that diverged under feature level 1 are detected and rebuilt from the others.

use std::time::{Duration, Instant};

use bytes::Bytes;
use mainstem::control::Origin;
use mainstem::machine::meta::FIRST_META_REPLICA;
use mainstem::model::{GroupId, NodeId, ReplicaId, Sequence, ShardId};
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::StreamSpec;
use pb::group_command::Op;
use prost::Message;

use super::catalog::{ControlPlane, register_node};
use crate::cluster::*;

/// Maximum number of batches that one entry examines.
const STEP: u32 = 3;

/// Three nodes with a stream, where one replica has diverged from the others.
struct DivergedCluster {
    cluster: TestCluster,
    planes: Vec<ControlPlane>,
    group: GroupId,
    shard: ShardId,
    diverged: usize,
    replica: ReplicaId,
}

fn spec(replicas: u32) -> StreamSpec {
    StreamSpec {
        name: "s".into(),
        replicas,
        ..StreamSpec::default()
    }
}

fn purge_at_level_1(shard: ShardId, before: u64) -> Bytes {
    let purge = pb::Purge {
        shard_id: shard.get(),
        before_sequence: Some(before),
        ..pb::Purge::default()
    };
    let command = pb::GroupCommand {
        feature_level: 1,
        op: Some(Op::Purge(purge)),
    };
    command.encode_to_vec().into()
}

impl DivergedCluster {
    async fn new() -> Self {
        let mut cluster = TestCluster::new(3, Settings::default()).await;
        let mut own = vec![ReplicaId::new(FIRST_META_REPLICA)];
        let mut planes = vec![ControlPlane::start(&cluster, 0, own[0]).await];
        for at in 1..3 {
            own.push(register_node(&cluster, at).await);
            planes.push(ControlPlane::start(&cluster, at, own[at]).await);
        }
        let begun = Instant::now();
        let stream = loop {
            match planes[0]
                .control
                .streams()
                .create_stream(spec(3), Origin::default())
                .await
            {
                Ok((stream, _)) => break stream,
                // The other nodes are not ready yet.
                Err(error) => assert!(begun.elapsed() < TIMEOUT, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        let (group, shard) = (stream.shards[0].group, stream.shards[0].shard);
        let update = pb::UpdateShard {
            shard_id: shard.get(),
            config: Some(pb::ShardConfig {
                stream_id: stream.id.to_string(),
                epoch: 1,
                producers_max: 10,
                producer_idle_us: 600_000_000,
                trim_batches_max: Some(STEP),
                ..pb::ShardConfig::default()
            }),
            revision: stream.revision.get() + 1,
            rescued_revision: 0,
        };
        cluster.propose(group, command(Op::UpdateShard(update))).await;
        for n in 0..20 {
            cluster.propose(group, publish(shard, n, 100)).await;
        }
        // From here on, every replica has the oldest batch cached.
        cluster.propose(group, purge_at_level_1(shard, 2)).await;
        cluster.converge(group).await;
        let odd = (cluster.leader(group).await + 1) % 3;
        cluster.node(odd).flush().await;
        planes.remove(odd).stop().await;
        cluster.kill(odd).await;
        cluster.start(odd).await;
        planes.insert(odd, ControlPlane::start(&cluster, odd, own[odd]).await);
        let groups = cluster.node(odd).groups.clone();
        until("the replica is running again", || groups.is_serving(group)).await;
        // The restarted replica has to read that batch, which counts against the limit at feature level 1.
        cluster.propose(group, purge_at_level_1(shard, 18)).await;
        let replica = cluster.node(odd).group(group).replica;
        let diverged = Self {
            cluster,
            planes,
            group,
            shard,
            diverged: odd,
            replica,
        };
        let floors = || [0, 1, 2].map(|at| diverged.floor(at).get());
        let mut expected = [2 + u64::from(STEP); 3];
        expected[odd] -= 1;
        until("one replica has trimmed less than the others", || floors() == expected).await;
        diverged
    }

    fn floor(&self, at: usize) -> Sequence {
        let handle = self.cluster.node(at).groups.directory().get(self.shard);
        handle.map_or(Sequence::new(0), |handle| handle.positions().floor)
    }

    async fn shutdown(self) {
        for plane in self.planes {
            plane.stop().await;
        }
        self.cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_leader_steps_down_and_is_rebuilt() {
    let diverged = DivergedCluster::new().await;
    let (cluster, group) = (&diverged.cluster, diverged.group);
    let leader = cluster.node(cluster.leader(group).await).group(group);
    leader.transfer_leader(diverged.replica, TIMEOUT).await.unwrap();
    drop(leader);
    let view = &cluster.node(diverged.diverged).view;
    let diverged_node = NodeId::new(diverged.diverged as u64 + 1);
    until("the replica is replaced", || {
        let record = view.group_record(group).expect("the group exists");
        let there = record
            .replicas
            .iter()
            .find(|replica| replica.node_id == diverged_node.get());
        record.change.is_none() && there.is_some_and(|there| there.replica_id != diverged.replica.get())
    })
    .await;
    // All replicas hold the same bytes again.
    cluster.converge(group).await;
    assert_eq!([0, 1, 2].map(|at| diverged.floor(at).get()), [2 + u64::from(STEP); 3]);
    diverged.shutdown().await;
}

/// Without a rebuild first, the adoption would have stalled on the diverged replica.
#[tokio::test(flavor = "multi_thread")]
async fn shard_moves_only_after_replicas_match() {
    let diverged = DivergedCluster::new().await;
    let control = &diverged.planes[0].control;
    let paths = ["replicas".to_owned()];
    let fewer = control
        .streams()
        .update_stream(spec(1), &paths, ("", None), Origin::default());
    fewer.await.unwrap();
    until("the shard is in a group of its own", || {
        let stream = control.view().stream("default", "s").expect("the stream exists");
        let record = control.view().group_record(stream.shards[0].group);
        let is_settled = record.is_some_and(|record| record.replicas.len() == 1 && record.change.is_none());
        stream.shards[0].group != diverged.group && is_settled && control.view().moves_of(diverged.group).is_empty()
    })
    .await;
    let record = control.view().group_record(diverged.group).expect("the group exists");
    assert!(
        record
            .replicas
            .iter()
            .all(|replica| replica.replica_id != diverged.replica.get()),
        "the diverged replica was rebuilt first"
    );
    diverged.shutdown().await;
}
