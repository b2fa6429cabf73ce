//! Checks TTLs and delete markers against a model.

use std::assert_matches;
use std::collections::BTreeSet;

use mainstem::machine::{GroupOutcome, MirrorOutcome};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::{Sequence, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use mainstem_core::wire::v1::{DiscardPolicy, Limits};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::support::SHARD;
use crate::support::replica::Replica;

const MARKER: &str = "Mainstem-Marker-Reason";

/// A message in the model.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ModelMessage {
    sequence: u64,
    subject: String,
    stamped: u64,
    due: Option<u64>,
    is_marker: bool,
}

/// Builds a publish item from subjects and TTLs, as the receiving node would.
fn item(messages: &[(String, Option<u64>)]) -> pb::PublishItem {
    let mut builder = BatchBuilder::new();
    let mut instructions = pb::Instructions::default();
    for ((subject, ttl), position) in messages.iter().zip(0..) {
        let fields = RecordFields {
            subject,
            payload: b"something",
            ..RecordFields::default()
        };
        builder.push(&fields).unwrap();
        let Some(ttl_us) = *ttl else { continue };
        match instructions.ttls.iter_mut().find(|ttl| ttl.ttl_us == ttl_us) {
            Some(ttl) => ttl.runs.extend([position, 1]),
            None => instructions.ttls.push(pb::TimeToLive {
                ttl_us,
                runs: vec![position, 1],
            }),
        }
    }
    pb::PublishItem {
        batch: builder.build(Codec::Lz4).unwrap(),
        instructions: Some(instructions),
        ..pb::PublishItem::default()
    }
}

/// Returns the sequence and subject of each retained message, and whether it is a marker.
fn retained(replica: &Replica) -> Vec<(u64, String, bool)> {
    replica.store.retained_as(replica.shard().floor(), |sequence, record| {
        (
            sequence,
            record.subject.to_owned(),
            record.headers.get(MARKER).is_some(),
        )
    })
}

struct Scenario {
    rng: StdRng,
    replica: Replica,
    config: pb::ShardConfig,
    model: Vec<ModelMessage>,
    now: u64,
}

impl Scenario {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let config = pb::ShardConfig {
            limits: Some(Limits {
                max_age_us: rng.random_bool(0.4).then(|| rng.random_range(20..200)),
                ..Limits::default()
            }),
            max_per_subject: if rng.random_bool(0.5) {
                rng.random_range(1..4)
            } else {
                0
            },
            allow_ttl: true,
            delete_marker_ttl_us: if rng.random_bool(0.7) {
                rng.random_range(10..80)
            } else {
                0
            },
            trim_batches_max: rng.random_bool(0.6).then(|| rng.random_range(1..9)),
            ..pb::ShardConfig::default()
        };
        let mut replica = Replica::new(config.clone());
        replica.level = 2 + (seed % 2) as u32;
        Self {
            replica,
            rng,
            config,
            model: Vec::new(),
            now: 1,
        }
    }

    fn publish(&mut self) {
        let mut next = self.replica.shard().tail().get();
        let mut items = Vec::new();
        for _ in 0..self.rng.random_range(1..4) {
            let messages: Vec<(String, Option<u64>)> = (0..self.rng.random_range(1..8))
                .map(|_| {
                    let subject = format!("s.{}", self.rng.random_range(0..6));
                    let ttl = self.rng.random_bool(0.7).then(|| self.rng.random_range(1..12) * 10);
                    (subject, ttl)
                })
                .collect();
            for (subject, ttl) in &messages {
                self.model.push(ModelMessage {
                    sequence: next,
                    subject: subject.clone(),
                    stamped: self.now,
                    due: ttl.map(|ttl| self.now + ttl),
                    is_marker: false,
                });
                next += 1;
            }
            items.push(item(&messages));
        }
        self.replica.publish_items(self.now, items);
        self.keep_newest();
    }

    fn keep_newest(&mut self) {
        let max = self.config.max_per_subject as usize;
        if max > 0 {
            let all = self.model.clone();
            self.model.retain(|known| {
                let newer = |other: &&ModelMessage| other.subject == known.subject && other.sequence > known.sequence;
                all.iter().filter(newer).count() < max
            });
        }
    }

    fn expire(&mut self) {
        let tail = self.replica.shard().tail().get();
        self.replica.expire(self.now, &[]);
        let age = self.config.limits.unwrap().max_age_us;
        let is_over = |known: &ModelMessage| {
            known.due.is_some_and(|due| due <= self.now) || age.is_some_and(|age| known.stamped + age <= self.now)
        };
        let (gone, left): (Vec<ModelMessage>, Vec<ModelMessage>) = self.model.drain(..).partition(is_over);
        self.model = left;
        let with_value = |all: &[ModelMessage]| -> BTreeSet<String> {
            let values = all.iter().filter(|known| !known.is_marker);
            values.map(|known| known.subject.clone()).collect()
        };
        let mut expected = &with_value(&gone) - &with_value(&self.model);
        if self.config.delete_marker_ttl_us == 0 {
            expected.clear();
        }
        let new: Vec<_> = retained(&self.replica)
            .into_iter()
            .filter(|(at, ..)| *at >= tail)
            .collect();
        assert_eq!(
            new.len(),
            expected.len(),
            "one marker for each subject: {new:?}, {expected:?}"
        );
        for (sequence, subject, is_marker) in new {
            assert!(is_marker && expected.contains(&subject), "{subject}");
            self.model.push(ModelMessage {
                sequence,
                subject,
                stamped: self.now,
                due: Some(self.now + self.config.delete_marker_ttl_us),
                is_marker,
            });
        }
        self.keep_newest();
    }

    fn check(&self) {
        let known = self.model.iter();
        let expected: Vec<_> = known.map(|k| (k.sequence, k.subject.clone(), k.is_marker)).collect();
        assert_eq!(retained(&self.replica), expected);
        assert_eq!(self.replica.shard().messages(), expected.len() as u64);
        let next = self.model.iter().filter_map(|known| known.due).min();
        // The shard's deadline can be earlier than the model's, because its messages may already be deleted. It must
        // never be later.
        let due = self.replica.shard().due().timed.map(TimeUs::get);
        assert!(
            next.is_none_or(|next| due.is_some_and(|due| due <= next)),
            "{next:?} {due:?}"
        );
    }
}

