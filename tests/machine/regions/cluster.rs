//! One simulated cluster, with a real catalog and real shards for the stream and its quarantined copies.

use std::sync::Arc;

use mainstem::machine::meta::{accepts_publishes, epoch_mark};
use mainstem::machine::{MetaMachine, MetaOutcome};
use mainstem::model::StreamId;
use mainstem_core::wire::internal::v1::{self as pb, CopyRole, meta_command::Op};
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::{Limits, StreamSpec};

use super::driver::Node;
use super::invariants::Shard;
use crate::support::Store;
use crate::support::copies::Copy;

pub const CLUSTERS: [&str; 3] = ["eu", "us", "ap"];
pub const SHARDS: usize = 2;
const STREAM: StreamId = StreamId::new(5);

pub fn number_of(cluster: &str) -> usize {
    CLUSTERS.iter().position(|name| *name == cluster).unwrap()
}

/// Returns the index of a shard in [`Cluster::shards`].
pub fn slot_of(place: &pb::ShardPlacement) -> usize {
    place.shard_id as usize - 1
}

pub struct Cluster {
    meta: MetaMachine,
    store: Store,
    limits: Limits,
    /// The stream's record in the catalog.
    pub stream: Arc<pb::StreamRecord>,
    /// All shards that were ever created, indexed by [`slot_of`].
    pub shards: Vec<Shard>,
    pub node: Node,
}

impl Cluster {
    /// Cluster 0 starts as the writer, and the others as mirrors.
    pub fn new(number: usize, limits: Limits) -> Self {
        let mut cluster = Self {
            meta: MetaMachine::new(),
            store: Store::quiet(),
            limits,
            stream: Arc::default(),
            shards: Vec::new(),
            node: Node::default(),
        };
        cluster.propose(Op::InitCluster(pb::InitCluster {
            cluster_id: CLUSTERS[number].into(),
            cluster_name: CLUSTERS[number].into(),
            pool_groups: 1,
            ..pb::InitCluster::default()
        }));
        cluster.propose(Op::JoinNode(pb::JoinNode {
            node_id: 1,
            name: "n1".into(),
            store_id: "0".repeat(32),
            incarnation: 1,
            peer_address: "a:1".into(),
            cluster_version_max: 2,
            ..pb::JoinNode::default()
        }));
        cluster.propose(Op::SetClusterVersion(pb::SetClusterVersion {
            version: 2,
            ..Default::default()
        }));
        let spec = StreamSpec {
            name: "orders".into(),
            shards: SHARDS as u32,
            ..StreamSpec::default()
        };
        cluster.propose(Op::CreateStream(pb::CreateStream {
            stream_id: STREAM.to_string(),
            spec: Some(normalise(&spec).unwrap()),
            copy: (number > 0).then(|| pb::StreamCopy {
                role: CopyRole::Mirror.into(),
                cluster: CLUSTERS[0].into(),
                ..pb::StreamCopy::default()
            }),
            ..pb::CreateStream::default()
        }));
        cluster.activate();
        cluster
    }

    pub fn propose(&mut self, op: Op) -> MetaOutcome {
        let command = pb::MetaCommand {
            by: None,
            window_us: 0,
            time_us: 1,
            request_id: String::new(),
            op: Some(op),
        };
        let outcome = self.meta.apply(&mut self.store, &command).unwrap();
        if let Some(stream) = self.meta.stream(STREAM) {
            self.stream = stream.clone();
        }
        outcome
    }

    /// Creates the shards of a new stream and activates it.
    pub fn activate(&mut self) {
        let stream = self.stream.clone();
        for place in &stream.shards {
            assert_eq!(slot_of(place), self.shards.len());
            let copy = Copy::unchecked(self.config_of(&stream, place.index));
            self.shards.push(Shard::new(copy, place.index as usize));
        }
        self.propose(Op::ActivateStream(pb::ActivateStream {
            shard_id: 0,
            stream_id: stream.stream_id.clone(),
        }));
    }

    /// Reloads the catalog from its stored records.
    pub fn restart_catalog(&mut self) {
        let state = self.store.0.borrow();
        let records = state
            .meta
            .iter()
            .map(|((kind, key), record)| (*kind, &key[..], &record[..]));
        self.meta = MetaMachine::load(records).unwrap();
        assert_eq!(self.meta.stream(STREAM), Some(&self.stream));
    }

    /// Returns a shard's config. A quarantined stream keeps its limits here, so that only its role protects its
    /// messages.
    pub fn config_of(&self, stream: &pb::StreamRecord, index: u32) -> pb::ShardConfig {
        pb::ShardConfig {
            stream_id: stream.stream_id.clone(),
            epoch: 1,
            shard_index: index,
            limits: Some(self.limits),
            duplicate_window_us: 1 << 20,
            duplicate_ids_max: 1_000,
            producers_max: 10,
            producer_idle_us: 1 << 20,
            trim_batches_max: Some(3),
            follows: !accepts_publishes(stream.copy.as_ref()),
            epoch_mark: epoch_mark(stream.copy.as_ref()),
            ..pb::ShardConfig::default()
        }
    }

    /// Returns the stream and its quarantined copies.
    pub fn streams(&self) -> impl Iterator<Item = &Arc<pb::StreamRecord>> {
        self.meta.streams()
    }

    /// Returns the quarantined copy that the current stream replaced.
    pub fn aside(&self) -> Option<&Arc<pb::StreamRecord>> {
        self.meta.stream(StreamId::parse(&self.stream.copy.as_ref()?.aside_id)?)
    }

    pub fn copy(&self) -> pb::StreamCopy {
        self.stream.copy.clone().unwrap_or_default()
    }

    pub fn role(&self) -> CopyRole {
        self.stream.copy.as_ref().map_or(CopyRole::Writer, pb::StreamCopy::role)
    }

    pub fn slot(&self, index: usize) -> usize {
        slot_of(&self.stream.shards[index])
    }

    pub fn shard(&self, index: usize) -> &Shard {
        &self.shards[self.slot(index)]
    }

    /// Returns whether all shards have reported applying the copy's role.
    pub fn is_settled(&self) -> bool {
        let is_updated = |place: &pb::ShardPlacement| place.updated_revision >= self.stream.copy_revision;
        self.stream.shards.iter().all(is_updated)
    }

    pub fn ends(&self) -> [pb::ShardEnd; SHARDS] {
        std::array::from_fn(|index| {
            let machine = &self.shard(index).copy.machine;
            pb::ShardEnd {
                tail: machine.tail().get(),
                mark: machine.epochs().below(machine.tail()).newest(),
                floor: machine.floor().get(),
                messages: machine.messages(),
            }
        })
    }
}
