//! Exchanges clock readings between nodes, so that no node relies on its own clock alone. `base::clock` evaluates the
//! readings.
//!
//! Every node polls every other node. The round-trip time bounds the error of a reading, and is much smaller than any
//! harmful clock skew.
//!
//! Each round costs one request per ordered pair of nodes, which would not suit clusters of hundreds of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::local::LocalNode;
use crate::base::alarms::AlarmKind;
use crate::base::clock::{Agreement, Correction, DISAGREEMENT_US_MAX, PeerReading};
use crate::model::NodeId;
use crate::raft::transport::{PeerMethod, Peers};
use crate::wire::internal as pb;

/// Interval between polling rounds.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between polling rounds while fewer than a majority of the nodes have responded.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a clock request. The error of a reading is at most half of this.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Time after startup at which a node raises the clock alarm if it still has no clock readings from a majority of the
/// nodes.
const NO_MAJORITY_ALARM_DELAY: Duration = Duration::from_secs(60);

/// Compares this node's clock with the clocks of its peers, until cancelled.
pub(super) async fn compare(local: Arc<LocalNode>, peers: Peers, token: CancellationToken) {
    let mut changes = local.view.watch();
    while local.view.cluster().is_none() {
        match token.run_until_cancelled(changes.changed()).await {
            Some(Ok(())) => {}
            Some(Err(_)) | None => return,
        }
    }
    let (begun, mut connected) = (Instant::now(), peers.connected());
    loop {
        connected.borrow_and_update();
        let round = local.compare_once(&peers, begun);
        let pause = match token.run_until_cancelled(round).await {
            None => return,
            Some(Agreement::Unknown) => FAST_POLL_INTERVAL,
            Some(Agreement::Agrees | Agreement::Off { .. } | Agreement::Split { .. }) => POLL_INTERVAL,
        };
        let wait = async {
            // Poll early when a node connects. The delay batches several connections into one round.
            let _ = tokio::time::timeout(pause, connected.changed()).await;
            tokio::time::sleep(FAST_POLL_INTERVAL).await;
        };
        if token.run_until_cancelled(wait).await.is_none() {
            return;
        }
    }
}

impl LocalNode {
    pub(super) fn clock_report(&self) -> pb::NodeClock {
        let own = self.clock.own_time();
        pb::NodeClock {
            time_us: own.time_us,
            confirmed: own.confirmed,
            doubtful: own.distrusted,
            early: self.early_stamps(),
        }
    }

    fn early_stamps(&self) -> Vec<pb::EarlyStamps> {
        let past = self.clock.corrections();
        let own = Some((self.facts.node.get(), past.own)).filter(|(_, shifts)| !shifts.is_empty());
        let all = past.peers.into_iter().chain(own);
        all.map(|(node_id, shifts)| pb::EarlyStamps {
            node_id,
            stamps: shifts.iter().map(early_stamp).collect(),
        })
        .collect()
    }

    fn merge_early_stamps(&self, from: NodeId, reports: Vec<pb::EarlyStamps>) {
        for report in reports.into_iter().filter(|of| of.node_id != self.facts.node.get()) {
            let shifts = report.stamps.iter().map(|stamp| Correction {
                from_us: stamp.from_us,
                until_us: stamp.until_us,
                by_us: stamp.by_us,
            });
            self.clock
                .add_peer_corrections(from.get(), report.node_id, shifts.collect());
        }
    }

    async fn compare_once(&self, peers: &Peers, begun: Instant) -> Agreement {
        let others = self.clock_peers(peers);
        let requests = others.iter().map(|node| self.request_clock(peers, *node));
        let started = std::time::Instant::now();
        let answers = join_all(requests).await;
        if self.clock.paused_since(started) {
            return Agreement::Unknown;
        }
        let answers = others.iter().zip(answers);
        let samples: BTreeMap<_, _> = answers.filter_map(|(node, reading)| Some((*node, reading?))).collect();
        let readings: Vec<PeerReading> = samples.values().copied().collect();
        let standing = self.clock.compare_with_peers(others.len() + 1, &readings).agreement;
        match self.alarm_text(standing, &samples, begun.elapsed()) {
            // Keep the alarm's original text, because the measured skew changes with every reading.
            Some(_) if self.alarms.is_on(AlarmKind::ClockOff) => {}
            Some(reason) => self.alarms.raise(AlarmKind::ClockOff, reason),
            None => self.alarms.clear(AlarmKind::ClockOff),
        }
        standing
    }