#[test]
fn messages_expire_at_their_deadline() {
    for seed in crate::support::seeds(300) {
        let mut story = Scenario::new(seed);
        for _ in 0..60 {
            story.now += story.rng.random_range(0..15);
            match story.rng.random_range(0..10) {
                0..6 => story.publish(),
                6..9 => story.expire(),
                _ => story.replica.restart(),
            }
            story.check();
        }
        // Eventually all messages with a TTL are deleted, and the index is empty.
        for _ in 0..3 {
            story.now += 1_000;
            story.expire();
            story.check();
        }
        assert!(story.model.iter().all(|known| known.due.is_none()), "seed {seed}");
        assert!(story.replica.store.0.borrow().due.is_empty(), "seed {seed}");
    }
}

fn allowing() -> pb::ShardConfig {
    pb::ShardConfig {
        allow_ttl: true,
        ..pb::ShardConfig::default()
    }
}

fn message(subject: &str, ttl: u64) -> (String, Option<u64>) {
    (subject.to_owned(), Some(ttl))
}

#[test]
fn message_stamped_by_slow_clock_keeps_full_ttl() {
    let mut replica = Replica::new(allowing());
    // The correction moves one deadline onto the other.
    let messages = [message("a", 100), message("b", 1_100), message("a", 100)];
    replica.publish_items(50, vec![item(&messages)]);
    let early = [pb::EarlyStamp {
        from_us: 40,
        until_us: 60,
        by_us: 1_000,
    }];
    replica.expire(1_149, &early);
    assert_eq!(
        replica.shard().messages(),
        3,
        "without the correction, two messages would expire at 150"
    );
    replica.restart();
    assert_eq!(replica.shard().due().timed, Some(TimeUs::new(1_150)));
    replica.expire(1_150, &early);
    assert_eq!(retained(&replica), [(2, "b".to_owned(), false)]);
    replica.expire(2_149, &early);
    assert_eq!(replica.shard().messages(), 1);
    replica.expire(2_150, &early);
    assert_eq!((replica.shard().messages(), replica.shard().due().timed), (0, None));
}

#[test]
fn full_stream_still_stores_markers() {
    let limits = |max_messages| {
        Some(Limits {
            discard: DiscardPolicy::New.into(),
            max_messages: Some(max_messages),
            ..Limits::default()
        })
    };
    let mut replica = Replica::new(pb::ShardConfig {
        limits: limits(2),
        delete_marker_ttl_us: 1_000,
        ..allowing()
    });
    replica.publish_items(5, vec![item(&[message("a", 10), ("b".to_owned(), None)])]);
    update(&mut replica, 1, |config| config.limits = limits(1));
    replica.expire(100, &[]);
    assert_eq!(
        retained(&replica),
        [(2, "b".to_owned(), false), (3, "a".to_owned(), true)]
    );
}

