//! Names and subjects that pass from one stream to another while some nodes have a stale view. Their publishes must be
//! stored in the right stream or rejected.

use std::assert_matches;
use std::collections::BTreeMap;

use mainstem::machine::{GroupMachine, GroupOutcome, ItemOutcome, MetaOutcome, MetaRejection, PublishRejection};
use mainstem::model::batch::Codec;
use mainstem::model::{GroupId, StreamId, Term};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op as ShardOp, meta_command::Op};
use mainstem_core::wire::spec::{normalise, shard_config};
use mainstem_core::wire::v1::{StreamSpec, StreamState};
use proptest::prelude::*;

use crate::support::catalog::Catalog;
use crate::support::{GROUP, Record, SHARD, Store, encode};

const GRACE_US: u64 = 1_000_000;

/// A stream's only shard, in a dedicated group.
struct Shard {
    store: Store,
    group: GroupMachine,
}

impl Shard {
    fn apply(&mut self, op: ShardOp) -> GroupOutcome {
        let command = pb::GroupCommand {
            feature_level: 2,
            op: Some(op),
        };
        let mut sink = self.store.clone();
        self.group
            .apply(&self.store, &mut sink, Term::new(1), &command)
            .unwrap()
    }

    fn publish(&mut self, stream_revision: u64, subject: &str) -> ItemOutcome {
        let record = Record {
            subject: subject.into(),
            id: None,
            payload: 1,
        };
        let publish = pb::Publish {
            shard_id: SHARD.get(),
            time_us: 1,
            items: vec![pb::PublishItem {
                batch: encode(&[record], Codec::None),
                stream_revision,
                ..pb::PublishItem::default()
            }],
            ..pb::Publish::default()
        };
        let GroupOutcome::Published(mut outcomes) = self.apply(ShardOp::Publish(publish)) else {
            panic!("the shard exists");
        };
        outcomes.remove(0)
    }

    fn revision(&self) -> u64 {
        self.group.shard(SHARD).map_or(0, |shard| shard.revision().get())
    }
}

/// Returns the config that the reconciler would give a shard.
fn config(stream: &pb::StreamRecord) -> pb::ShardConfig {
    pb::ShardConfig {
        closed: stream.state() == StreamState::Removed && stream.publish_revision > 0,
        publish_revision: stream.publish_revision,
        ..shard_config(stream.spec.as_ref().unwrap(), &stream.stream_id, stream.epoch, 0)
    }
}

struct World {
    catalog: Catalog,
    shards: BTreeMap<String, Shard>,
    /// A snapshot of all streams after each change. A lagging node uses an older snapshot.
    views: Vec<Vec<pb::StreamRecord>>,
    next_id: u128,
}

impl World {
    fn new(version: u32) -> Self {
        let mut catalog = Catalog::new(3);
        if version > 1 {
            catalog.upgrade(version);
        }
        Self {
            catalog,
            shards: BTreeMap::new(),
            views: vec![Vec::new()],
            next_id: 1,
        }
    }

    fn apply(&mut self, op: Op) -> MetaOutcome {
        let outcome = self.catalog.apply(op);
        self.record_view();
        outcome
    }

    /// Upgrades every node to `version`.
    fn raise(&mut self, version: u32) {
        self.catalog.upgrade(version);
        self.record_view();
    }

    fn record_view(&mut self) {
        let streams = self.catalog.machine.streams();
        let now: Vec<_> = streams.map(|stream| pb::StreamRecord::clone(stream)).collect();
        if self.views.last() != Some(&now) {
            self.views.push(now);
        }
    }

    fn done(&mut self, op: Op) {
        let outcome = self.apply(op);
        assert!(!matches!(outcome, MetaOutcome::Rejected(_)), "{outcome:?}");
    }

    /// Returns the view of a node that lags by `behind` changes.
    fn view(&self, behind: usize) -> &[pb::StreamRecord] {
        &self.views[(self.views.len() - 1).saturating_sub(behind)]
    }

    /// Returns the lag of the last view in which `predicate` held for a stream.
    fn behind(&self, predicate: impl Fn(&pb::StreamRecord) -> bool) -> usize {
        let newest = self.views.iter().rev();
        let mut found = newest.enumerate().filter(|(_, view)| view.iter().any(&predicate));
        found.next().expect("the predicate held in some view").0
    }

