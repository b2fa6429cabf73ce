//! Shard moves between groups. Messages keep their sequences, producers and message ids carry over, and only one group
//! writes at a time.

use std::assert_matches;

use mainstem::machine::group::{is_adoptable, waits_for};
use mainstem::machine::port::ShardView as _;
use mainstem::machine::{
    AdoptFault, ApplyError, FEATURE_LEVEL, GroupMachine, GroupOutcome, ItemOutcome, MetaOutcome, MetaRejection,
    ShardMachine,
};
use mainstem::model::batch::Codec;
use mainstem::model::{GroupId, LogIndex, Sequence, Term};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op, meta_command::Op as MetaOp};
use mainstem_core::wire::v1::Limits;
use proptest::prelude::*;

use crate::support::catalog::Catalog;
use crate::support::{GROUP, NextExpiry as _, Record, SHARD, Store, encode};

const TO: GroupId = GroupId::new(9);
const BACK: u64 = 3;

fn config() -> pb::ShardConfig {
    pb::ShardConfig {
        stream_id: "00".repeat(16),
        epoch: 1,
        duplicate_window_us: 1_000,
        duplicate_ids_max: 100,
        producers_max: 10,
        producer_idle_us: 100_000,
        subject_in_one_shard: true,
        limits: Some(Limits {
            max_age_us: Some(3_000),
            ..Limits::default()
        }),
        // Deletions need several entries.
        trim_batches_max: Some(2),
        ..pb::ShardConfig::default()
    }
}

fn command(op: Op) -> pb::GroupCommand {
    pb::GroupCommand {
        feature_level: FEATURE_LEVEL,
        op: Some(op),
    }
}

fn apply(machine: &mut GroupMachine, store: &Store, op: Op) -> Result<GroupOutcome, ApplyError> {
    machine.apply(store, &mut store.clone(), Term::new(1), &command(op))
}

fn create() -> Op {
    Op::CreateShard(pb::CreateShard {
        shard_id: SHARD.get(),
        config: Some(config()),
    })
}

fn publish(time_us: u64, producer: u64, sequence: u64, id: Option<String>) -> Op {
    let record = Record {
        subject: if sequence.is_multiple_of(2) { "a" } else { "b" }.into(),
        id,
        payload: 10,
    };
    Op::Publish(pb::Publish {
        shard_id: SHARD.get(),
        time_us,
        items: vec![pb::PublishItem {
            batch: encode(&[record], Codec::None),
            producer: Some(pb::ProducerStamp {
                producer_id: producer,
                epoch: 1,
                sequence,
            }),
            ..pb::PublishItem::default()
        }],
        ..pb::Publish::default()
    })
}

fn seal(to: GroupId, move_id: u64) -> Op {
    Op::SealShard(pb::SealShard {
        shard_id: SHARD.get(),
        to_group: to.get(),
        move_id,
    })
}

fn unseal(move_id: u64) -> Op {
    Op::UnsealShard(pb::UnsealShard {
        update: None,
        shard_id: SHARD.get(),
        move_id,
    })
}

fn adopt(from: GroupId, move_id: u64, tail: Sequence, digest: u64) -> Op {
    Op::AdoptShard(pb::AdoptShard {
        update: None,
        shard_id: SHARD.get(),
        from_group: from.get(),
        move_id,
        seal: Some(pb::Seal {
            index: 77,
            tail: tail.get(),
            digest,
        }),
    })
}

fn sealed(outcome: GroupOutcome) -> (Sequence, u64, bool) {
    let GroupOutcome::Sealed { tail, digest, existed } = outcome else {
        panic!("{outcome:?}");
    };
    (tail, digest, existed)
}

fn first_of(outcome: GroupOutcome) -> (Sequence, bool) {
    let GroupOutcome::Published(items) = &outcome else {
        panic!("{outcome:?}");
    };
    let [ItemOutcome::Stored(stored)] = items.as_slice() else {
        panic!("{outcome:?}");
    };
    (stored.first, stored.whole_duplicate)
}

