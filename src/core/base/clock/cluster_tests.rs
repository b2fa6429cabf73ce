//! Randomized tests of a cluster of clocks. Nodes restart, responses are lost, and a minority of wall clocks is wrong
//! by hours. Nothing may expire before its true deadline.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::*;

const TRUE_START_US: u64 = 1_800_000_000_000_000;
const MINUTE_US: u64 = 60_000_000;
const OFFLINE_MAX: Duration = Duration::from_hours(7 * 24);

/// Returns the expiry time for an age limit of one hour.
fn expires(clock: &Clock) -> Option<u64> {
    clock.expiry().map(|expiry| expiry.now_for_age_us(60 * MINUTE_US))
}

struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % n
    }
}

struct Node {
    source: ManualClock,
    /// Error of the node's wall clock.
    off_us: i64,
    /// `None` while the node is stopped.
    clock: Option<Clock>,
    noted_us: Option<u64>,
}

struct World {
    seed: u64,
    random: Random,
    now_us: u64,
    nodes: Vec<Node>,
    /// The largest number of clocks that have been wrong at the same time.
    most_wrong: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let count = 2 + random.below(4) as usize;
        let node = |_| Node {
            source: ManualClock::new(TRUE_START_US),
            off_us: 0,
            clock: None,
            noted_us: None,
        };
        Self {
            seed,
            random,
            now_us: TRUE_START_US,
            nodes: (0..count).map(node).collect(),
            most_wrong: 0,
        }
    }

    /// Advances time. Steps of less than a minute are split so that they are not detected as pauses.
    fn advance(&mut self, by: Duration) {
        if (9..60).contains(&by.as_secs()) {
            return (0..2).for_each(|_| self.advance(by / 2));
        }
        self.now_us += by.as_micros() as u64;
        for node in &self.nodes {
            node.source.advance(by);
            if let Some(clock) = &node.clock {
                clock.check();
            }
        }
    }

    fn set_wall(&mut self, at: usize, off_us: i64) {
        let node = &mut self.nodes[at];
        node.source.jump_wall_us(off_us - node.off_us);
        node.off_us = off_us;
    }

    fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let clock = match node.noted_us {
            Some(last_us) => node.source.resume(last_us, OFFLINE_MAX),
            None => node.source.clock(),
        };
        node.clock = Some(clock.with_peers());
    }

    fn stop(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.noted_us = node.clock.take().map(|clock| clock.now_us()).or(node.noted_us);
    }

    /// Compares one node's clock with the clocks of all other nodes. Drops one in every `lost` responses, or none if
    /// `lost` is 0.
    fn compare(&mut self, at: usize, lost: u64) {
        let Some(clock) = self.nodes[at].clock.clone() else {
            return;
        };
        let mut reports = Vec::new();
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            let own_time = self.nodes[other].clock.as_ref().map(Clock::own_time);
            let own_time =
                own_time.filter(|own_time| !own_time.distrusted && (lost == 0 || self.random.below(lost) > 0));
            reports.extend(own_time.map(|own_time| PeerReading {
                time_us: own_time.time_us + self.random.below(500_000),
                at_us: clock.monotonic_us(),
                confirmed: own_time.confirmed,
            }));
        }
        clock.compare_with_peers(self.nodes.len(), &reports);
        // A timestamp that is too early makes its message expire early. With at most one wrong clock, a node that
        // reaches a majority must never issue such a timestamp.
        let stamp = clock.now_us();
        assert!(
            self.most_wrong > 1 || (reports.len() + 1) * 2 <= self.nodes.len() || stamp + 2 * MINUTE_US > self.now_us,
            "seed {}: node {at} stamps {stamp}, it is {}: {:?}",
            self.seed,
            self.now_us,
            self.states()
        );
    }

    /// Counts the nodes whose wall clock is wrong, or whose own time started from a wrong wall clock.
    fn wrong(&self) -> usize {
        let keeps_wrong = |node: &Node| node.clock.as_ref().is_some_and(|clock| !clock.check().agrees());
        let wrong = self.nodes.iter().filter(|node| node.off_us != 0 || keeps_wrong(node));
        wrong.count()
    }

    fn random_fault(&mut self) {
        let at = self.random.below(self.nodes.len() as u64) as usize;
        let most_wrong = ((self.nodes.len() - 1) / 2).max(1);
        match self.random.below(10) {
            0 | 1 => {
                self.stop(at);
                // A clock is set while the machine starts, for example from a hardware clock in local time.
                if self.nodes[at].off_us == 0 && self.wrong() < most_wrong {
                    let hours = self.random.below(13) as i64 - 6;
                    self.set_wall(at, hours * 3_600_000_000);
                }
                if self.random.below(2) == 0 {
                    self.nodes[at].noted_us = None;
                }
            }
            2..=4 => {
                self.stop(at);
                self.start(at);
            }
            5 => self.set_wall(at, 0),
            _ => self.compare(at, 3),
        }
        self.most_wrong = self.most_wrong.max(self.wrong());
        let by = self.random.below(30_000);
        self.advance(Duration::from_millis(by));
    }

    fn states(&self) -> Vec<(ClockState, ClockVerdict, OwnTime)> {
        let clocks = self.nodes.iter().filter_map(|node| node.clock.as_ref());
        let state = |clock: &Clock| (clock.check(), clock.verdict(), clock.own_time());
        clocks.map(state).collect()
    }

    /// Asserts that no node treats data as older than it is.
    fn check(&self) {
        for (at, node) in self.nodes.iter().enumerate() {
            let expires = node.clock.as_ref().and_then(expires);
            assert!(
                expires.is_none_or(|by| by < self.now_us + 2 * MINUTE_US),
                "seed {}: node {at} of {} expires by {expires:?}, it is {}",
                self.seed,
                self.nodes.len(),
                self.now_us
            );
            let forgets = node.clock.as_ref().map(|clock| clock.dedup_now_us(2 * MINUTE_US));
            assert!(
                forgets.is_none_or(|by| by < self.now_us + 2 * MINUTE_US),
                "seed {}: node {at} forgets message ids by {forgets:?}, it is {}: {:?}",
                self.seed,
                self.now_us,
                self.states()
            );
        }
    }
}

#[test]
fn nothing_expires_early_while_a_minority_of_clocks_is_wrong() {
    for seed in 0..3_000 {
        let mut world = World::new(seed);
        for at in 0..world.nodes.len() {
            world.start(at);
        }
        for _ in 0..100 {
            world.random_fault();
            world.check();
        }
        // Once all clocks are corrected and every node is running, expiry must resume automatically.
        for at in 0..world.nodes.len() {
            world.set_wall(at, 0);
            if world.nodes[at].clock.is_none() {
                world.start(at);
            }
        }
        // Recovery can take until the true time reaches the latest timestamp that any node has issued.
        for pause in [5, 5, 5, 7 * 3_600, 5, 5, 5] {
            for at in 0..world.nodes.len() {
                world.compare(at, 0);
            }
            world.advance(Duration::from_secs(pause));
            world.check();
        }
        world.check();
        for (at, node) in world.nodes.iter().enumerate() {
            let clock = node.clock.as_ref().unwrap();
            let expires = expires(clock);
            assert!(
                expires.is_some_and(|by| by.abs_diff(world.now_us) < 2 * MINUTE_US),
                "seed {seed}: node {at} expires by {expires:?}, it is {}: {:?}",
                world.now_us,
                world.states()
            );
        }
    }
}