    /// Creates a stream and returns its id, or `None` if the command was rejected.
    fn create(&mut self, name: &str, subjects: &[&str]) -> Option<String> {
        let spec = StreamSpec {
            name: name.into(),
            subjects: subjects.iter().map(|s| (*s).to_owned()).collect(),
            ..StreamSpec::default()
        };
        let outcome = self.apply(Op::CreateStream(pb::CreateStream {
            stream_id: StreamId::new(self.next_id).to_string(),
            spec: Some(normalise(&spec).unwrap()),
            ..pb::CreateStream::default()
        }));
        let MetaOutcome::StreamCreated(stream) = outcome else {
            return None;
        };
        self.next_id += 1;
        let store = Store::new(false);
        let mut shard = Shard {
            store,
            group: GroupMachine::data(GROUP, []),
        };
        shard.apply(ShardOp::CreateShard(pb::CreateShard {
            shard_id: SHARD.get(),
            config: Some(config(&stream)),
        }));
        self.shards.insert(stream.stream_id.clone(), shard);
        Some(stream.stream_id.clone())
    }

    fn activate(&mut self, id: &str) -> MetaOutcome {
        self.apply(Op::ActivateStream(pb::ActivateStream {
            shard_id: 0,
            stream_id: id.into(),
        }))
    }

    fn remove(&mut self, name: &str) -> MetaOutcome {
        self.apply(Op::RemoveStream(pb::RemoveStream {
            namespace: "default".into(),
            name: name.into(),
            grace_us: GRACE_US,
            expected_revision: None,
            stream_id: String::new(),
        }))
    }

    fn undelete(&mut self, name: &str) -> MetaOutcome {
        self.apply(Op::UndeleteStream(pb::UndeleteStream {
            namespace: "default".into(),
            name: name.into(),
            stream_id: None,
        }))
    }

    fn edit(&mut self, name: &str, subjects: &[&str]) -> MetaOutcome {
        let Some(stream) = self.catalog.machine.stream_by_name("default", name).cloned() else {
            return MetaOutcome::Rejected(MetaRejection::NotFound { name: name.into() });
        };
        let spec = StreamSpec {
            subjects: subjects.iter().map(|s| (*s).to_owned()).collect(),
            ..stream.spec.clone().unwrap()
        };
        self.apply(Op::UpdateStream(pb::UpdateStream {
            namespace: "default".into(),
            name: name.into(),
            spec: Some(spec),
            base_revision: stream.revision,
            stream_id: stream.stream_id.clone(),
            ..pb::UpdateStream::default()
        }))
    }

    /// Acts as a shard leader whose view lags by `behind`: applies the stream's settings and reports to the catalog.
    fn reconcile(&mut self, id: &str, behind: usize) {
        let Some(stream) = self.view(behind).iter().find(|stream| stream.stream_id == id).cloned() else {
            return;
        };
        let Some(shard) = self.shards.get_mut(id) else { return };
        shard.apply(ShardOp::UpdateShard(pb::UpdateShard {
            shard_id: SHARD.get(),
            config: Some(config(&stream)),
            revision: stream.revision,
            rescued_revision: 0,
        }));
        if stream.shards[0].updated_revision < stream.publish_revision && shard.revision() >= stream.publish_revision {
            self.done(Op::ShardsUpdated(pb::ShardsUpdated {
                stream_id: id.into(),
                revision: stream.publish_revision,
                shard_ids: vec![stream.shards[0].shard_id],
            }));
        }
    }