/// At feature level 1, a replica that was reloaded since the last purge stops the next purge at a different batch.
#[test]
fn digest_check_detects_divergence_without_writing() {
    let purge = |before| pb::GroupCommand {
        feature_level: 1,
        op: Some(Op::Purge(pb::Purge {
            shard_id: SHARD.get(),
            before_sequence: Some(before),
            ..pb::Purge::default()
        })),
    };
    let store = Store::new(false);
    let mut steady = GroupMachine::data(GROUP, []);
    apply(&mut steady, &store, create()).unwrap();
    for n in 1..=8 {
        apply(&mut steady, &store, publish(100 + n, 1, n, Some(n.to_string()))).unwrap();
    }
    steady
        .apply(&store, &mut store.clone(), Term::new(1), &purge(2))
        .unwrap();
    let copy = store.snapshot();
    let mut loaded = GroupMachine::data(GROUP, [copy.load()]);
    let check = |machine: &mut GroupMachine, store: &Store| {
        store.0.borrow_mut().writes.clear();
        let shard_ids = vec![SHARD.get(), 999];
        let outcome = apply(machine, store, Op::CheckShards(pb::CheckShards { shard_ids })).unwrap();
        assert!(store.0.borrow().writes.is_empty());
        let GroupOutcome::Checked(digests) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!((digests.len(), digests[1]), (2, 0), "the unknown shard has digest 0");
        digests[0]
    };
    let before = check(&mut steady, &store);
    assert_eq!(check(&mut loaded, &copy), before);
    for (machine, store) in [(&mut steady, &store), (&mut loaded, &copy)] {
        machine
            .apply(store, &mut store.clone(), Term::new(1), &purge(8))
            .unwrap();
    }
    assert_ne!(check(&mut loaded, &copy), check(&mut steady, &store));
    // A sealed shard counts as missing, because replicas that load later may not have it.
    apply(&mut steady, &store, seal(TO, 5)).unwrap();
    assert_eq!(check(&mut steady, &store), 0);
}

/// A stale leader proposes an old adoption after the shard has moved away and back.
#[test]
fn superseded_adoption_has_no_effect() {
    let store = Store::new(false);
    let mut from = GroupMachine::data(GROUP, []);
    let mut to = GroupMachine::data(TO, []);
    apply(&mut from, &store, create()).unwrap();
    let (tail, digest, _) = sealed(apply(&mut from, &store, seal(TO, 5)).unwrap());
    apply(&mut to, &store, adopt(GROUP, 5, tail, digest)).unwrap();
    apply(&mut to, &store, publish(100, 1, 1, None)).unwrap();
    let (tail_2, digest_2, _) = sealed(apply(&mut to, &store, seal(GROUP, 6)).unwrap());
    apply(&mut from, &store, adopt(TO, 6, tail_2, digest_2)).unwrap();
    store.0.borrow_mut().writes.clear();
    // The same holds after a restart, which loads only the shards that the group owns.
    for late in [&mut to, &mut GroupMachine::data(TO, [])] {
        for op in [create(), adopt(GROUP, 5, tail, digest), unseal(5)] {
            let outcome = apply(late, &store, op).unwrap();
            assert_matches!(
                outcome,
                GroupOutcome::NoShard
                    | GroupOutcome::Moved { to: GROUP }
                    | GroupOutcome::Created { existed: true }
                    | GroupOutcome::Adopted { existed: true, .. }
            );
        }
    }
    assert!(store.0.borrow().writes.is_empty());
    // A later move still works.
    let (tail, digest, _) = sealed(apply(&mut from, &store, seal(TO, 7)).unwrap());
    let outcome = apply(&mut to, &store, adopt(GROUP, 7, tail, digest)).unwrap();
    assert_eq!(outcome, GroupOutcome::Adopted { tail, existed: false });
}

