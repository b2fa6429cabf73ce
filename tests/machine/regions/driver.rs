//! Runs the real failover state machine of each cluster. This replaces the gateway's driver: operations act on the
//! simulated catalogs, shards and links, and may be delayed, lost, repeated or refused.

use std::collections::BTreeMap;

use mainstem::control::failover::{
    Action, Change, Context, Event, FAILOVER_TIMEOUT, Machine, Operation, OperationId, Outcome, Position,
};
use mainstem_core::wire::internal::v1::{self as pb, CopyRole};

use super::cluster::{CLUSTERS, SHARDS, number_of};
use super::messages::Message;
use super::world::World;

/// Identifies an operation across all clusters and restarts.
pub type Ticket = u64;

/// The cluster and the operation that wait for a response.
type Caller = (usize, Ticket);

struct Running {
    id: OperationId,
    operation: Operation,
    caller: Option<Caller>,
}

/// The volatile state of a cluster's catalog leader.
#[derive(Default)]
pub struct Node {
    machine: Machine,
    running: BTreeMap<Ticket, Running>,
    /// The last ticket that was issued before the node started.
    started_after: Ticket,
}

fn is_seal_timer(operation: &Operation) -> bool {
    matches!(operation, Operation::Sleep(delay) if *delay == FAILOVER_TIMEOUT)
}

impl World {
    pub fn dispatch(&mut self, at: usize, event: Event, caller: Option<Caller>) {
        let cluster = &mut self.clusters[at];
        let (stream, copy) = (cluster.stream.clone(), cluster.copy());
        let context = Context {
            cluster: CLUSTERS[at],
            copy: &copy,
            copy_revision: stream.copy_revision,
            spec: stream.spec.as_ref().unwrap(),
            is_removed: false,
            is_rescued: false,
            is_leader: true,
            may_take_over: &|other| other != CLUSTERS[at],
        };
        match cluster.node.machine.step(&context, event) {
            Some(Action::Run(id, operation)) => self.start(at, Running { id, operation, caller }),
            Some(Action::Respond(result)) => {
                let ((to, ticket), outcome) = (caller.unwrap(), Outcome::Response(result));
                self.send(at, to, Message::Response { ticket, outcome });
            }
            Some(Action::ReportUnauthorized { cluster }) => panic!("{cluster} has the take-over right"),
            None => assert!(caller.is_none(), "a request gets no response"),
        }
    }

