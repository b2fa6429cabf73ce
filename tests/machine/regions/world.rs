//! The three clusters, and the steps that clients, operators and timers take in them.

use std::assert_matches;
use std::fmt;
use std::sync::Arc;

use mainstem::control::failover::{self, Event, Phase};
use mainstem::machine::{FEATURE_LEVEL, ItemOutcome, MetaOutcome, PublishRejection};
use mainstem::model::Term;
use mainstem_core::wire::internal::v1::{self as pb, CopyRole, meta_command::Op};

use super::EventCounts;
use super::cluster::{CLUSTERS, Cluster, SHARDS, slot_of};
use super::driver::Ticket;
use super::injected_bugs::Planted;
use super::invariants::{Ledger, PRODUCERS};
use super::messages::{Links, Message};
use super::schedule::{Promotions, Rng, Schedule, Step};
use crate::support::copies::item;

pub struct World {
    pub rng: Rng,
    pub schedule: Schedule,
    pub clusters: Vec<Cluster>,
    pub links: Links,
    pub ledger: Ledger,
    /// Increases with each step, so that no two batches have the same append time.
    pub now: u64,
    pub last_ticket: Ticket,
    pub planted: Option<Planted>,
    pub seen: EventCounts,
    is_traced: bool,
}

impl World {
    pub fn new(seed: u64, promotions: Promotions, planted: Option<Planted>, is_traced: bool) -> Self {
        let mut rng = Rng(seed * 2 + promotions as u64);
        let schedule = Schedule::new(&mut rng, promotions);
        Self {
            rng,
            clusters: (0..CLUSTERS.len())
                .map(|at| Cluster::new(at, schedule.limits))
                .collect(),
            schedule,
            links: Links::default(),
            ledger: Ledger::new(),
            now: 0,
            last_ticket: 0,
            planted,
            seen: EventCounts::new(),
            is_traced,
        }
    }

