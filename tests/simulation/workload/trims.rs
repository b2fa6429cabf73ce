//! Message removal by subject, sequence, age and changing limits.
//!
//! Each entry examines only a few batches, so most removals span several entries, with restarts and leader changes in
//! between.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem::machine::{FEATURE_LEVEL, GroupOutcome, ItemOutcome};
use mainstem::model::batch::{BatchBuilder, Codec, RecordFields};
use mainstem::model::{GroupId, ShardId};
use mainstem::raft::Applied;
use mainstem_core::wire::internal as pb;
use mainstem_core::wire::v1::{DiscardPolicy, Limits};
use pb::group_command::Op;
use prost::Message as _;

use crate::env::net::MS;
use crate::invariants::{Verdict, violation};
use crate::requests::{Request, Response};
use crate::rng::Rng;
use crate::world::{Event, Planted, Requester, World};

/// Maximum number of batches that one entry examines.
const BATCHES: u32 = 3;
const SUBJECTS: [&str; 3] = ["old", "new.a", "new.b"];

/// The workload's state for one shard.
#[derive(Debug, Default)]
struct Trimmed {
    waiting: bool,
    /// The operation that continues the last removal.
    next: Option<Op>,
    /// The tail as of the last response.
    tail: u64,
    revision: u64,
}

#[derive(Debug, Default)]
pub struct Trims {
    shards: BTreeMap<ShardId, Trimmed>,
    /// Number of removals that needed another entry.
    pub continued: u64,
}

/// Returns the id of the group's shard for this workload.
fn shard_of(group: GroupId) -> ShardId {
    ShardId::new(group.get() * 10 + 4)
}

fn config(shard: ShardId, rng: &mut Rng) -> pb::ShardConfig {
    pb::ShardConfig {
        stream_id: format!("{:032x}", shard.get()),
        subject_in_one_shard: true,
        limits: Some(Limits {
            max_age_us: rng.one_in(2).then(|| rng.range(500, 5_000) * 1_000),
            max_messages: rng.one_in(2).then(|| rng.range(1, 60)),
            discard: if rng.one_in(2) {
                DiscardPolicy::New as i32
            } else {
                DiscardPolicy::Old as i32
            },
            ..Limits::default()
        }),
        duplicate_window_us: rng.range(0, 2) * 1_000_000,
        duplicate_ids_max: 1_000,
        trim_batches_max: Some(BATCHES),
        ..pb::ShardConfig::default()
    }
}

fn batch(rng: &mut Rng) -> Bytes {
    let id = format!("id{}", rng.range(0, 500));
    let mut builder = BatchBuilder::new();
    for _ in 0..rng.range(1, 4) {
        let fields = RecordFields {
            subject: rng.pick::<&str>(&SUBJECTS),
            message_id: rng.one_in(4).then_some(id.as_str()),
            payload: b"gone soon",
            ..RecordFields::default()
        };
        builder.push(&fields).expect("the record is within the limits");
    }
    builder.build(Codec::None).expect("the batch is not empty")
}

/// Returns a random operation on a shard.
fn random_op(shard: ShardId, known: &mut Trimmed, now_us: u64, rng: &mut Rng) -> Op {
    let purge = |filter: &str| pb::Purge {
        shard_id: shard.get(),
        filter: filter.into(),
        ..pb::Purge::default()
    };
    match rng.range(0, 12) {
        0 => Op::Purge(purge(rng.pick::<&str>(&SUBJECTS))),
        1 => Op::Purge(pb::Purge {
            before_sequence: Some(known.tail.saturating_sub(rng.range(0, 30))),
            ..purge("")
        }),
        2 => Op::Purge(pb::Purge {
            keep: Some(rng.range(0, 10)),
            ..purge(rng.pick::<&str>(&["new.*", ""]))
        }),
        3..=4 => Op::Expire(pb::Expire {
            shard_id: shard.get(),
            time_us: now_us,
            ..pb::Expire::default()
        }),
        5 => {
            known.revision += 1;
            Op::UpdateShard(pb::UpdateShard {
                shard_id: shard.get(),
                config: Some(config(shard, rng)),
                revision: known.revision,
                rescued_revision: 0,
            })
        }
        _ => {
            let count = rng.range(1, 9);
            let item = |_| pb::PublishItem {
                batch: batch(rng),
                ..pb::PublishItem::default()
            };
            Op::Publish(pb::Publish {
                shard_id: shard.get(),
                time_us: now_us,
                items: (0..count).map(item).collect(),
                ..pb::Publish::default()
            })
        }
    }
}