    fn start(&mut self, at: usize, running: Running) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.trace(at, format_args!("starts #{ticket}: {:?}", running.operation));
        if let Operation::Commit(change) = &running.operation {
            let change = change.clone();
            self.send(at, at, Message::Commit { ticket, change });
        } else if self.rng.percent(20) {
            self.send(at, at, Message::Perform(ticket));
        } else {
            // Most reads are prompt, because few promotions would finish otherwise.
            self.links.send_promptly(at, Message::Perform(ticket));
        }
        self.clusters[at].node.running.insert(ticket, running);
    }

    /// Completes an operation, unless it has timed out or the node has restarted.
    pub fn complete(&mut self, at: usize, ticket: Ticket, outcome: Outcome) {
        if let Some(running) = self.clusters[at].node.running.remove(&ticket) {
            self.dispatch(at, Event::Completed(running.id, outcome), running.caller);
        }
    }

    /// Returns a refusal with the given probability, until the faults stop.
    fn random_refusal(&mut self, percent: usize) -> Option<Outcome> {
        let refuses = !self.links.is_mended() && self.rng.percent(percent);
        refuses.then(|| Outcome::Refused("injected".into()))
    }

    pub fn perform(&mut self, at: usize, ticket: Ticket) {
        let Some(running) = self.clusters[at].node.running.get(&ticket) else {
            return;
        };
        let outcome = match running.operation.clone() {
            Operation::Sleep(_) | Operation::Commit(_) => return,
            Operation::Send { cluster, request } => {
                self.saw("requested");
                return self.send(at, number_of(&cluster), Message::HandOver { ticket, request });
            }
            Operation::Probe { cluster } | Operation::CheckCandidate { cluster }
                if self.links.joins(at, number_of(&cluster)) =>
            {
                Outcome::Done
            }
            Operation::Probe { .. } | Operation::CheckCandidate { .. } => Outcome::Refused("unreachable".into()),
            Operation::ApplySettings { .. } | Operation::CheckRetention { .. } => {
                self.random_refusal(5).unwrap_or(Outcome::Done)
            }
            Operation::ReadPosition => self.position(at),
            Operation::ReadSealed { .. } => return self.wake(at),
            Operation::CatchUp(sealed) => {
                let own = self.clusters[at].ends();
                for index in (0..SHARDS).filter(|index| own[*index] != sealed.ends[*index]) {
                    self.follow(at, index);
                }
                return self.wake(at);
            }
        };
        self.complete(at, ticket, outcome);
    }

    fn position(&self, at: usize) -> Outcome {
        Outcome::Position(Position {
            ends: self.clusters[at].ends().to_vec(),
            consumer_digests: Vec::new(),
        })
    }

    /// Completes the operations that were waiting for the shards' current state.
    pub fn wake(&mut self, at: usize) {
        let cluster = &self.clusters[at];
        let shard = |index| &cluster.shard(index).copy.machine;
        let ready = self.tickets(at, |operation| match operation {
            Operation::ReadSealed { revision, .. } => {
                (0..SHARDS).all(|index| shard(index).revision().get() >= *revision)
            }
            Operation::CatchUp(sealed) => (0..SHARDS).all(|index| shard(index).tail().get() >= sealed.ends[index].tail),
            Operation::Sleep(_)
            | Operation::Commit(_)
            | Operation::Send { .. }
            | Operation::Probe { .. }
            | Operation::CheckCandidate { .. }
            | Operation::ApplySettings { .. }
            | Operation::ReadPosition
            | Operation::CheckRetention { .. } => false,
        });
        for ticket in ready {
            self.complete(at, ticket, self.position(at));
        }
    }

    fn tickets(&self, at: usize, is_wanted: impl Fn(&Operation) -> bool) -> Vec<Ticket> {
        let running = self.clusters[at].node.running.iter();
        let wanted = running.filter(|(_, running)| is_wanted(&running.operation));
        wanted.map(|(ticket, _)| *ticket).collect()
    }

    pub fn receive_request(&mut self, at: usize, caller: Caller, request: Box<pb::HandOverRequest>) {
        let (from, ticket) = caller;
        if let Some(outcome) = self.random_refusal(5) {
            // The caller has lost the take-over right for a moment.
            return self.send(at, from, Message::Response { ticket, outcome });
        }
        let cluster = CLUSTERS[from].to_owned();
        self.dispatch(at, Event::Requested { cluster, request }, Some(caller));
    }

    /// Commits a change, even if its operation has timed out.
    pub fn commit(&mut self, at: usize, ticket: Ticket, change: &Change) {
        // Only a leader cancels a promotion, and its successor first waits for all earlier log entries.
        if matches!(change, Change::Cancel { .. }) && ticket <= self.clusters[at].node.started_after {
            return;
        }
        if let Some(copy) = self.apply_change(change, &self.clusters[at].copy()) {
            match change {
                Change::Seal(_) => self.saw("sealed"),
                Change::Grant(candidate) => {
                    self.ledger.grant(candidate.mark);
                    self.saw("granted");
                }
                Change::Abort { .. } => self.saw("reopened"),
                Change::Accept(_) => self.saw("handed over"),
                Change::Cancel { .. } => self.saw("cancelled"),
                Change::Adopt { .. } if copy.role() == CopyRole::Fenced => self.saw("fenced"),
                Change::Adopt { .. } | Change::RaiseTokens { .. } => {}
            }
            self.change(at, copy);
        }
        self.complete(at, ticket, Outcome::Done);
    }

    /// Ends each retry delay and times out each operation with the given probability. Seal timers continue.
    pub fn time_out(&mut self, at: usize, percent: usize) {
        for ticket in self.tickets(at, |operation| !is_seal_timer(operation)) {
            if self.rng.percent(percent) {
                self.complete(at, ticket, Outcome::Failed);
            }
        }
    }

    /// Fires the timers after which a sealed writer resumes writing.
    pub fn reopen(&mut self, at: usize) {
        for ticket in self.tickets(at, is_seal_timer) {
            self.complete(at, ticket, Outcome::Done);
        }
    }

    /// Replaces the catalog leader, which loses the machine's state.
    pub fn restart_node(&mut self, at: usize) {
        self.clusters[at].node = Node {
            started_after: self.last_ticket,
            ..Node::default()
        };
        let other = (at + 1 + self.rng.below(CLUSTERS.len() - 1)) % CLUSTERS.len();
        if self.links.joins(at, other) {
            self.dispatch(at, Event::AnnouncedAtStartup(self.announcement(other)), None);
        }
        self.dispatch(at, Event::Elected, None);
    }

    /// Checks that no flow survives the end of all failovers.
    pub fn check_idle(&mut self, at: usize) {
        self.reopen(at);
        let is_idle = self.clusters[at].node.machine.is_idle();
        assert!(is_idle, "the machine of {} is not idle in the end", CLUSTERS[at]);
    }
}