#[test]
fn aborted_move_reopens_shard() {
    let store = Store::new(false);
    let mut from = GroupMachine::data(GROUP, []);
    assert_eq!(apply(&mut from, &store, unseal(5)).unwrap(), GroupOutcome::NoShard);
    apply(&mut from, &store, create()).unwrap();
    apply(&mut from, &store, publish(100, 1, 1, Some("x".into()))).unwrap();
    let (tail, digest, _) = sealed(apply(&mut from, &store, seal(TO, 5)).unwrap());
    assert_eq!(apply(&mut from, &store, unseal(5)).unwrap(), GroupOutcome::Unsealed);
    // The shard continues at its tail, and the target group cannot adopt it.
    assert_eq!(
        first_of(apply(&mut from, &store, publish(200, 1, 2, None)).unwrap()),
        (tail, false)
    );
    let taken = apply(&mut GroupMachine::data(TO, []), &store, adopt(GROUP, 5, tail, digest));
    assert_matches!(taken, Err(ApplyError::Adopt(AdoptFault::NotSealed { .. })));
    // A late seal has no effect, even for a move that was never sealed, and even after a restart.
    for again in [seal(TO, 5), seal(TO, 4), unseal(5), unseal(4)] {
        assert_eq!(apply(&mut from, &store, again).unwrap(), GroupOutcome::Unsealed);
    }
    let mut again = GroupMachine::data(GROUP, [store.load()]);
    assert_eq!(apply(&mut again, &store, seal(TO, 5)).unwrap(), GroupOutcome::Unsealed);
    assert_eq!(
        first_of(apply(&mut again, &store, publish(300, 1, 3, None)).unwrap()),
        (tail.plus(1), false)
    );
    // The next move proceeds, and a late unseal of the previous move does not reopen the shard.
    let (tail, digest, existed) = sealed(apply(&mut again, &store, seal(TO, 6)).unwrap());
    assert_eq!((tail, existed), (Sequence::new(4), false));
    assert_eq!(
        apply(&mut again, &store, unseal(5)).unwrap(),
        GroupOutcome::Moved { to: TO }
    );
    let outcome = apply(&mut GroupMachine::data(TO, []), &store, adopt(GROUP, 6, tail, digest)).unwrap();
    assert_eq!(outcome, GroupOutcome::Adopted { tail, existed: false });
}

#[test]
fn sealed_shard_never_changes() {
    let store = Store::new(false);
    let mut from = GroupMachine::data(GROUP, []);
    apply(&mut from, &store, create()).unwrap();
    apply(&mut from, &store, publish(100, 1, 1, Some("x".into()))).unwrap();
    let (tail, digest, existed) = sealed(apply(&mut from, &store, seal(TO, 5)).unwrap());
    assert_eq!((tail, existed), (Sequence::new(2), false));
    store.0.borrow_mut().writes.clear();
    let ops = [
        publish(200, 1, 2, None),
        Op::Expire(pb::Expire {
            shard_id: SHARD.get(),
            time_us: 1 << 40,
            ..pb::Expire::default()
        }),
        Op::Purge(pb::Purge {
            shard_id: SHARD.get(),
            ..pb::Purge::default()
        }),
        Op::UpdateShard(pb::UpdateShard {
            shard_id: SHARD.get(),
            config: Some(config()),
            revision: 9,
            rescued_revision: 0,
        }),
        Op::RemoveShard(pb::RemoveShard { shard_id: SHARD.get() }),
        seal(GroupId::new(11), 6),
    ];
    for op in ops {
        let text = format!("{op:?}");
        let outcome = apply(&mut from, &store, op).unwrap();
        assert_eq!(outcome, GroupOutcome::Moved { to: TO }, "{text}");
    }
    assert_eq!(
        sealed(apply(&mut from, &store, seal(TO, 5)).unwrap()),
        (tail, digest, true)
    );
    assert_eq!(store.0.borrow().writes, Vec::<String>::new());
    assert_eq!(from.shard(SHARD).unwrap().next_expiry(), None);
    // A reloaded machine behaves the same.
    let mut again = GroupMachine::data(GROUP, [store.load()]);
    assert_eq!(
        sealed(apply(&mut again, &store, seal(TO, 5)).unwrap()),
        (tail, digest, true)
    );
    let outcome = apply(&mut again, &store, publish(200, 1, 2, None)).unwrap();
    assert_eq!(outcome, GroupOutcome::Moved { to: TO });
}

