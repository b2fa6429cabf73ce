//! Tests of the group protocols, without a server.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use proptest::prelude::*;

use super::classic::{GATHER_DELAY, Join};
use super::incremental::{JOINING, LEAVING, Partitions};
use super::state::{Caller, Group, state_name};
use super::subscriptions;
use crate::error::{Code, Result};
use crate::wire::internal as pb;

fn caller(id: &str) -> Caller<'_> {
    Caller { id, instance: None }
}

fn join(group: &mut Group, id: &str, instance: Option<&str>) -> Result<()> {
    let member = pb::KafkaMember {
        instance_id: instance.map(str::to_owned),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 30_000,
        protocols: vec![pb::KafkaProtocol {
            name: "range".into(),
            metadata: Bytes::new(),
        }],
        ..Default::default()
    };
    group.join(Join {
        id,
        is_new: !group.record.members.contains_key(id),
        can_repeat: false,
        protocol_type: "consumer",
        member,
    })
}

fn pass(group: &mut Group, seconds: u64) {
    group.now += Duration::from_secs(seconds);
    group.tick();
}

/// Returns a group in generation 1, with the leader `a` and the static member `b`.
fn stable() -> Group {
    let mut group = Group::new(Default::default(), 0, Instant::now());
    join(&mut group, "a", None).unwrap();
    join(&mut group, "b", Some("host")).unwrap();
    pass(&mut group, GATHER_DELAY.as_secs());
    assert_eq!(group.assignment(caller("b"), 1), Ok(None));
    assert_eq!(
        group.check_commit(caller("b"), 1),
        Err(Code::RebalanceInProgress.into())
    );
    group.sync(caller("a"), 1, |id| Some(id.to_owned().into())).unwrap();
    group
}

#[test]
fn new_coordinator_keeps_the_generation_and_restarts_the_sessions() {
    let old = stable();
    let mut group = Group::new(old.record, 7, old.now + Duration::from_secs(60));
    pass(&mut group, 9);
    assert_eq!(group.check_commit(caller("a"), 1), Ok(7));
    assert!(!group.is_dirty);
    pass(&mut group, 1);
    assert_eq!(group.heartbeat(caller("a"), 1), Err(Code::RebalanceInProgress.into()));
    assert_eq!(group.check_commit(caller("b"), 1), Err(Code::UnknownMemberId.into()));
    assert_eq!(group.check_commit(caller(""), -1), Err(Code::UnknownMemberId.into()));
}

#[test]
fn restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    let mut group = stable();
    group.is_dirty = false;
    join(&mut group, "b2", Some("host")).unwrap();
    assert!(group.is_dirty);
    assert_eq!(group.assignment(caller("b2"), 1), Ok(Some("b".into())));
    assert_eq!(
        group.heartbeat(
            Caller {
                id: "b",
                instance: Some("host")
            },
            1
        ),
        Err(Code::FencedInstanceId.into())
    );
}

#[test]
fn member_that_only_sends_heartbeats_cannot_block_a_rebalance() {
    for (rejoins, state) in [(false, "CompletingRebalance"), (true, "PreparingRebalance")] {
        let mut group = stable();
        group
            .leave(Caller {
                id: "",
                instance: Some("host"),
            })
            .unwrap();
        join(&mut group, "c", None).unwrap();
        if rejoins {
            join(&mut group, "a", None).unwrap();
            group.sync(caller("c"), 2, |_| None).unwrap();
        }
        for _ in 0..6 {
            assert_eq!(group.record.members.len(), 2);
            let _ = group.heartbeat(caller("a"), group.record.generation);
            pass(&mut group, 5);
        }
        assert_eq!(
            (group.ids_where(|_, _| true), state_name(&group.record)),
            (vec!["c".into()], state)
        );
    }
}

#[test]
fn new_topic_is_shared_at_once() {
    let mut group = Group::new(Default::default(), 0, Instant::now());
    for id in ["a", "b"] {
        group.reconcile(caller(id), JOINING, None, |_| Ok(())).unwrap();
    }
    let notice = |member: &mut pb::KafkaMember| {
        member.matched.push(pb::KafkaTopic {
            partitions: 4,
            ..Default::default()
        });
        Ok(())
    };
    group.reconcile(caller("a"), 1, None, notice).unwrap();
    assert_eq!(group.record.members["a"].assigned.len(), 2);
}

#[test]
fn equal_subscriptions_count_once() {
    let topics = |prefix: &str| Vec::from_iter((0..300).map(|number| format!("{prefix}-{number:060}")));
    let admitted = |shares_subscriptions, prefix_of: fn(usize) -> usize| {
        let mut group = Group::new(Default::default(), 0, Instant::now());
        group.shares_subscriptions = shares_subscriptions;
        for number in 0..130 {
            let _ = group.reconcile(caller(&number.to_string()), JOINING, None, |member| {
                member.topics = topics(&prefix_of(number).to_string());
                Ok(())
            });
        }
        group.record
    };
    assert!(admitted(false, |number| number % 2).members.len() < 120);
    assert!(admitted(true, |number| number).members.len() < 120);
    let record = admitted(true, |number| number % 2);
    assert_eq!(record.members.len(), 130);
    let stored = subscriptions::share(&record);
    assert!(prost::Message::encoded_len(&stored) < 50_000);
    assert_eq!(subscriptions::expand(stored), Some(record));
}

proptest! {
    /// Members join, leave and lose responses, and the coordinator moves.
    #[test]
    fn partition_never_has_two_owners(steps in prop::collection::vec((0..4usize, 0..8u8), 0..40), assignor in "uniform|range") {
        let mut group = Group::new(Default::default(), 0, Instant::now());
        let (mut stored, mut clients) = (group.record.clone(), BTreeMap::<&str, (i32, Partitions)>::new());
        for (index, event) in steps.into_iter().chain((0..24).map(|turn| (turn % 4, 7))) {
            let id = ["a", "b", "c", "d"][index];
            let (epoch, owned) = clients.remove(id).unwrap_or((JOINING, Partitions::new()));
            let result = group.reconcile(caller(id), if event == 0 { LEAVING } else { epoch }, Some(&owned), |member| {
                let topic = |id: &'static str| pb::KafkaTopic { id: id.into(), name: id.into(), partitions: 5 };
                (member.matched, member.assignor) = (vec![topic("x"), topic("y")], assignor.clone());
                Ok(())
            });
            if std::mem::take(&mut group.is_dirty) {
                stored = group.record.clone();
            }
            if let (Ok(()), Some(member)) = (result, group.record.members.get(id)) {
                let received = (member.epoch, member.assigned.iter().cloned().collect());
                clients.insert(id, if event == 1 { (epoch, owned) } else { received });
            }
            if event == 2 {
                group = Group::new(stored.clone(), 0, group.now);
            }
            let owned = Vec::from_iter(clients.values().flat_map(|(_, owned)| owned.clone()));
            prop_assert_eq!(owned.len(), Partitions::from_iter(owned.clone()).len());
        }
        let mut loads = Vec::from_iter(clients.values().map(|(_, owned)| owned.len()));
        loads.sort_unstable();
        prop_assert_eq!(loads, if assignor == "range" { [2, 2, 2, 4] } else { [2, 2, 3, 3] });
        prop_assert_eq!(state_name(&group.record), "Stable");
    }
}
