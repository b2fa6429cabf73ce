//! The invariants of the simulation. A ledger holds every message that any cluster has acknowledged, and each shard is
//! compared with it after every apply.
//!
//! - I1: An epoch marker is granted once, and only the cluster that created it assigns sequences under it.
//! - I2: The content at a given marker, shard and sequence never changes.
//! - I3: Two copies are equal exactly as far as their epochs indicate. A copy never returns to an earlier epoch.
//! - I4: The floor and the tail never decrease.
//! - I5: Only a writer shard stores or deletes messages on its own, and only a mirror shard accepts mirrored data.
//!   Without forced promotions, there is one writer at a time and a single history.
//! - I6: Producer state and message ids never refer to a message that the copy has not stored. Consumers are not
//!   mirrored.
//! - I7: A message that a cluster has acknowledged is in its stream or in a quarantined copy, unless a writer's limits
//!   or a purge deleted it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstem::control::failover::is_later;
use mainstem::machine::{Epochs, StoredItem};
use mainstem::model::{Sequence, TimeUs};
use mainstem_core::wire::internal::v1::{self as pb, CopyRole};

use super::cluster::{CLUSTERS, SHARDS, slot_of};
use super::schedule::{Promotions, Rng};
use super::world::{World, describe};
use crate::support::copies::Copy;

pub const PRODUCERS: [u64; 2] = [1, 2];

/// A message as it was acknowledged.
struct Written {
    cluster: usize,
    index: usize,
    mark: u64,
    sequence: u64,
    /// The preceding message in the copy to which this message was published.
    before: Option<usize>,
    base: Sequence,
    time: TimeUs,
    batch: Bytes,
    /// The producer id and sequence.
    stamp: Option<(u64, u64)>,
    id: Option<u64>,
    /// Whether a writer has deleted the message.
    is_removed: bool,
}

pub struct Ledger {
    written: Vec<Written>,
    /// The index in `written` of each message, by marker, shard and sequence.
    places: BTreeMap<(u64, usize, u64), usize>,
    /// The cluster that created each marker.
    minted: BTreeMap<u64, usize>,
    granted: BTreeSet<u64>,
}

/// A copy of a shard, with its state at the last check.
pub struct Shard {
    pub copy: Copy,
    index: usize,
    /// The ledger index of each message below the tail, including deleted messages.
    pub history: Vec<usize>,
    floor: Sequence,
    epochs: Epochs,
}

impl Shard {
    pub fn new(copy: Copy, index: usize) -> Self {
        Self {
            copy,
            index,
            history: Vec::new(),
            floor: Sequence::FIRST,
            epochs: Epochs::default(),
        }
    }

    fn retained(&self) -> &[usize] {
        &self.history[self.floor.get() as usize - 1..]
    }
}

fn mark_at(epochs: &Epochs, sequence: u64) -> u64 {
    let epoch = epochs.stored().iter().rfind(|epoch| epoch.start <= sequence);
    epoch.map_or(0, |epoch| epoch.mark)
}

impl Ledger {
    pub fn new() -> Self {
        Self {
            written: Vec::new(),
            places: BTreeMap::new(),
            minted: BTreeMap::from([(0, 0)]),
            granted: BTreeSet::new(),
        }
    }

    pub fn mint(&mut self, cluster: usize, mark: u64) {
        self.minted.entry(mark).or_insert(cluster);
    }

    pub fn grant(&mut self, mark: u64) {
        assert!(
            self.granted.insert(mark),
            "I1: the mark {mark:x} is granted a second time"
        );
    }

    /// Returns the id of a random message of this shard from any cluster.
    pub fn any_id(&self, index: usize, rng: &mut Rng) -> Option<u64> {
        let from = rng.below(self.written.len().max(1));
        let mut later = self.written[from..].iter();
        later.find_map(|written| written.id.filter(|_| written.index == index))
    }

    /// Records a batch that a shard has just stored for a client.
    pub fn acknowledge(
        &mut self,
        cluster: usize,
        shard: &Shard,
        stored: &StoredItem,
        sent: &pb::PublishItem,
        id: Option<u64>,
    ) {
        let (mark, index) = (shard.copy.machine.epochs().newest(), shard.index);
        let name = CLUSTERS[cluster];
        assert!(
            self.minted.get(&mark) == Some(&cluster),
            "I1: {name} writes under the mark {mark:x} of another cluster"
        );
        let mut before = shard.history.last().copied();
        for sequence in stored.first.get()..=stored.last.get() {
            let known = self.places.insert((mark, index, sequence), self.written.len());
            assert!(
                known.is_none(),
                "I2: {name} assigns {sequence} of shard {index} again under the mark {mark:x}"
            );
            self.written.push(Written {
                cluster,
                index,
                mark,
                sequence,
                before,
                base: stored.first,
                time: stored.append_time,
                batch: sent.batch.clone(),
                stamp: sent.producer.map(|stamp| (stamp.producer_id, stamp.sequence)),
                id,
                is_removed: false,
            });
            before = Some(self.written.len() - 1);
        }
    }