    pub fn saw(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    pub fn trace(&self, at: usize, what: fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:4} {}: {what}", self.now, CLUSTERS[at]);
        }
    }

    /// Returns a random cluster for which `fits` holds, if any.
    fn pick_cluster(&mut self, fits: impl Fn(&Cluster) -> bool) -> Option<usize> {
        let first = self.rng.below(CLUSTERS.len());
        let mut all = (first..first + CLUSTERS.len()).map(|at| at % CLUSTERS.len());
        all.find(|at| fits(&self.clusters[*at]))
    }

    pub fn step(&mut self) {
        self.now += 1;
        let step = self.schedule.next(&mut self.rng);
        let index = self.rng.below(SHARDS);
        let takes_messages = |cluster: &Cluster| !cluster.shard(index).copy.machine.follows();
        // Clients with a stale view also publish to mirror shards.
        let has_stale_view = self.rng.percent(15);
        // Most timeouts hit a cluster that takes part in a planned promotion.
        let is_any_cluster = self.rng.percent(15);
        let at = self.pick_cluster(|cluster| match step {
            Step::Publish | Step::Expire => has_stale_view || takes_messages(cluster),
            Step::Purge => takes_messages(cluster),
            Step::Follow | Step::Promote => cluster.role() == CopyRole::Mirror,
            Step::Timeout => is_any_cluster || Phase::of(&cluster.copy()) != Phase::Steady,
            Step::Reopen => cluster.role() == CopyRole::HandingOver,
            Step::Force | Step::Rejoin => matches!(cluster.role(), CopyRole::Mirror | CopyRole::Fenced),
            Step::Reconcile | Step::Compare | Step::Restart | Step::CutOrMend | Step::Deliver => true,
        });
        let Some(at) = at else { return };
        let other = (at + 1 + self.rng.below(CLUSTERS.len() - 1)) % CLUSTERS.len();
        match step {
            Step::Publish => self.publish(at, index),
            Step::Expire => self.expire(at),
            Step::Purge => self.purge(at, index),
            Step::Reconcile => self.reconcile(at),
            Step::Follow => self.follow(at, index),
            Step::Compare => self.send_state(at, other, true),
            Step::Promote => self.promote(at),
            Step::Timeout => self.time_out(at, 70),
            Step::Reopen => self.reopen(at),
            Step::Force => self.force(at),
            Step::Rejoin => self.rejoin(at),
            Step::Restart => self.restart(at, index),
            Step::CutOrMend => self.links.cut_or_mend(at, other),
            Step::Deliver => self.links.release(&mut self.rng),
        }
        self.deliver();
    }

    /// Commits a copy's new state. Its shards receive the change later, each through its own log.
    pub fn change(&mut self, at: usize, copy: pb::StreamCopy) {
        self.trace(at, format_args!("becomes {}", describe(&copy)));
        self.check_change(at, &copy);
        let cluster = &mut self.clusters[at];
        let outcome = cluster.propose(Op::SetCopy(pb::SetCopy {
            stream_id: cluster.stream.stream_id.clone(),
            base_revision: cluster.stream.revision,
            copy: Some(copy),
        }));
        assert_matches!(outcome, MetaOutcome::StreamUpdated(_));
        if cluster.stream.copy_revision == cluster.stream.revision {
            self.reconcile(at);
        }
        self.dispatch(at, Event::CatalogChanged, None);
    }

    /// Proposes the stream's settings to the shards that have not reported them.
    pub fn reconcile(&mut self, at: usize) {
        let stream = self.clusters[at].stream.clone();
        for (index, place) in stream.shards.iter().enumerate() {
            if place.updated_revision < stream.copy_revision {
                let stream = stream.clone();
                self.send(at, at, Message::Update { stream, index });
            }
        }
    }

    /// Applies the settings of `stream`, which may be stale, to a shard.
    pub fn update(&mut self, at: usize, stream: &Arc<pb::StreamRecord>, index: usize) {
        let (cluster, slot) = (&mut self.clusters[at], slot_of(&stream.shards[index]));
        if cluster.shards[slot].copy.machine.revision().get() != stream.revision {
            let config = cluster.config_of(stream, index as u32);
            cluster.shards[slot].copy.update(stream.revision, config);
            self.check_shard(at, slot, false);
        }
    }

    /// Reports to the catalog which shards have applied the role.
    pub fn report(&mut self, at: usize) {
        let cluster = &mut self.clusters[at];
        let revision = cluster.stream.copy_revision;
        let is_news = |place: &&pb::ShardPlacement| {
            place.updated_revision < revision
                && cluster.shards[slot_of(place)].copy.machine.revision().get() >= revision
        };
        let shard_ids: Vec<_> = cluster
            .stream
            .shards
            .iter()
            .filter(is_news)
            .map(|place| place.shard_id)
            .collect();
        if !shard_ids.is_empty() {
            cluster.propose(Op::ShardsUpdated(pb::ShardsUpdated {
                stream_id: cluster.stream.stream_id.clone(),
                revision,
                shard_ids,
            }));
        }
    }

    /// Publishes a message with an id, or a producer's batch. Either may be a retry, even of a publish to another
    /// cluster.
    fn publish(&mut self, at: usize, index: usize) {
        let is_again = self.rng.percent(25);
        if self.rng.percent(50) {
            let known = self.ledger.any_id(index, &mut self.rng).filter(|_| is_again);
            return self.publish_id(at, index, known.unwrap_or(self.now));
        }
        // A producer resumes after the last sequence that the shard knows.
        let producer = self.rng.pick(&PRODUCERS);
        let known = self.clusters[at].shard(index).copy.machine.producer(producer);
        let next = known.map_or(0, |(_, last)| last) + 1;
        let number = if is_again { 1 + self.rng.next() % next } else { next };
        let batch = item(&[None, None][..=(number % 2) as usize], Some((producer, number)));
        match self.publish_item(at, index, batch, None) {
            Some(ItemOutcome::Stored(stored)) if stored.whole_duplicate => {
                self.check_resent_batch(at, index, (producer, number), stored.first);
            }
            Some(ItemOutcome::Stored(_)) => assert_eq!(number, next, "I6: a batch is stored twice"),
            // The batch was removed before it was mirrored.
            Some(ItemOutcome::Rejected(PublishRejection::ResponseEvicted { .. })) | None => {}
            Some(other) => panic!("batch {number} of producer {producer}: {other:?}"),
        }
    }

    pub fn publish_id(&mut self, at: usize, index: usize, id: u64) {
        match self.publish_item(at, index, item(&[Some(id.to_string())], None), Some(id)) {
            Some(ItemOutcome::AllDuplicates(_)) => self.check_resent_id(at, index, id),
            Some(ItemOutcome::Stored(_)) | None => {}
            Some(other) => panic!("message {id}: {other:?}"),
        }
    }

    /// Returns `None` if the shard is a mirror.
    fn publish_item(&mut self, at: usize, index: usize, item: pb::PublishItem, id: Option<u64>) -> Option<ItemOutcome> {
        let slot = self.clusters[at].slot(index);
        let shard = &mut self.clusters[at].shards[slot];
        let (follows, sent) = (shard.copy.machine.follows(), item.clone());
        let outcome = shard.copy.publish(self.now, vec![item]).remove(0);
        match &outcome {
            ItemOutcome::Rejected(_) => {}
            _ if follows => panic!("I5: a mirror shard returned {outcome:?}"),
            ItemOutcome::Stored(stored) if !stored.whole_duplicate => {
                self.ledger.acknowledge(at, shard, stored, &sent, id);
            }
            _ => {}
        }
        self.check_shard(at, slot, false);
        (!follows).then_some(outcome)
    }

    /// Applies an expiry to a random shard, which may belong to a quarantined copy.
    fn expire(&mut self, at: usize) {
        let slot = self.rng.below(self.clusters[at].shards.len());
        let expire = pb::Expire {
            time_us: self.now,
            ..pb::Expire::default()
        };
        let copy = &mut self.clusters[at].shards[slot].copy;
        copy.apply(|m, v, s| m.apply_expire(v, s, FEATURE_LEVEL, Term::new(1), &expire).unwrap());
        self.check_shard(at, slot, false);
    }

    fn purge(&mut self, at: usize, index: usize) {
        let slot = self.clusters[at].slot(index);
        let purge = pb::Purge {
            keep: Some(self.rng.pick(&[0, 1, 3])),
            ..pb::Purge::default()
        };
        let copy = &mut self.clusters[at].shards[slot].copy;
        copy.apply(|m, v, s| m.apply_purge(v, s, FEATURE_LEVEL, &purge).unwrap().unwrap());
        self.check_shard(at, slot, false);
    }

    pub fn promote(&mut self, at: usize) {
        let own = self.clusters[at].copy();
        if Phase::of(&own) == Phase::Steady {
            let mark = self.rng.next();
            self.ledger.mint(at, mark);
            self.change(at, failover::request_promotion(&own, mark).unwrap());
        }
    }

    fn force(&mut self, at: usize) {
        let own = self.clusters[at].copy();
        let mark = self.forced_mark(&own);
        self.ledger.mint(at, mark);
        self.change(at, failover::force_promotion(&own, mark).unwrap());
        self.saw("forced");
    }

    /// Reloads the catalog and one shard from their stored state, and replaces the failover state machine.
    fn restart(&mut self, at: usize, index: usize) {
        let cluster = &mut self.clusters[at];
        cluster.restart_catalog();
        let slot = cluster.slot(index);
        let copy = &mut cluster.shards[slot].copy;
        copy.machine = copy.store.load();
        self.check_shard(at, slot, false);
        self.restart_node(at);
        self.saw("restarted");
    }
}

pub fn describe(copy: &pb::StreamCopy) -> String {
    let epoch = failover::epoch_of(copy.epoch);
    let how = if epoch.granted { "granted " } else { "" };
    format!(
        "{:?} ({:?}, {how}epoch {} marked {:x}, hand-over {:x})",
        copy.role(),
        copy.cluster,
        epoch.number,
        epoch.mark,
        copy.hand_over
    )
}
