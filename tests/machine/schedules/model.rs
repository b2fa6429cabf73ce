//! Checks scheduled messages against a model over random histories.

use mainstem::machine::{GroupOutcome, Timing};
use mainstem::model::{Sequence, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, group_command::Op};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{AT, Sent, after, allowing, named, publish, retained, sent};
use crate::support::SHARD;
use crate::support::replica::Replica;

/// A message in the model.
#[derive(Debug, Clone)]
struct ModelMessage {
    sequence: u64,
    message: Sent,
    stamped: u64,
    due: Option<u64>,
}

struct Scenario {
    rng: StdRng,
    replica: Replica,
    model: Vec<ModelMessage>,
    now: u64,
    sent: u64,
}

impl Scenario {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let config = pb::ShardConfig {
            trim_batches_max: rng.random_bool(0.6).then(|| rng.random_range(1..9)),
            ..allowing()
        };
        Self {
            replica: Replica::new(config),
            rng,
            model: Vec::new(),
            now: 1,
            sent: 0,
        }
    }

    fn message(&mut self) -> Sent {
        self.sent += 1;
        let payload = self.sent.to_string();
        let time = self.rng.random_range(0..12) * 10;
        let name = format!("name.{}", self.rng.random_range(0..4));
        match self.rng.random_range(0..10) {
            0..2 => sent(&name, &payload, None),
            2..5 => sent("later", &payload, after(time)),
            5..7 => sent(
                "later",
                &payload,
                Some(Timing {
                    at_us: Some(self.now + time),
                    ..AT
                }),
            ),
            7..9 => named(&name, &payload, Timing { after_us: time, ..AT }),
            _ => named(
                &name,
                &payload,
                Timing {
                    after_us: 10 + time,
                    repeats: true,
                    ..AT
                },
            ),
        }
    }

    fn last_of(&self, subject: &str) -> Option<&ModelMessage> {
        self.model
            .iter()
            .filter(|known| known.message.subject == subject)
            .max_by_key(|known| known.sequence)
    }

    fn publish(&mut self) {
        let tail = self.replica.shard().tail().get();
        let messages: Vec<Sent> = (0..self.rng.random_range(1..8)).map(|_| self.message()).collect();
        publish(&mut self.replica, self.now, &messages);
        let before = self.model.clone();
        for (next, message) in (tail..).zip(&messages) {
            let is_named = |message: &Sent| message.target.is_some();
            let mut later = messages
                .iter()
                .filter(|other| other.subject == message.subject && is_named(other));
            let is_replaced = is_named(message) && later.next_back() != Some(message);
            if is_named(message) {
                let last = before.iter().filter(|known| known.message.subject == message.subject);
                let last = last
                    .max_by_key(|known| known.sequence)
                    .filter(|last| is_named(&last.message));
                let last = last.map(|last| last.sequence);
                self.model.retain(|known| Some(known.sequence) != last);
            }
            let due = message.wait.map(|wait| wait.at_us.unwrap_or(self.now + wait.after_us));
            if !is_replaced {
                self.model.push(ModelMessage {
                    sequence: next,
                    message: message.clone(),
                    stamped: self.now,
                    due,
                });
            }
        }
    }

    fn purge(&mut self) {
        let mut purge = pb::Purge {
            shard_id: SHARD.get(),
            ..pb::Purge::default()
        };
        let Some(one) = self.model.choose(&mut self.rng).cloned() else {
            return;
        };
        if self.rng.random_bool(0.7) {
            purge.only_sequence = Some(one.sequence);
            self.model.retain(|known| known.sequence != one.sequence);
        } else {
            purge.filter = one.message.subject.clone();
            self.model.retain(|known| known.message.subject != one.message.subject);
        }
        let mut next = Some(purge);
        while let Some(purge) = next {
            let outcome = self.replica.apply(Op::Purge(purge));
            let GroupOutcome::Purged(Ok(outcome)) = outcome else {
                panic!("{outcome:?}")
            };
            next = outcome.next;
        }
    }

    fn expire(&mut self) {
        let tail = self.replica.shard().tail().get();
        self.replica.expire(self.now, &[]);
        let (now, mut expected, mut left) = (self.now, Vec::new(), Vec::new());
        for mut known in self.model.clone() {
            let Some(wait) = known.message.wait.filter(|_| known.due.is_some_and(|due| due <= now)) else {
                left.push(known);
                continue;
            };
            let subject = known
                .message
                .target
                .clone()
                .unwrap_or_else(|| known.message.subject.clone());
            let last = self.last_of(&known.message.subject).map(|last| last.sequence);
            if wait.replaces && last != Some(known.sequence) {
                continue;
            }
            expected.push((subject, known.message.payload.clone()));
            if wait.repeats {
                let passed = (now - known.stamped) / wait.after_us;
                known.due = Some(known.stamped + (passed + 1) * wait.after_us);
                left.push(known);
            }
        }
        self.model = left;
        let new = retained(&self.replica).into_iter().filter(|(at, ..)| *at >= tail);
        let mut new: Vec<_> = new
            .map(|(sequence, subject, payload, waits)| {
                assert!(!waits);
                self.model.push(ModelMessage {
                    sequence,
                    message: sent(&subject, &payload, None),
                    stamped: now,
                    due: None,
                });
                (subject, payload)
            })
            .collect();
        new.sort();
        expected.sort();
        assert_eq!(new, expected, "each message is delivered once, when it is due");
    }

    fn check(&self) {
        let known = self.model.iter().map(|known| {
            let message = known.message.clone();
            (known.sequence, message.subject, message.payload, message.wait.is_some())
        });
        let mut expected: Vec<_> = known.collect();
        expected.sort();
        assert_eq!(retained(&self.replica), expected);
        assert_eq!(self.replica.shard().messages(), expected.len() as u64);
        for subject in (0..4).map(|n| format!("name.{n}")).chain(["later".to_owned()]) {
            let last = self
                .replica
                .shard()
                .last_by_subject(&self.replica.store, &subject)
                .unwrap();
            let expected = self.last_of(&subject).map(|last| last.sequence);
            assert_eq!(last.map(Sequence::get), expected, "{subject}");
        }
        let next = self.model.iter().filter_map(|known| known.due).min();
        let due = self.replica.shard().due().timed.map(TimeUs::get);
        assert!(
            next.is_none_or(|next| due.is_some_and(|due| due <= next)),
            "{next:?} {due:?}"
        );
    }
}

#[test]
fn each_message_is_delivered_once_when_due() {
    for seed in crate::support::seeds(300) {
        let mut story = Scenario::new(seed);
        for _ in 0..60 {
            story.now += story.rng.random_range(0..15);
            match story.rng.random_range(0..10) {
                0..5 => story.publish(),
                5 => story.purge(),
                6..9 => story.expire(),
                _ => story.replica.restart(),
            }
            story.check();
        }
        story.now += 1_000;
        story.expire();
        story.check();
        let repeats = |known: &ModelMessage| known.message.wait.is_some_and(|wait| wait.repeats);
        assert!(
            story.model.iter().all(|known| known.due.is_none() || repeats(known)),
            "seed {seed}"
        );
    }
}