    /// Returns the sequence up to which two copies are equal, and checks that their epochs agree with it.
    pub fn common(one: &Shard, other: &Shard) -> Sequence {
        let (ours, theirs) = (&one.copy.machine, &other.copy.machine);
        let common = ours.epochs().common(ours.tail(), theirs.epochs(), theirs.tail());
        let equal = one.history.iter().zip(&other.history).take_while(|(a, b)| a == b);
        let equal = Sequence::FIRST.plus(equal.count() as u64);
        assert!(
            common == Some(equal),
            "I3: two copies are equal below {equal}, and by their epochs below {common:?}"
        );
        equal
    }

    /// Checks that a copy stores a message as it was acknowledged.
    fn check_content(&self, name: &str, shard: &Shard, place: usize) {
        let written = &self.written[place];
        let state = shard.copy.store.0.borrow();
        let Some(batch) = state.batches.get(&written.base) else {
            panic!("I7: {name} has lost {} of shard {}", written.sequence, written.index);
        };
        let stamp = batch.producer.map(|number| (number.producer, number.sequence));
        let is_same = (batch.append_time, &batch.batch, stamp) == (written.time, &written.batch, written.stamp);
        assert!(
            is_same,
            "I2: {name} has different content at {} of shard {}",
            written.sequence, written.index
        );
    }

    /// Extends a copy's history to its tail.
    fn check_added(&self, name: &str, shard: &mut Shard) {
        let (machine, index) = (&shard.copy.machine, shard.index);
        if *machine.epochs() != shard.epochs {
            shard.epochs = machine.epochs().clone();
            for written in shard.history.iter().map(|place| &self.written[*place]) {
                let (sequence, mark) = (written.sequence, mark_at(&shard.epochs, written.sequence));
                assert!(
                    mark == written.mark,
                    "I2: the mark of {sequence} of shard {index} has changed in {name}"
                );
            }
        }
        for sequence in shard.history.len() as u64 + 1..machine.tail().get() {
            let Some(&place) = self.places.get(&(mark_at(&shard.epochs, sequence), index, sequence)) else {
                panic!("I2: {name} has {sequence} of shard {index} under a mark that no cluster wrote it with");
            };
            let continues = self.written[place].before == shard.history.last().copied();
            assert!(
                continues,
                "I3: {name} continues with a different history at {sequence} of shard {index}"
            );
            shard.history.push(place);
            if sequence >= machine.floor().get() {
                self.check_content(name, shard, place);
            }
        }
    }

    /// Checks that a copy knows each producer's last batch, unless that batch was deleted before it was mirrored.
    fn check_producers(&self, name: &str, shard: &Shard) {
        for producer in PRODUCERS {
            let known = shard.copy.machine.producer(producer).map(|(_, last)| (producer, last));
            let mut is_right = known.is_none();
            for written in shard.history.iter().rev().map(|place| &self.written[*place]) {
                let is_its = written.stamp.is_some_and(|(id, _)| id == producer);
                if is_its && (written.stamp == known || written.sequence >= shard.floor.get()) {
                    is_right = written.stamp == known;
                    break;
                }
            }
            assert!(
                is_right,
                "I6: {name} knows {known:?} of producer {producer} in shard {}",
                shard.index
            );
        }
    }
}

impl World {
    /// Checks a shard after an apply. `is_mirrored` is true if the apply stored mirrored data.
    pub fn check_shard(&mut self, at: usize, slot: usize, is_mirrored: bool) {
        let (name, shard) = (CLUSTERS[at], &mut self.clusters[at].shards[slot]);
        let (machine, index) = (&shard.copy.machine, shard.index);
        let (floor, tail, follows) = (machine.floor(), machine.tail(), machine.follows());
        let (old_floor, old_tail) = (shard.floor, Sequence::FIRST.plus(shard.history.len() as u64));
        assert!(
            floor >= old_floor && tail >= old_tail,
            "I4: the floor or tail of shard {index} has decreased in {name}"
        );
        assert!(
            machine.messages() == tail.since(floor),
            "I7: {name} miscounts the messages of shard {index}"
        );
        let has_changed = (floor, tail) != (old_floor, old_tail);
        assert!(
            follows || !is_mirrored,
            "I5: shard {index} of {name} stores mirrored data while it accepts publishes"
        );
        assert!(
            !follows || is_mirrored || !has_changed,
            "I5: shard {index} of {name} is a mirror but changed on its own"
        );
        self.ledger.check_added(name, shard);
        shard.floor = floor;
        for sequence in old_floor.get()..floor.get() {
            let written = &mut self.ledger.written[shard.history[sequence as usize - 1]];
            assert!(
                written.is_removed || !follows,
                "I7: {name} drops {sequence} of shard {index}, which no writer has removed"
            );
            written.is_removed = true;
        }
        if has_changed {
            self.ledger.check_producers(name, shard);
            self.trace(at, format_args!("has {floor}..{tail} of shard {index}"));
        }
        if floor > old_floor {
            self.saw(if follows && floor > old_tail {
                "jumped"
            } else {
                "removed"
            });
        }
        if !follows && self.schedule.promotions == Promotions::ByAgreement {
            self.check_only_writer(at, index);
        }
    }