impl World {
    /// Advances each shard and schedules the next step.
    pub fn step_trims(&mut self) -> Verdict {
        let next = self.now + self.rng.range(2, 40) * MS;
        self.at(next, Event::Trim);
        if self.quiet {
            return Ok(());
        }
        let now_us = 1_750_000_000_000_000 + self.now / 1_000;
        for (group, _) in self.scenario.groups.clone() {
            let shard = shard_of(group);
            let owner = self.catalog.owners.get(&shard).copied().unwrap_or(group);
            let Some(leader) = self.leader(owner) else { continue };
            let known = self.trims.shards.entry(shard).or_default();
            if known.waiting {
                continue;
            }
            let op = match known.next.take() {
                Some(next) => next,
                None if self.shards.contains(&shard) => random_op(shard, known, now_us, &mut self.rng),
                None => Op::CreateShard(pb::CreateShard {
                    shard_id: shard.get(),
                    config: Some(config(shard, &mut self.rng)),
                }),
            };
            let command = pb::GroupCommand {
                // At feature level 1, reading an uncached oldest batch counts against the limit.
                feature_level: match self.scenario.planted {
                    Some(Planted::CachedHeads) => 1,
                    Some(_) | None => FEATURE_LEVEL,
                },
                op: Some(op),
            };
            // Set this first, because the response may arrive immediately.
            self.set_waiting(shard, true);
            let ask = Request::Propose(command.encode_to_vec().into());
            if self
                .request(leader, owner, ask, Requester::Trim(shard, group))?
                .is_none()
            {
                self.set_waiting(shard, false);
            }
        }
        Ok(())
    }

    fn set_waiting(&mut self, shard: ShardId, waiting: bool) {
        self.trims.shards.entry(shard).or_default().waiting = waiting;
    }

    /// Handles the response to an operation.
    pub fn on_trim_reply(&mut self, shard: ShardId, group: GroupId, reply: &Response) -> Verdict {
        self.set_waiting(shard, false);
        // Do not continue a removal whose outcome is unknown.
        let Response::Applied(_, _, Applied::Command(outcome)) = reply else {
            return Ok(());
        };
        let known = self.trims.shards.entry(shard).or_default();
        match outcome {
            GroupOutcome::Created { .. } => {
                self.shards.insert(shard);
                self.catalog.owners.entry(shard).or_insert(group);
            }
            GroupOutcome::Published(items) => {
                for item in items {
                    if let ItemOutcome::Stored(stored) = item {
                        known.tail = stored.tail.get();
                    }
                }
            }
            GroupOutcome::Purged(Ok(purged)) => known.next = purged.next.clone().map(Op::Purge),
            GroupOutcome::Expired(expired) if expired.more => {
                known.next = Some(Op::Expire(pb::Expire {
                    shard_id: shard.get(),
                    time_us: 1_750_000_000_000_000 + self.now / 1_000,
                    ..pb::Expire::default()
                }));
            }
            GroupOutcome::Expired(_)
            | GroupOutcome::Updated(_)
            | GroupOutcome::Moved { .. }
            | GroupOutcome::NoShard => {}
            other => return Err(violation("a response matches its request", format!("{other:?}"))),
        }
        self.trims.continued += u64::from(known.next.is_some());
        Ok(())
    }
}
