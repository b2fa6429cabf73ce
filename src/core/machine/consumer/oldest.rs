//! Describes a consumer's oldest pending messages, for operators who look for a stuck one.
//!
//! Nothing in this module is stored, so none of it may influence deliveries.

use std::collections::BTreeMap;
use std::ops::Range;

use super::ConsumerState;
use super::runs::{Run, RunState, Runs};
use super::status::ConsumerStatus;
use crate::wire::v1::PendingMessage;

/// Number of pending messages in a status.
const SHOWN: usize = 5;
/// Number of pending runs that are searched for them. In a keyed consumer, undelivered runs lie between them.
const RUNS_SEARCHED: usize = 64;
/// Number of nak reasons that are kept.
const ERRORS_MAX: usize = 4 * SHOWN;

/// The last nak reasons of the pending messages with the lowest sequences.
#[derive(Debug, Default)]
pub(super) struct LastErrors(BTreeMap<u64, String>);

impl LastErrors {
    pub fn add(&mut self, sequences: Range<u64>, reason: &str) {
        if !reason.is_empty() {
            self.0
                .extend(sequences.take(SHOWN).map(|sequence| (sequence, reason.to_owned())));
        }
    }

    /// Deletes the reasons of settled messages, and those beyond the limit.
    pub fn prune(&mut self, runs: &Runs) {
        self.0
            .retain(|sequence, _| runs.at(*sequence).is_some_and(|run| run.state != RunState::Dead));
        while self.0.len() > ERRORS_MAX {
            self.0.pop_last();
        }
    }
}

impl ConsumerState {
    /// Returns the first delivered and unsettled messages at or after `first_pending`.
    pub(super) fn oldest_pending(&self, first_pending: u64) -> Vec<PendingMessage> {
        let describe = |sequence: u64, run: &Run| {
            let (is_held, due_us) = match run.state {
                RunState::Held { due, .. } => (true, due.get()),
                RunState::Waiting { from } => (false, from.get()),
                RunState::Dead => (false, 0),
            };
            PendingMessage {
                sequence,
                attempts: run.attempt,
                since_us: self.time.get(),
                is_held,
                due_us,
                last_error: self.last_errors.0.get(&sequence).cloned().unwrap_or_default(),
            }
        };
        let runs = self.runs.from(first_pending).take(RUNS_SEARCHED);
        runs.filter(|(_, run)| run.attempt > 0 && run.state != RunState::Dead)
            .flat_map(|(first, run)| (first..first + run.count).map(move |sequence| describe(sequence, &run)))
            .take(SHOWN)
            .collect()
    }
}

impl ConsumerStatus {
    /// Takes over the times since which messages have been pending from the consumer's previous status.
    pub fn continue_from(&mut self, previous: &Self) {
        if self.consumer.reset_revision != previous.consumer.reset_revision {
            return;
        }
        for message in &mut self.oldest_pending {
            let mut known = previous.oldest_pending.iter();
            if let Some(known) = known.find(|known| known.sequence == message.sequence) {
                message.since_us = known.since_us;
            }
        }
    }
}