    /// Returns all other nodes that have not been removed. Includes the peers whose addresses were saved on disk before
    /// the last restart, because the local copy of the catalog may be stale.
    fn clock_peers(&self, peers: &Peers) -> BTreeSet<NodeId> {
        let is_removed = |node: &NodeId| {
            let record = self.view.node(*node);
            record.is_some_and(|record| record.state() == pb::NodeState::Removed)
        };
        let known = self.view.nodes().into_iter().map(|node| NodeId::new(node.node_id));
        // Skip nodes that are missing from the catalog because a rescue rolled it back. Such nodes cannot be removed,
        // so they would otherwise count towards the cluster's size forever.
        let skipped = self.view.cluster().map_or(0, |cluster| cluster.skipped_node_ids());
        let remembered = peers.known().into_iter().map(|peer| peer.node);
        let remembered = remembered.filter(|node| node.get() > skipped);
        let others = known.chain(remembered).filter(|node| *node != self.facts.node);
        others.filter(|node| !is_removed(node)).collect()
    }

    /// Reads a peer's clock. Returns `None` if the peer is unreachable or does not trust its own clock.
    async fn request_clock(&self, peers: &Peers, node: NodeId) -> Option<PeerReading> {
        let asked_us = self.clock.monotonic_us();
        let call = pb::NodePing {
            clock: true,
            ..Default::default()
        }
        .encode_to_vec();
        let answer = peers
            .call(node, PeerMethod::NodePing, call.into(), REQUEST_TIMEOUT)
            .await
            .ok()?;
        let answered_us = self.clock.monotonic_us();
        let clock = pb::NodePong::decode(answer).ok()?.clock?;
        self.merge_early_stamps(node, clock.early);
        (!clock.doubtful).then_some(PeerReading {
            time_us: clock.time_us,
            at_us: asked_us + answered_us.saturating_sub(asked_us) / 2,
            confirmed: clock.confirmed,
        })
    }

    /// Returns the text of the clock alarm, or `None` if no alarm is needed.
    fn alarm_text(
        &self,
        standing: Agreement,
        samples: &BTreeMap<NodeId, PeerReading>,
        waited: Duration,
    ) -> Option<String> {
        let difference = |node: &NodeId, reading: &PeerReading| {
            let name = self.view.node_name(*node);
            let own = self.clock.own_time().time_us;
            let now = reading.time_us + self.clock.monotonic_us().saturating_sub(reading.at_us);
            let by = rounded(now.abs_diff(own));
            match (now.abs_diff(own) < DISAGREEMENT_US_MAX, now > own) {
                (true, _) => format!("{name} agrees"),
                (false, true) => format!("{name} is {by} ahead"),
                (false, false) => format!("{name} is {by} behind"),
            }
        };
        let others = || {
            samples
                .iter()
                .map(|(node, reading)| difference(node, reading))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let name = &self.facts.name;
        match standing {
            Agreement::Agrees => None,
            Agreement::Off { ahead_us } => {
                let by = rounded(ahead_us.unsigned_abs());
                let way = if ahead_us < 0 { "ahead of" } else { "behind" };
                Some(format!(
                    "the clock of this node, {name}, is {by} {way} the other nodes ({}): expiry is suspended for the \
                     shards it leads, and messages are timestamped with the other nodes' time; correct its clock, \
                     and expiry resumes automatically",
                    others()
                ))
            }
            Agreement::Split { .. } => Some(format!(
                "the node clocks differ, and no majority agrees: relative to this node, {name}, {}; expiry is \
                 suspended for the shards it leads; correct the clocks, and expiry resumes automatically",
                others()
            )),
            Agreement::Unknown => (waited >= NO_MAJORITY_ALARM_DELAY).then(|| {
                format!(
                    "this node, {name}, has not compared its clock with a majority of the nodes since it started: \
                     expiry is suspended for the shards it leads; restart the offline nodes, or remove those that \
                     are permanently lost"
                )
            }),
        }
    }
}

fn rounded(us: u64) -> String {
    crate::model::duration::show((us + 500_000) / 1_000_000 * 1_000_000)
}

fn early_stamp(shift: &Correction) -> pb::EarlyStamp {
    pb::EarlyStamp {
        from_us: shift.from_us,
        until_us: shift.until_us,
        by_us: shift.by_us,
    }
}