    /// Publishes through a node whose view lags by `behind`, either to a named stream or by subject. Returns the stream
    /// that stored the message.
    fn publish(&mut self, behind: usize, name: Option<&str>, subject: &str) -> Option<String> {
        let is_meant = |stream: &&pb::StreamRecord| {
            let spec = stream.spec.as_ref().unwrap();
            stream.state() == StreamState::Active
                && name.is_none_or(|name| spec.name == name)
                && spec.subjects.iter().any(|filter| filter == subject)
        };
        let found = self.view(behind).iter().find(is_meant).cloned()?;
        let shard = self.shards.get_mut(&found.stream_id).expect("it was active");
        match shard.publish(found.revision, subject) {
            ItemOutcome::Stored(_) => Some(found.stream_id),
            ItemOutcome::Rejected(PublishRejection::StreamChanged { .. }) => None,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that no other active stream has the subject, or the name if the publish used one.
    fn check(&self, stored_in: &str, name: Option<&str>, subject: &str) {
        let machine = &self.catalog.machine;
        let others = machine.streams().filter(|stream| stream.stream_id != stored_in);
        for other in others.filter(|other| other.state() == StreamState::Active) {
            let spec = other.spec.as_ref().unwrap();
            assert!(
                name.is_none_or(|name| spec.name != name) && !spec.subjects.iter().any(|filter| filter == subject),
                "{subject} (of {name:?}) was stored in {stored_in}, and belongs to {}",
                other.stream_id
            );
        }
    }
}

fn is_active(outcome: &MetaOutcome) -> bool {
    matches!(outcome, MetaOutcome::StreamActivated(_))
}

#[test]
fn new_stream_waits_for_removed_namesake_to_close() {
    let mut world = World::new(2);
    let old = world.create("s", &["x"]).unwrap();
    assert!(is_active(&world.activate(&old)));
    assert_eq!(world.publish(0, Some("s"), "x"), Some(old.clone()));
    world.remove("s");
    let new = world.create("s", &["x"]).unwrap();
    let MetaOutcome::Rejected(MetaRejection::InFlight { what }) = world.activate(&new) else {
        panic!("the old shard still accepts messages");
    };
    assert!(what.contains(&old) && what.contains("quorum"), "{what}");
    let was_active = |stream: &pb::StreamRecord| stream.stream_id == old && stream.state() == StreamState::Active;
    let behind = world.behind(was_active);
    assert_eq!(
        world.publish(behind, Some("s"), "x"),
        Some(old.clone()),
        "no other stream has the name yet"
    );
    world.reconcile(&old, 0);
    assert!(is_active(&world.activate(&new)));
    let behind = world.behind(was_active);
    assert_eq!(world.publish(behind, Some("s"), "x"), None);
    assert_eq!(world.publish(0, Some("s"), "x"), Some(new.clone()));

    // Remove and restore the new stream.
    world.remove("s");
    assert!(matches!(world.undelete("s"), MetaOutcome::StreamUndeleted(stream) if stream.stream_id == new));
    assert!(!is_active(&world.activate(&new)), "its shard is closed or about to be");
    world.reconcile(&new, 0);
    assert!(is_active(&world.activate(&new)));
    assert_eq!(world.publish(0, Some("s"), "x"), Some(new));
}

/// From cluster version 2, a stream that was later removed permanently does not hide a restorable one.
#[test]
fn undelete_picks_last_restorable_stream() {
    for version in [1, 2] {
        let mut world = World::new(version);
        let old = world.create("s", &["x"]).unwrap();
        world.activate(&old);
        world.remove("s");
        let kept = world.create("s", &["x"]).unwrap();
        world.remove("s");
        world.create("s", &["x"]).unwrap();
        world.apply(Op::RemoveStream(pb::RemoveStream {
            namespace: "default".into(),
            name: "s".into(),
            grace_us: 0,
            expected_revision: None,
            stream_id: String::new(),
        }));
        match world.undelete("s") {
            MetaOutcome::StreamUndeleted(stream) => assert_eq!((version, &stream.stream_id), (2, &kept)),
            rejected => assert!(version == 1, "{rejected:?}"),
        }
    }
}

#[test]
fn closed_shard_stays_closed_after_move() {
    let mut world = World::new(2);
    let id = world.create("s", &["x"]).unwrap();
    assert!(is_active(&world.activate(&id)));
    world.publish(0, Some("s"), "x").unwrap();
    world.remove("s");
    world.reconcile(&id, 0);
    let shard = world.shards.get_mut(&id).unwrap();
    let purge = pb::Purge {
        shard_id: SHARD.get(),
        ..pb::Purge::default()
    };
    assert_eq!(
        shard.apply(ShardOp::Purge(purge)),
        GroupOutcome::NoShard,
        "the stream can still be restored"
    );
    let sealed = shard.apply(ShardOp::SealShard(pb::SealShard {
        shard_id: SHARD.get(),
        to_group: 9,
        move_id: 1,
    }));
    let GroupOutcome::Sealed { tail, digest, .. } = sealed else {
        panic!("{sealed:?}");
    };
    shard.group = GroupMachine::data(GroupId::new(9), []);
    shard.apply(ShardOp::AdoptShard(pb::AdoptShard {
        update: None,
        shard_id: SHARD.get(),
        from_group: GROUP.get(),
        move_id: 1,
        seal: Some(pb::Seal {
            index: 1,
            tail: tail.get(),
            digest,
        }),
    }));
    let revision = shard.revision();
    let rejected = ItemOutcome::Rejected(PublishRejection::StreamChanged { revision });
    assert_eq!(shard.publish(revision, "x"), rejected, "even with the current revision");
}

#[test]
fn subject_reuse_waits_like_name_reuse() {
    let mut world = World::new(2);
    let a = world.create("a", &["x", "y"]).unwrap();
    let b = world.create("b", &["z"]).unwrap();
    assert!(is_active(&world.activate(&a)) && is_active(&world.activate(&b)));
    world.edit("a", &["x"]);
    let rejected = world.edit("b", &["z", "y"]);
    assert_matches!(rejected, MetaOutcome::Rejected(MetaRejection::InFlight { .. }));
    // A subject that no other stream had is available immediately.
    assert!(matches!(world.edit("b", &["z", "w"]), MetaOutcome::StreamUpdated(_)));
    world.reconcile(&a, 0);
    assert!(matches!(world.edit("b", &["z", "y"]), MetaOutcome::StreamUpdated(_)));
    let behind = world.behind(|stream| stream.stream_id == a && stream.spec.as_ref().unwrap().subjects.len() == 2);
    assert_eq!(
        world.publish(behind, None, "y"),
        None,
        "a publish with the old view is rejected"
    );
    assert_eq!(world.publish(0, None, "y"), Some(b));
    // An update that removes no subjects does not invalidate publishes.
    let before = world
        .catalog
        .machine
        .stream_by_name("default", "a")
        .unwrap()
        .publish_revision;
    world.edit("a", &["x", "v"]);
    let after = world
        .catalog
        .machine
        .stream_by_name("default", "a")
        .unwrap()
        .publish_revision;
    assert_eq!(before, after);
}

/// Some nodes may not support closed shards.
#[test]
fn shards_are_not_closed_at_version_1() {
    let mut world = World::new(1);
    let old = world.create("s", &["x"]).unwrap();
    assert!(is_active(&world.activate(&old)));
    world.remove("s");
    let removed = world.catalog.machine.streams().next().unwrap().clone();
    assert_eq!(
        config(&removed),
        shard_config(removed.spec.as_ref().unwrap(), &old, 1, 0)
    );
    let new = world.create("s", &["x"]).unwrap();
    assert!(is_active(&world.activate(&new)));
}

/// Nodes with a stale view can also publish to streams that were removed before the upgrade.
#[test]
fn upgrade_closes_previously_removed_streams() {
    let mut world = World::new(1);
    let old = world.create("s", &["x"]).unwrap();
    assert!(is_active(&world.activate(&old)));
    world.remove("s");
    world.raise(2);
    let new = world.create("s", &["x"]).unwrap();
    assert!(!is_active(&world.activate(&new)));
    world.reconcile(&old, 0);
    assert!(is_active(&world.activate(&new)));
}

#[derive(Debug, Clone)]
enum Step {
    Create(usize, Vec<usize>),
    Remove(usize),
    Undelete(usize),
    Edit(usize, Vec<usize>),
    /// Reconciles one stream or all of them with a possibly stale view, then activates every stream that can be
    /// activated.
    Reconcile {
        at: Option<usize>,
        behind: usize,
    },
    Publish {
        behind: usize,
        name: Option<usize>,
        subject: usize,
    },
}

const NAMES: [&str; 2] = ["s", "t"];
const SUBJECTS: [&str; 3] = ["x", "y", "z"];

fn step() -> impl Strategy<Value = Step> {
    let name = || 0..NAMES.len();
    let subjects = || prop::sample::subsequence((0..SUBJECTS.len()).collect::<Vec<_>>(), 1..3);
    prop_oneof![
        3 => (name(), subjects()).prop_map(|(name, subjects)| Step::Create(name, subjects)),
        2 => name().prop_map(Step::Remove),
        1 => name().prop_map(Step::Undelete),
        2 => (name(), subjects()).prop_map(|(name, subjects)| Step::Edit(name, subjects)),
        5 => (prop::option::of(0usize..4), prop::sample::select(vec![0usize, 0, 0, 1, 3]))
            .prop_map(|(at, behind)| Step::Reconcile { at, behind }),
        6 => (0usize..12, prop::option::of(name()), 0..SUBJECTS.len())
            .prop_map(|(behind, name, subject)| Step::Publish { behind, name, subject }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: crate::support::cases(400),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn publish_never_lands_in_former_owner(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::new(2);
        let named = |subjects: &[usize]| subjects.iter().map(|at| SUBJECTS[*at]).collect::<Vec<_>>();
        for step in steps {
            match step {
                Step::Create(name, subjects) => drop(world.create(NAMES[name], &named(&subjects))),
                Step::Remove(name) => drop(world.remove(NAMES[name])),
                Step::Undelete(name) => drop(world.undelete(NAMES[name])),
                Step::Edit(name, subjects) => drop(world.edit(NAMES[name], &named(&subjects))),
                Step::Reconcile { at, behind } => {
                    let ids: Vec<String> = world.shards.keys().cloned().collect();
                    let newest = ids.iter().rev().enumerate();
                    for (_, id) in newest.filter(|(n, _)| at.is_none_or(|at| at == *n)) {
                        world.reconcile(id, behind);
                    }
                    ids.iter().for_each(|id| drop(world.activate(id)));
                }
                Step::Publish { behind, name, subject } => {
                    let (name, subject) = (name.map(|name| NAMES[name]), SUBJECTS[subject]);
                    if let Some(stored_in) = world.publish(behind, name, subject) {
                        world.check(&stored_in, name, subject);
                    }
                }
            }
        }
        // Every stream eventually becomes active.
        let ids: Vec<String> = world.shards.keys().cloned().collect();
        for id in &ids {
            world.reconcile(id, 0);
        }
        for id in &ids {
            if world.catalog.machine.stream(StreamId::parse(id).unwrap()).unwrap().state() == StreamState::Creating {
                prop_assert!(is_active(&world.activate(id)));
            }
        }
    }
}
