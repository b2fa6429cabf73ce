//! Random fault injection.

use super::invariants::Verdict;
use super::world::{Event, World};
use crate::env::net::{MS, NodeNo};

impl World {
    /// Injects one fault and schedules the next.
    pub fn fault(&mut self) -> Verdict {
        if self.quiet {
            return Ok(());
        }
        // Operator commands take time and need a quorum, so inject faults less often.
        let pace = if self.scenario.control_plane { 3 } else { 1 };
        let next = self.now + self.rng.range(20, 900) * pace * MS;
        self.at(next, Event::Fault);
        let nodes = self.nodes.len() as u64;
        let one = self.rng.range(1, nodes + 1) as NodeNo;
        let other = self.rng.range(1, nodes + 1) as NodeNo;
        if self.scenario.failed_syncs && self.rng.one_in(4) {
            if let Some(run) = self.node(one).run.as_mut() {
                run.sync_fails = true;
            }
            return Ok(());
        }
        if self.scenario.replica_failures && self.rng.one_in(3) {
            return self.fail_replica();
        }
        match self.rng.range(0, 22) {
            0..=2 => self.crash_and_restart(one, false),
            3..=5 => self.crash_and_restart(one, true),
            6 => {
                self.note(format_args!("power fails on all nodes"));
                for no in 1..=self.nodes.len() {
                    self.crash_and_restart(no, true)?;
                }
                Ok(())
            }
            7..=8 => {
                let to = self.now + self.rng.range(100, 2_500) * MS;
                if let Some(run) = self.node(one).run.as_mut() {
                    run.paused_until = to;
                    self.note(format_args!("n{one} is paused"));
                    self.at(to, Event::Resume(one));
                }
                Ok(())
            }
            9..=10 => {
                let to = self.now + self.rng.range(200, 4_000) * MS;
                if let Some(run) = self.node(one).run.as_mut() {
                    run.slow_until = to;
                    self.note(format_args!("n{one} has a slow disk"));
                }
                Ok(())
            }
            11..=12 => {
                self.note(format_args!("the link from n{one} to n{other} is cut"));
                self.net.cut(one, other);
                Ok(())
            }
            13..=15 => {
                let mut side = Vec::new();
                // Either separate the leader and the learners from the other voters, or partition at random.
                let apart = if self.rng.one_in(2) { self.other_voters() } else { None };
                for no in 1..=self.nodes.len() {
                    let with = match &apart {
                        Some(voters) => !voters.contains(&no),
                        None => self.rng.one_in(2),
                    };
                    if with {
                        side.push(no);
                    }
                }
                self.note(format_args!("partition: {side:?}"));
                for a in 1..=self.nodes.len() {
                    for b in 1..=self.nodes.len() {
                        if side.contains(&a) != side.contains(&b) {
                            self.net.cut(a, b);
                        }
                    }
                }
                Ok(())
            }
            16..=18 => {
                self.note(format_args!("the network is healed"));
                self.net.heal();
                Ok(())
            }
            19 => {
                let loss = self.rng.range(0, 3) * 15;
                self.note(format_args!("one segment in {loss} is lost"));
                self.net.lose_one_in(loss);
                Ok(())
            }
            _ => {
                self.note(format_args!("connections between n{one} and n{other} are reset"));
                self.net.reset(one, other);
                Ok(())
            }
        }
    }

    /// Returns the nodes of a random group's voters, excluding the leader.
    fn other_voters(&mut self) -> Option<Vec<NodeNo>> {
        let groups = self.groups();
        let group = *self.rng.pick(&groups);
        let leader = self.leader(group)?;
        // Use the true voters, because the leader's own view may be corrupted by a planted bug.
        let nodes = self
            .voters_of(group)
            .into_iter()
            .filter_map(|voter| self.places.get(&voter).copied());
        Some(nodes.filter(|no| *no != leader).collect())
    }

    pub fn crash_and_restart(&mut self, no: NodeNo, power: bool) -> Verdict {
        // With a control plane, outages are long enough for some nodes to be replaced.
        let downtime_max = if self.scenario.control_plane { 6_000 } else { 2_500 };
        let back = self.now + self.rng.range(1, downtime_max) * MS;
        if self.node(no).run.is_some() {
            self.crash(no, power)?;
            self.at(back, Event::Start(no));
        }
        Ok(())
    }

    /// Stops injecting faults, heals the network and restarts every node.
    pub fn heal(&mut self) -> Verdict {
        self.quiet = true;
        self.note(format_args!("all faults are healed"));
        self.net.heal();
        self.net.lose_one_in(0);
        for no in 1..=self.nodes.len() {
            if let Some(run) = self.node(no).run.as_mut() {
                run.paused_until = 0;
                run.slow_until = 0;
                run.sync_fails = false;
            }
            self.start(no)?;
            self.slice(no)?;
        }
        Ok(())
    }
}