#[test]
fn adoption_must_match_the_seal() {
    let store = Store::new(false);
    let mut from = GroupMachine::data(GROUP, []);
    let fault = |store: &Store, op: Op| match apply(&mut GroupMachine::data(TO, []), store, op) {
        Err(ApplyError::Adopt(fault)) => fault,
        other => panic!("{other:?}"),
    };
    let not_sealed = |found: AdoptFault| assert!(matches!(found, AdoptFault::NotSealed { .. }), "{found}");
    not_sealed(fault(&store, adopt(GROUP, 5, Sequence::new(2), 0)));
    apply(&mut from, &store, create()).unwrap();
    apply(&mut from, &store, publish(100, 1, 1, None)).unwrap();
    not_sealed(fault(&store, adopt(GROUP, 5, Sequence::new(2), 0)));
    let (tail, digest, _) = sealed(apply(&mut from, &store, seal(TO, 5)).unwrap());
    // A different move, a different group, and different contents.
    not_sealed(fault(&store, adopt(GROUP, 6, tail, digest)));
    not_sealed(fault(&store, adopt(GroupId::new(4), 5, tail, digest)));
    for (tail, digest) in [(tail.plus(1), digest), (tail, digest ^ 1)] {
        let found = fault(&store, adopt(GROUP, 5, tail, digest));
        assert!(matches!(found, AdoptFault::Differs { .. }), "{found}");
    }
    let entry = command(adopt(GROUP, 5, tail, digest));
    assert_eq!(waits_for(&entry), Some((GROUP, LogIndex::new(77))));
    assert_eq!(waits_for(&command(create())), None);
    // The shard is adoptable without the replica that sealed it, and stays so after adoption. This does not hold for
    // another move.
    let other = command(adopt(GROUP, 6, tail, digest));
    let adoptable = |entry: &pb::GroupCommand| is_adoptable(entry, &store).unwrap();
    assert!(adoptable(&entry) && !adoptable(&other) && !adoptable(&command(create())));
    let mut to = GroupMachine::data(TO, []);
    apply(&mut to, &store, adopt(GROUP, 5, tail, digest)).unwrap();
    assert!(adoptable(&entry) && !adoptable(&other));
}

