//! The final phase of a schedule. The links are repaired, and the clusters run until nothing changes. Then exactly one
//! cluster must be the writer, and the others must mirror it and have the same messages. Another planned promotion
//! must then succeed without a retry.

use mainstem_core::wire::internal::v1::CopyRole;

use super::cluster::{CLUSTERS, SHARDS, number_of};
use super::schedule::Promotions;
use super::world::{World, describe};

/// Maximum number of rounds before the clusters must have converged.
const ROUNDS_MAX: usize = 30;

impl World {
    pub fn heal(&mut self) {
        self.links.mend();
        self.trace(0, format_args!("the links are repaired"));
        while self.links.has_late() {
            self.links.release(&mut self.rng);
            self.deliver();
        }
        // Timeouts and operators act only when nothing else happens.
        let is_quiet =
            (0..ROUNDS_MAX).any(|_| !self.round(Self::talk) && !self.round(Self::reopen) && !self.round(Self::repair));
        assert!(is_quiet, "the clusters do not converge: {}", self.roles());

        let writers: Vec<_> = (0..CLUSTERS.len())
            .filter(|at| self.clusters[*at].role() == CopyRole::Writer)
            .collect();
        let [writer] = writers[..] else {
            panic!("{} clusters write in the end: {}", writers.len(), self.roles());
        };
        for index in 0..SHARDS {
            self.now += 1;
            let tail = self.clusters[writer].shard(index).copy.machine.tail();
            self.publish_id(writer, index, self.now);
            let has_stored = self.clusters[writer].shard(index).copy.machine.tail() > tail;
            assert!(
                has_stored,
                "shard {index} of the writer rejects publishes at the end: {}",
                self.roles()
            );
        }
        for at in (0..CLUSTERS.len()).filter(|at| *at != writer) {
            self.check_follows(at, writer);
        }
        if self.schedule.promotions == Promotions::ByAgreement {
            self.check_promotion_is_direct(writer, (writer + 1) % CLUSTERS.len());
        }
        for at in 0..CLUSTERS.len() {
            self.check_idle(at);
        }
        self.check_all();
    }

    /// Checks that a lagging mirror is promoted with two requests, and without any timer.
    fn check_promotion_is_direct(&mut self, writer: usize, mirror: usize) {
        self.now += 1;
        self.publish_id(writer, 0, self.now);
        let requests = |world: &Self| world.seen.get("requested").copied().unwrap_or(0);
        let before = requests(self);
        self.promote(mirror);
        self.deliver();
        let cluster = &self.clusters[mirror];
        let is_promoted = cluster.role() == CopyRole::Writer && cluster.is_settled();
        assert!(is_promoted, "a promotion without faults stalls: {}", self.roles());
        assert_eq!(requests(self) - before, 2, "requests in a promotion without faults");
    }

    /// Lets each cluster act, and returns whether anything changed.
    fn round(&mut self, act: fn(&mut Self, usize)) -> bool {
        let before = self.progress();
        for at in 0..CLUSTERS.len() {
            act(self, at);
            self.deliver();
        }
        self.progress() != before
    }

    /// Returns a sum of monotonic counters.
    fn progress(&self) -> u64 {
        let mut sum = 0;
        for cluster in &self.clusters {
            sum += cluster.stream.revision + u64::from(cluster.is_settled());
            for shard in &cluster.shards {
                sum += shard.copy.machine.floor().get() + shard.copy.machine.tail().get();
            }
        }
        sum
    }

    /// Runs a cluster's periodic background work.
    fn talk(&mut self, at: usize) {
        self.reconcile(at);
        self.send_state(at, (at + 1) % CLUSTERS.len(), true);
        self.deliver();
        // The first pass times out lost operations, and the second one ends the retry delays that follow.
        for _ in 0..2 {
            self.time_out(at, 100);
            self.deliver();
        }
        let own = self.clusters[at].copy();
        if own.role() == CopyRole::Mirror {
            for index in 0..SHARDS {
                let [ours, theirs] =
                    [at, number_of(&own.cluster)].map(|at| &self.clusters[at].shard(index).copy.machine);
                if ours.floor() < theirs.floor() || ours.tail() < theirs.tail() {
                    self.follow(at, index);
                }
            }
        }
    }

    /// Only a forced promotion requires an operator to repair anything.
    fn repair(&mut self, at: usize) {
        if self.schedule.promotions == Promotions::AlsoByForce {
            self.rejoin(at);
        }
    }

    fn check_follows(&mut self, at: usize, writer: usize) {
        let (name, own) = (CLUSTERS[at], self.clusters[at].copy());
        let follows = own.role() == CopyRole::Mirror && own.cluster == CLUSTERS[writer] && own.hand_over == 0;
        assert!(
            follows,
            "{name} does not follow the writer in the end: {}",
            self.roles()
        );
        for index in 0..SHARDS {
            self.follow(at, index);
            self.deliver();
            let [ours, theirs] = [at, writer].map(|at| self.clusters[at].shard(index));
            assert!(
                ours.history == theirs.history,
                "{name} has other messages in shard {index} in the end"
            );
            // Messages that a partitioned writer deleted do not return to the copies that mirrored the deletion.
            let (floor, least) = (ours.copy.machine.floor(), theirs.copy.machine.floor());
            let is_right = floor == least || (floor > least && self.schedule.promotions == Promotions::AlsoByForce);
            assert!(
                is_right,
                "{name} has the floor {floor} in shard {index} in the end, and the writer {least}"
            );
        }
    }

    fn roles(&self) -> String {
        let all = CLUSTERS.iter().zip(&self.clusters);
        let all: Vec<_> = all
            .map(|(name, cluster)| format!("{name} is {}", describe(&cluster.copy())))
            .collect();
        all.join("; ")
    }
}