#[test]
fn ttl_expiry_pauses_while_disallowed() {
    let mut replica = Replica::new(pb::ShardConfig::default());
    let outcomes = replica.publish_items(5, vec![item(&[message("a", 10)])]);
    // The receiving node has newer settings than the shard, so it retries.
    assert!(format!("{outcomes:?}").contains("StreamChanged"), "{outcomes:?}");
    update(&mut replica, 1, |config| config.allow_ttl = true);
    replica.publish_items(5, vec![item(&[message("a", 10)])]);
    update(&mut replica, 2, |config| config.allow_ttl = false);
    replica.expire(1_000, &[]);
    assert_eq!((replica.shard().messages(), replica.shard().due().timed), (1, None));
    update(&mut replica, 3, |config| config.allow_ttl = true);
    replica.expire(1_000, &[]);
    assert_eq!(replica.shard().messages(), 0);
}

#[test]
fn sealed_stream_does_not_expire_ttls() {
    let mut replica = Replica::new(allowing());
    replica.publish_items(5, vec![item(&[message("a", 10)])]);
    update(&mut replica, 1, |config| config.sealed = true);
    assert_eq!(replica.shard().due().timed, None);
    replica.expire(1_000, &[]);
    replica.restart();
    replica.expire(2_000, &[]);
    assert_eq!(replica.shard().messages(), 1);
}

fn update(replica: &mut Replica, revision: u64, change: impl FnOnce(&mut pb::ShardConfig)) {
    let mut config = replica.shard().config().clone();
    change(&mut config);
    replica.apply(Op::UpdateShard(pb::UpdateShard {
        shard_id: SHARD.get(),
        revision,
        config: Some(config),
        rescued_revision: 0,
    }));
}

#[test]
fn mirror_expires_ttls_only_after_promotion() {
    let mut origin = Replica::new(allowing());
    let sent = item(&[message("a", 100), ("b".to_owned(), None)]);
    origin.publish_items(10, vec![sent.clone()]);
    let follows = pb::ShardConfig {
        follows: true,
        ..allowing()
    };
    let mut mirror = Replica::new(follows);
    let batch = origin.store.0.borrow().batches[&Sequence::FIRST].clone();
    let outcome = mirror.apply(Op::Mirror(pb::Mirror {
        shard_id: SHARD.get(),
        clock_us: 10,
        floor: 1,
        batches: vec![pb::MirroredBatch {
            instructions: sent.instructions,
            ..crate::support::copies::mirrored(&batch, vec![])
        }],
        ..pb::Mirror::default()
    }));
    assert_matches!(outcome, GroupOutcome::Mirrored(MirrorOutcome::Stored { .. }));
    assert_eq!(mirror.shard().due().timed, None, "a mirror has no deadlines of its own");
    mirror.expire(1_000, &[]);
    assert_eq!(mirror.shard().messages(), 2);
    mirror.apply(Op::UpdateShard(pb::UpdateShard {
        shard_id: SHARD.get(),
        revision: 1,
        config: Some(pb::ShardConfig {
            follows: false,
            epoch_mark: 7,
            ..mirror.shard().config().clone()
        }),
        rescued_revision: 0,
    }));
    mirror.expire(109, &[]);
    assert_eq!(mirror.shard().messages(), 2);
    mirror.expire(110, &[]);
    assert_eq!(retained(&mirror), [(2, "b".to_owned(), false)]);
}

/// An old message pins the floor while a key is rewritten many times. Looking up the key must not have to skip all its
/// former values.
#[test]
fn replaced_and_expired_messages_leave_no_postings() {
    for max_per_subject in [0, 1, 3] {
        let mut replica = Replica::new(pb::ShardConfig {
            max_per_subject,
            ..allowing()
        });
        replica.publish_items(1, vec![item(&[("old".to_owned(), None)])]);
        for time in 2..200 {
            replica.publish_items(time, vec![item(&[message("key", 10)])]);
            replica.expire(time, &[]);
        }
        let postings = |replica: &Replica| replica.store.0.borrow().postings.len();
        assert!(postings(&replica) <= 12, "{}", postings(&replica));
        replica.expire(1_000, &[]);
        assert_eq!(
            (replica.shard().messages(), postings(&replica)),
            (1, 1),
            "{max_per_subject}"
        );
    }
}