/// An operation on the shard.
#[derive(Debug, Clone)]
enum Step {
    Publish { producer: u64, again: bool, id: Option<u8> },
    Wait(u64),
    Expire,
    Purge(&'static str),
    Move,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1u64..4, any::<bool>(), prop::option::of(0u8..6))
            .prop_map(|(producer, again, id)| Step::Publish { producer, again, id }),
        2 => (1u64..700).prop_map(Step::Wait),
        1 => Just(Step::Expire),
        1 => prop::sample::select(vec!["a", "b", ""]).prop_map(Step::Purge),
        2 => Just(Step::Move),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Compares a shard that moves between three groups with one that stays. All outcomes and stored data must be
    /// equal.
    #[test]
    fn moving_shard_matches_stationary_shard(steps in prop::collection::vec(step(), 1..60)) {
        let (store, still_store) = (Store::new(false), Store::new(false));
        let mut still = GroupMachine::data(GROUP, []);
        let mut groups: Vec<GroupMachine> =
            (0..BACK).map(|n| GroupMachine::data(GroupId::new(GROUP.get() + n), [])).collect();
        let mut at = 0;
        apply(&mut groups[0], &store, create()).unwrap();
        apply(&mut still, &still_store, create()).unwrap();
        let (mut time, mut moves) = (1_000, 0);
        let mut sequences = [0u64; 4];
        for step in steps {
            match step {
                Step::Publish { producer, again, id } => {
                    let last = &mut sequences[producer as usize];
                    if !again || *last == 0 {
                        *last += 1;
                    }
                    let op = publish(time, producer, *last, id.map(|id| format!("id{id}")));
                    let here = apply(&mut groups[at], &store, op.clone()).unwrap();
                    prop_assert_eq!(&here, &apply(&mut still, &still_store, op.clone()).unwrap());
                    // Former owners report where the shard went, and other groups report that it is missing.
                    for (n, group) in groups.iter_mut().enumerate().filter(|(n, _)| *n != at) {
                        let before = store.0.borrow().writes.len();
                        let there = apply(group, &store, op.clone()).unwrap();
                        prop_assert!(
                            matches!(there, GroupOutcome::Moved { .. } | GroupOutcome::NoShard),
                            "group {n}: {there:?}"
                        );
                        prop_assert_eq!(store.0.borrow().writes.len(), before, "only the owner writes");
                    }
                }
                Step::Wait(us) => time += us,
                Step::Expire => {
                    let op = Op::Expire(pb::Expire { shard_id: SHARD.get(), time_us: time, ..pb::Expire::default() });
                    let here = apply(&mut groups[at], &store, op.clone()).unwrap();
                    prop_assert_eq!(here, apply(&mut still, &still_store, op).unwrap());
                }
                Step::Purge(filter) => {
                    let purge = pb::Purge { shard_id: SHARD.get(), filter: filter.into(), ..pb::Purge::default() };
                    let mut next = Some(purge);
                    while let Some(purge) = next {
                        let here = apply(&mut groups[at], &store, Op::Purge(purge.clone())).unwrap();
                        prop_assert_eq!(&here, &apply(&mut still, &still_store, Op::Purge(purge)).unwrap());
                        let GroupOutcome::Purged(Ok(purged)) = here else { panic!("{here:?}") };
                        next = purged.next;
                    }
                }
                Step::Move => {
                    moves += 1;
                    let to = (at + 1) % groups.len();
                    let (from_id, to_id) = (groups[at].group(), groups[to].group());
                    let (tail, digest, _) = sealed(apply(&mut groups[at], &store, seal(to_id, moves)).unwrap());
                    let op = adopt(from_id, moves, tail, digest);
                    let first = apply(&mut groups[to], &store, op.clone()).unwrap();
                    prop_assert_eq!(first, GroupOutcome::Adopted { tail, existed: false });
                    let again = apply(&mut groups[to], &store, op).unwrap();
                    prop_assert_eq!(again, GroupOutcome::Adopted { tail, existed: true });
                    at = to;
                }
                Step::Restart => {
                    let shard: ShardMachine = store.load();
                    prop_assert_eq!(shard.group(), groups[at].group());
                    groups[at] = GroupMachine::data(shard.group(), [shard]);
                }
            }
            let (here, there) = (groups[at].shard(SHARD).unwrap(), still.shard(SHARD).unwrap());
            prop_assert_eq!(here.digest(), there.digest());
        }
        prop_assert_eq!(&store.0.borrow().batches, &still_store.0.borrow().batches);
        prop_assert_eq!(&store.0.borrow().postings, &still_store.0.borrow().postings);
    }
}

#[test]
fn producer_continues_in_new_group() {
    let store = Store::new(false);
    let mut from = GroupMachine::data(GROUP, []);
    let mut to = GroupMachine::data(TO, []);
    apply(&mut from, &store, create()).unwrap();
    apply(&mut from, &store, publish(100, 1, 1, None)).unwrap();
    let (tail, digest, _) = sealed(apply(&mut from, &store, seal(TO, 1)).unwrap());
    apply(&mut to, &store, adopt(GROUP, 1, tail, digest)).unwrap();
    // A retry after a lost response.
    assert_eq!(
        first_of(apply(&mut to, &store, publish(150, 1, 1, None)).unwrap()),
        (Sequence::new(1), true)
    );
    assert_eq!(
        first_of(apply(&mut to, &store, publish(150, 1, 2, None)).unwrap()),
        (Sequence::new(2), false)
    );
}

