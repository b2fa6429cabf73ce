//! Faults of nodes, links and clocks.

use std::time::Duration;

use super::api::Region;
use super::world::World;
use crate::env::host;
use crate::env::net::{MS, NodeNo};
use crate::invariants::Verdict;

/// The choices for the maximum error of a healthy clock. Two such clocks still agree.
const SKEWS_MS: [u64; 3] = [10, 1_000, 10_000];
/// Two clocks agree if they differ by less than this, so a node does not correct smaller errors of its time.
const CLOCK_TOLERANCE: u64 = 30_000 * MS;
/// Size of a clock jump. It exceeds every stream's maximum age and deduplication window.
const JUMP_MS: i64 = 2 * 3_600_000;

impl World {
    /// Gives each node's wall clock a small random error.
    pub fn skew_clocks(&mut self) {
        let skew_ms = *self.rng.pick(&SKEWS_MS);
        for node in &mut self.nodes {
            node.wall_offset_ms = self.rng.range(0, 2 * skew_ms) as i64 - skew_ms as i64;
        }
        self.api.history().clock_error = 2 * skew_ms * MS;
    }

    /// Runs the simulation for at least `duration`, with a fault every few seconds.
    pub fn inject_faults(&mut self, duration: Duration) -> Verdict {
        let end = host::now() + duration.as_nanos() as u64;
        while host::now() < end {
            let next_fault_at = host::now() + self.rng.range(500, 3_000) * MS;
            while host::now() < next_fault_at {
                self.run_for(5 * MS)?;
                let aimed = self.api.history().aimed_fault_at.take_if(|at| *at <= host::now());
                if aimed.is_some() {
                    self.interrupt_promotion()?;
                }
            }
            self.inject_fault()?;
        }
        Ok(())
    }

    /// Restarts a node or cuts the link briefly. Random faults would rarely hit a promotion, which takes 200 ms.
    fn interrupt_promotion(&mut self) -> Verdict {
        self.count("faults aimed at a promotion");
        let duration = self.rng.range(100, 1_500) * MS;
        if self.rng.one_in(2) {
            let (no, power) = (self.rng.pick(&self.nodes).no, self.rng.one_in(2));
            return self.crash(no, power, duration);
        }
        self.cut_link();
        self.run_for(duration)?;
        self.heal();
        Ok(())
    }

    fn inject_fault(&mut self) -> Verdict {
        let regions = 1 + usize::from(self.scenario.nodes[1] > 0);
        let region = *self.rng.pick(&Region::BOTH[..regions]);
        let (local, remote) = (self.nodes_of(region), self.nodes_of(region.other()));
        let no = *self.rng.pick(&local);
        let (power, downtime) = (self.rng.one_in(2), self.rng.range(100, 4_000) * MS);
        match self.rng.range(0, 12) {
            0 | 1 => return self.crash(no, power, downtime),
            2 => {
                self.count("region outages");
                for no in local {
                    self.crash(no, power, 2 * downtime)?;
                }
            }
            3 => {
                self.count("pauses");
                self.note(format_args!("n{no} is paused for {} ms", downtime / MS));
                if let Some(run) = &mut self.node(no).run {
                    run.paused_until = host::now() + downtime;
                }
            }
            4 => self.cut_link(),
            5 => {
                self.count("one-way link cuts");
                self.note(format_args!("{region} cannot send to {}", region.other()));
                for from in local {
                    remote.iter().for_each(|to| self.net.cut(from, *to));
                }
            }
            6 => {
                self.count("connection resets");
                self.note(format_args!("the connections of n{no} to {} are reset", region.other()));
                remote.iter().for_each(|to| self.net.reset(no, *to));
                if remote.is_empty() {
                    self.net.reset(no, super::api::CLIENT_HOST);
                }
            }
            7 if local.len() > 1 => {
                self.count("partitions within a region");
                self.note(format_args!("n{no} is partitioned from its cluster"));
                for other in local.into_iter().filter(|other| *other != no) {
                    self.net.cut(no, other);
                    self.net.cut(other, no);
                }
            }
            8 if !remote.is_empty() => {
                self.jump_clock(local[0], local.len() > 1);
                if self.rng.one_in(2) {
                    return self.crash(local[0], power, downtime);
                }
            }
            _ => self.heal(),
        }
        Ok(())
    }

    /// Sets a node's wall clock far off, or corrects it. Only one clock per cluster may jump, because a cluster trusts a
    /// majority of its clocks.
    fn jump_clock(&mut self, no: NodeNo, has_peers: bool) {
        // A node without peers accepts a clock that is up to a week ahead at startup.
        let size = if has_peers { JUMP_MS } else { 100 * JUMP_MS };
        let jump = *self.rng.pick(&[size, -size]);
        let node = self.node(no);
        let offset = if node.wall_offset_ms.abs() == size { 0 } else { jump };
        node.wall_offset_ms = offset;
        self.api.history().clock_error = CLOCK_TOLERANCE;
        self.count("clock jumps");
        self.note(format_args!("the clock of n{no} is off by {offset} ms"));
    }

    /// Cuts all connections between the regions.
    pub fn cut_link(&mut self) {
        self.count("link cuts");
        self.note(format_args!("the link is cut"));
        for eu in self.nodes_of(Region::Eu) {
            for us in self.nodes_of(Region::Us) {
                self.net.cut(eu, us);
                self.net.cut(us, eu);
            }
        }
    }

    /// Ends all partitions. Crashed and paused nodes return at their scheduled times, and wrong clocks stay wrong.
    pub fn heal(&mut self) {
        self.note(format_args!("the network is healed"));
        self.net.heal();
    }
}
