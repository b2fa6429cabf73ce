//! A test catalog that applies each command twice: to a running machine, and to one that is reloaded before each
//! command.

use mainstem::machine::{MetaMachine, MetaOutcome, MetaRejection};
use mainstem::model::{GroupId, NodeId, StreamId};
use mainstem_core::wire::internal::v1::{self as pb, ReplicaRole, meta_command::Op};
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::StreamSpec;

use super::Store;

pub struct Catalog {
    pub machine: MetaMachine,
    pub store: Store,
    pub time_us: u64,
    /// The actor of the following commands.
    pub by: Option<pb::Actor>,
}

impl Catalog {
    /// Creates a cluster of `nodes` nodes.
    pub fn new(nodes: u64) -> Self {
        let mut catalog = Self {
            machine: MetaMachine::new(),
            store: Store::new(false),
            time_us: 1_000,
            by: None,
        };
        catalog.apply_ok(Op::InitCluster(pb::InitCluster {
            cluster_id: "c".into(),
            cluster_name: "test".into(),
            pool_groups: 2,
            ..pb::InitCluster::default()
        }));
        for id in 1..=nodes {
            catalog.apply_ok(Op::JoinNode(node(id)));
        }
        catalog
    }

    /// Restarts every node with support for cluster version `version`, and activates that version.
    pub fn upgrade(&mut self, version: u32) {
        let nodes: Vec<u64> = self.machine.nodes().map(|node| node.node_id).collect();
        for id in nodes {
            self.apply_ok(Op::JoinNode(pb::JoinNode {
                incarnation: 2,
                cluster_version_max: version,
                ..node(id)
            }));
        }
        self.apply_ok(Op::SetClusterVersion(pb::SetClusterVersion {
            version,
            ..Default::default()
        }));
    }

    /// Returns an independent catalog with the same records.
    pub fn copy(&self) -> Self {
        let store = Store::new(false);
        store.0.borrow_mut().meta = self.store.0.borrow().meta.clone();
        Self {
            machine: load(&store),
            store,
            time_us: self.time_us,
            by: None,
        }
    }

    /// Applies a command to the machine and to a reloaded copy, and checks that they agree.
    pub fn apply(&mut self, op: Op) -> MetaOutcome {
        self.request("", op)
    }

    fn command(&mut self, request_id: &str, op: Op) -> pb::MetaCommand {
        self.time_us += 1;
        pb::MetaCommand {
            window_us: 0,
            time_us: self.time_us,
            request_id: request_id.into(),
            by: self.by.clone(),
            op: Some(op),
        }
    }

    /// Applies a command without the comparison, whose cost grows with the size of the catalog.
    pub fn apply_unchecked(&mut self, request_id: &str, op: Op) -> MetaOutcome {
        let command = self.command(request_id, op);
        self.store.0.borrow_mut().quiet = true;
        self.machine.apply(&mut self.store, &command).unwrap()
    }

    pub fn request(&mut self, request_id: &str, op: Op) -> MetaOutcome {
        let command = self.command(request_id, op);
        let copy = Store::new(false);
        copy.0.borrow_mut().meta = self.store.0.borrow().meta.clone();
        let mut reloaded = load(&self.store);
        assert_eq!(reloaded.access(), self.machine.access());
        assert_eq!(reloaded.audit(), self.machine.audit());
        let again = reloaded.apply(&mut copy.clone(), &command).unwrap();
        let revision = self.machine.revision();
        let outcome = self.machine.apply(&mut self.store, &command).unwrap();
        assert_eq!(outcome, again);
        assert_eq!(copy.0.borrow().meta, self.store.0.borrow().meta);
        if matches!(outcome, MetaOutcome::Rejected(_)) {
            assert_eq!(self.machine.revision(), revision, "a rejected command changes nothing");
        }
        outcome
    }

    pub fn apply_ok(&mut self, op: Op) -> MetaOutcome {
        let text = format!("{op:?}");
        let outcome = self.apply(op);
        assert!(!matches!(outcome, MetaOutcome::Rejected(_)), "{text}: {outcome:?}");
        outcome
    }

    pub fn apply_rejected(&mut self, op: Op) -> MetaRejection {
        match self.apply(op) {
            MetaOutcome::Rejected(rejection) => rejection,
            other => panic!("{other:?}"),
        }
    }

    pub fn node(&self, id: u64) -> pb::NodeRecord {
        pb::NodeRecord::clone(self.machine.node(NodeId::new(id)).unwrap())
    }

    pub fn group(&self, id: u64) -> pb::GroupRecord {
        pb::GroupRecord::clone(self.machine.group(GroupId::new(id)).unwrap())
    }

    /// Creates and activates a stream with one shard, and forms its group. Returns the stream, shard and group ids.
    pub fn stream(&mut self, name: &str, replicas: u32, dedicated: bool) -> (String, u64, u64) {
        let id = self.time_us as u128;
        let spec = normalise(&StreamSpec {
            name: name.into(),
            replicas,
            dedicated,
            ..StreamSpec::default()
        });
        let created = self.apply_ok(Op::CreateStream(pb::CreateStream {
            stream_id: StreamId::new(id).to_string(),
            spec: Some(spec.unwrap()),
            unreachable_nodes: vec![],
            copy: None,
            ..pb::CreateStream::default()
        }));
        let MetaOutcome::StreamCreated(stream) = created else {
            panic!("{created:?}");
        };
        let stream_id = stream.stream_id.clone();
        self.apply_ok(Op::ActivateStream(pb::ActivateStream {
            shard_id: 0,
            stream_id: stream_id.clone(),
        }));
        let (group, shard) = (stream.shards[0].group_id, stream.shards[0].shard_id);
        if !self.group(group).formed {
            self.form(group);
        }
        (stream_id, shard, group)
    }

    pub fn form(&mut self, group: u64) {
        let voters = voters(&self.group(group));
        self.apply_ok(Op::GroupFormed(pb::GroupFormed {
            group_id: group,
            membership: membership(&voters, 1),
        }));
    }
}

pub fn load(store: &Store) -> MetaMachine {
    let state = store.0.borrow();
    let records = state
        .meta
        .iter()
        .map(|((kind, key), record)| (*kind, key.as_slice(), record.as_slice()));
    MetaMachine::load(records).unwrap()
}

pub fn node(id: u64) -> pb::JoinNode {
    pb::JoinNode {
        node_id: id,
        name: format!("node-{id}"),
        store_id: format!("store-{id}"),
        incarnation: 1,
        peer_address: format!("10.0.0.{id}:7422"),
        client_address: format!("10.0.0.{id}:7421"),
        zone: "a".into(),
        ..pb::JoinNode::default()
    }
}

pub fn voters(group: &pb::GroupRecord) -> Vec<u64> {
    let voters = group
        .replicas
        .iter()
        .filter(|replica| replica.role() == ReplicaRole::Voter);
    voters.map(|replica| replica.replica_id).collect()
}

pub fn membership(voters: &[u64], index: u64) -> Option<pb::GroupMembership> {
    Some(pb::GroupMembership {
        voters: voters.to_vec(),
        learners: vec![],
        index,
    })
}

pub fn change(group: &pb::GroupRecord, add: &[u64], remove: &[u64]) -> Op {
    Op::PlanReplicaChange(pb::PlanReplicaChange {
        group_id: group.group_id,
        base_epoch: group.epoch,
        add_nodes: add.to_vec(),
        remove_replicas: remove.to_vec(),
        ..pb::PlanReplicaChange::default()
    })
}