/// Each group counts its own terms, so a shard can move to a group whose term is lower than that of its stored
/// responses.
#[test]
fn shard_can_move_to_group_with_lower_term() {
    let store = Store::new(false);
    let at = |machine: &mut GroupMachine, term, op| {
        let term = Term::new(term);
        machine.apply(&store, &mut store.clone(), term, &command(op)).unwrap()
    };
    let mut from = GroupMachine::data(GROUP, []);
    at(&mut from, 7, create());
    let (first, again) = first_of(at(&mut from, 7, publish(100, 1, 1, None)));
    assert!(!again);
    let (tail, digest, _) = sealed(at(&mut from, 7, seal(TO, 5)));
    let mut to = GroupMachine::data(TO, []);
    at(&mut to, 2, adopt(GROUP, 5, tail, digest));
    let (second, again) = first_of(at(&mut to, 2, publish(200, 1, 2, None)));
    assert!(second > first && !again);
    // The stored responses are repeated unchanged, also after a reload.
    assert_eq!(first_of(at(&mut to, 2, publish(300, 1, 1, None))), (first, true));
    let found = store.shard_state(SHARD).unwrap().unwrap();
    let producers = found.producers.iter().map(|(id, record)| (*id, record.as_ref()));
    let blocks = found.id_blocks.iter().map(|(at, block)| (*at, block.as_ref()));
    let loaded = ShardMachine::load(SHARD, TO, &found.record, producers, blocks).unwrap();
    let mut loaded = GroupMachine::data(TO, [loaded]);
    let GroupOutcome::Published(items) = at(&mut loaded, 3, publish(400, 1, 1, None)) else {
        panic!("not published");
    };
    let [ItemOutcome::Stored(stored)] = items.as_slice() else {
        panic!("{items:?}");
    };
    assert_eq!((stored.first, stored.term), (first, Term::new(7)));
}

#[test]
fn aborted_move_leaves_shard_in_its_group() {
    let mut catalog = Catalog::new(3);
    let (stream_id, shard_id, from) = catalog.stream("s", 3, false);
    let plan = || {
        MetaOp::PlanShardMove(pb::PlanShardMove {
            shard_id,
            stream_id: stream_id.clone(),
            ..pb::PlanShardMove::default()
        })
    };
    let moving = |catalog: &Catalog| catalog.machine.stream_by_name("default", "s").unwrap().shards[0].moving;
    let abort = |move_id| {
        MetaOp::AbortShardMove(pb::AbortShardMove {
            shard_id,
            stream_id: stream_id.clone(),
            move_id,
            why: "it was removed".into(),
        })
    };
    catalog.apply_ok(plan());
    let first = moving(&catalog).unwrap();
    assert!(matches!(
        catalog.apply_rejected(abort(first.move_id + 1)),
        MetaRejection::StaleEpoch { .. }
    ));
    let outcome = catalog.apply_ok(abort(first.move_id));
    assert_matches!(outcome, MetaOutcome::ShardMoved { to, .. } if to.get() == from);
    assert_eq!(moving(&catalog), None);
    assert!(
        catalog.machine.group(GroupId::new(first.to_group)).is_none(),
        "the target group is removed"
    );
    assert_eq!(catalog.group(from).shards, 1);
    let sealed = |move_id| {
        MetaOp::ShardSealed(pb::ShardSealed {
            shard_id,
            stream_id: stream_id.clone(),
            move_id,
            seal: Some(pb::Seal {
                index: 3,
                tail: 1,
                digest: 1,
            }),
        })
    };
    let give_up = |move_id| {
        MetaOp::GiveUpShardMove(pb::GiveUpShardMove {
            shard_id,
            stream_id: stream_id.clone(),
            move_id,
            why: "a node is offline".into(),
        })
    };
    // The first decision wins. After an abort the seal is rejected, and the move ends once the shard is unsealed.
    catalog.apply_ok(plan());
    let second = moving(&catalog).unwrap();
    assert!(second.to_group > first.to_group && second.move_id > first.move_id);
    catalog.form(second.to_group);
    catalog.apply_ok(give_up(second.move_id));
    catalog.apply_ok(give_up(second.move_id));
    let rejection = catalog.apply_rejected(sealed(second.move_id));
    assert!(rejection.to_string().contains("was aborted"), "{rejection}");
    assert!(
        matches!(catalog.apply_rejected(plan()), MetaRejection::InFlight { .. }),
        "the aborted move has not ended yet"
    );
    catalog.apply_ok(abort(second.move_id));
    assert_eq!(moving(&catalog), None);
    assert_eq!(catalog.group(from).shards, 1);
    // Once the seal is reported, the move cannot be aborted.
    catalog.apply_ok(plan());
    let third = moving(&catalog).unwrap();
    catalog.form(third.to_group);
    catalog.apply_ok(sealed(third.move_id));
    for back in [abort(third.move_id), give_up(third.move_id)] {
        let rejection = catalog.apply_rejected(back);
        assert!(
            rejection.to_string().contains("can no longer be aborted"),
            "{rejection}"
        );
    }
}