    /// Checks that a writer shard is the only writer and has every acknowledged message.
    fn check_only_writer(&self, at: usize, index: usize) {
        let others = (0..CLUSTERS.len()).filter(|other| *other != at);
        let mut others = others.map(|other| &self.clusters[other].shard(index).copy.machine);
        assert!(
            others.all(|other| other.follows()),
            "I5: two clusters write shard {index}"
        );
        let all = self.ledger.written.iter().filter(|written| written.index == index);
        let (name, has) = (CLUSTERS[at], self.clusters[at].shard(index).history.len());
        assert!(
            has == all.count(),
            "I7: {name} writes shard {index} without all that was acknowledged"
        );
    }

    /// Checks a copy's next state before it is committed.
    pub fn check_change(&self, at: usize, next: &pb::StreamCopy) {
        let (name, own) = (CLUSTERS[at], self.clusters[at].copy());
        assert!(
            !is_later(own.epoch, next.epoch),
            "I3: {name} goes back from {} to {}",
            describe(&own),
            describe(next)
        );
        let may_be_fenced = self.schedule.promotions == Promotions::AlsoByForce;
        assert!(
            may_be_fenced || next.role() != CopyRole::Fenced,
            "I5: {name} is fenced without force"
        );
    }

    /// Checks a response that a producer's batch is already stored at `first`.
    pub fn check_resent_batch(&mut self, at: usize, index: usize, stamp: (u64, u64), first: Sequence) {
        let place = self.clusters[at].shard(index).history.get(first.get() as usize - 1);
        let written = place.map(|place| &self.ledger.written[*place]);
        let Some(written) = written.filter(|written| (written.stamp, written.base) == (Some(stamp), first)) else {
            panic!(
                "I6: {} says that it has batch {stamp:?} at {first} of shard {index}",
                CLUSTERS[at]
            );
        };
        if written.cluster != at {
            self.saw("batch of another cluster sent again");
        }
    }

    /// Checks a response that a message with this id is already stored.
    pub fn check_resent_id(&mut self, at: usize, index: usize, id: u64) {
        let mut all = self.clusters[at]
            .shard(index)
            .history
            .iter()
            .map(|place| &self.ledger.written[*place]);
        let Some(written) = all.rfind(|written| written.id == Some(id)) else {
            panic!("I6: {} says that it has message {id} in shard {index}", CLUSTERS[at]);
        };
        if written.cluster != at {
            self.saw("id of another cluster sent again");
        }
    }

    /// Runs the checks that are too expensive to run after every step.
    pub fn check_all(&self) {
        let Self { clusters, ledger, .. } = self;
        for (at, cluster) in clusters.iter().enumerate() {
            let (name, mut is_held) = (CLUSTERS[at], vec![false; ledger.written.len()]);
            let named = cluster.streams().flat_map(|stream| &stream.shards);
            for shard in named.map(|place| &cluster.shards[slot_of(place)]) {
                for place in shard.retained() {
                    ledger.check_content(name, shard, *place);
                    is_held[*place] = true;
                }
                for (id, sequence) in shard.copy.ids() {
                    let place = shard.history.get(sequence as usize - 1);
                    let is_there = place.is_some_and(|place| ledger.written[*place].id == id.parse().ok());
                    assert!(
                        is_there,
                        "I6: {name} knows message {id} at {sequence} of shard {}",
                        shard.index
                    );
                }
            }
            for (written, is_held) in ledger.written.iter().zip(is_held) {
                let is_lost = written.cluster == at && !is_held && !written.is_removed;
                assert!(
                    !is_lost,
                    "I7: {name} has lost {} of shard {}",
                    written.sequence, written.index
                );
            }
            for index in 0..SHARDS {
                Ledger::common(cluster.shard(index), clusters[(at + 1) % clusters.len()].shard(index));
            }
        }
    }
}
