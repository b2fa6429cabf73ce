//! Neither an ordinary message nor the age limit ends a named schedule.

use mainstem::machine::PublishRejection;
use mainstem::model::schedule::{SCHEDULE, TARGET};

use super::*;

const SECOND: u64 = 1_000_000;
const REPEATING: Timing = Timing {
    after_us: 2 * SECOND,
    repeats: true,
    replaces: true,
    ..AT
};

fn replica(level: u32, max_age_us: Option<u64>) -> Replica {
    let mut replica = Replica::new(pb::ShardConfig {
        limits: Some(Limits {
            max_age_us,
            ..Limits::default()
        }),
        ..allowing()
    });
    replica.level = level;
    replica
}

#[test]
fn ordinary_message_on_the_name_of_a_schedule_is_rejected() {
    let full = |position| {
        let divisible = false;
        ItemOutcome::Rejected(PublishRejection::SubjectFull { position, divisible })
    };
    let mut replica = replica(7, None);
    let (schedule, other) = (named("timer", "tick", REPEATING), sent("other", "a", None));
    let ordinary = sent("timer", "b", None);
    assert_eq!(
        publish(&mut replica, 1, &[schedule.clone(), ordinary.clone()]),
        [full(1)]
    );
    let outcomes = replica.publish_items(1, vec![item(&[schedule]), item(std::slice::from_ref(&ordinary))]);
    assert_eq!(outcomes[1], full(0));
    assert_eq!(publish(&mut replica, 2, &[other, ordinary.clone()]), [full(1)]);
    assert_matches!(
        publish(&mut replica, 3, &[named("timer", "tock", REPEATING)])[..],
        [ItemOutcome::Stored(_)]
    );
    replica.expire(3 * SECOND, &[]);
    assert_eq!(delivered(&replica), [("target".to_owned(), "tock".to_owned())]);
    let from_nats = pb::PublishItem {
        is_jetstream: true,
        ..item(&[ordinary])
    };
    assert_matches!(
        replica.publish_items(3 * SECOND, vec![from_nats])[..],
        [ItemOutcome::Stored(_)]
    );
}

/// Schedules a message every two seconds, from second 100, in a shard with an age limit of five.
fn aging(level: u32, owner: Option<pb::ScheduleOwner>) -> Replica {
    let mut replica = replica(level, Some(5 * SECOND));
    let mut builder = BatchBuilder::new();
    let fields = RecordFields {
        subject: "timer",
        headers: &[(SCHEDULE, b"every 2s"), (TARGET, b"target")],
        ..RecordFields::default()
    };
    builder.push(&fields).unwrap();
    let mut schedule = pb::PublishItem {
        batch: builder.build(Codec::None).unwrap(),
        ..item(&[named("timer", "tick", REPEATING)])
    };
    schedule.instructions.as_mut().unwrap().schedules[0].owner = owner;
    replica.publish_items(100 * SECOND, vec![schedule]);
    replica
}

/// Returns the seconds after its publish at which such a schedule is delivered.
fn deliveries(level: u32, seconds: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let mut replica = aging(level, None);
    let mut times = Vec::new();
    for second in seconds {
        let tail = replica.shard().tail();
        replica.expire((100 + second) * SECOND, &[]);
        replica.restart();
        let mut stored = replica.store.retained(replica.shard().floor());
        assert!(stored.iter().filter(|(_, subject)| subject == "timer").count() <= 1);
        stored.retain(|(sequence, subject)| *sequence >= tail.get() && subject == "target");
        times.extend(stored.iter().map(|_| second));
    }
    times
}

#[test]
fn repeating_schedule_outlasts_the_age_limit_and_keeps_its_times() {
    assert_eq!(deliveries(6, 1..=24), [2, 4]);
    assert_eq!(deliveries(7, 1..=24), Vec::from_iter((2..=24).step_by(2)));
    assert_eq!(
        deliveries(7, [2, 61, 62, 63, 64]),
        [2, 61, 62, 64],
        "an outage is longer than the limit"
    );
}

#[test]
fn renewed_schedule_keeps_its_owner() {
    let mut replica = aging(7, Some(pb::ScheduleOwner::default()));
    replica.expire(105 * SECOND, &[]);
    let tail = replica.shard().tail();
    replica.apply(Op::Expire(pb::Expire {
        shard_id: SHARD.get(),
        time_us: 106 * SECOND,
        due_us: 106 * SECOND,
        rights: Some(pb::ScheduleRights {
            allowed: Vec::new(),
            denied: vec![tail.get() - 1],
        }),
        ..pb::Expire::default()
    }));
    assert_eq!(
        (tail.get(), replica.shard().tail()),
        (4, tail),
        "the delivery is skipped"
    );
}
