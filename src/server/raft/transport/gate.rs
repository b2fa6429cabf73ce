//! Keeps a rejected entry from replicas that were absent when it was rejected.
//!
//! Such a replica may be able to apply the entry, and would then diverge. It receives a blank entry with the same ID,
//! which has the same effect as the rejection.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use parking_lot::Mutex;

use crate::types::Entry;

/// Records and filters the entries that a replica sends.
#[derive(Debug, Default)]
pub(crate) struct EntryGate(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The highest index that has been sent to each replica since this one started.
    sent: BTreeMap<u64, u64>,
    /// An entry whose rejection is undecided, and the replicas that must not receive it.
    withheld: Option<(u64, Vec<u64>)>,
    blanked: Vec<u64>,
}

impl EntryGate {
    /// Prepares entries for replica `to`. Returns `false` if they must not be sent yet.
    pub fn pass(&self, to: u64, entries: &mut [Entry]) -> bool {
        let Some(last) = entries.last().map(|entry| entry.log_id.index) else {
            return true;
        };
        let mut state = self.0.lock();
        if matches!(&state.withheld, Some((index, from)) if last >= *index && from.contains(&to)) {
            return false;
        }
        for entry in entries
            .iter_mut()
            .filter(|entry| state.blanked.contains(&entry.log_id.index))
        {
            entry.payload = EntryPayload::Blank;
        }
        let sent = state.sent.entry(to).or_default();
        *sent = last.max(*sent);
        true
    }

    pub fn has_sent(&self, to: u64, index: u64) -> bool {
        self.0.lock().sent.get(&to) >= Some(&index)
    }

    /// Withholds the entry at `index` from exactly these replicas. Returns `false`, and changes nothing, if it is too late.
    pub fn withhold(&self, index: u64, from: Vec<u64>) -> bool {
        let mut state = self.0.lock();
        let is_in_time = from.iter().all(|to| state.sent.get(to) < Some(&index));
        if is_in_time {
            state.withheld = Some((index, from));
        }
        is_in_time
    }

    /// Stops withholding an entry, and sets the entries that are sent as blank entries.
    pub fn release(&self, blanked: &[u64]) {
        let mut state = self.0.lock();
        (state.withheld, state.blanked) = (None, blanked.to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{LeaderId, LogId, Proposal};

    fn entry(index: u64) -> [Entry; 1] {
        [Entry {
            log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index),
            payload: EntryPayload::Normal(Proposal("command".into())),
        }]
    }

    #[test]
    fn absent_replica_never_gets_the_command() {
        let gate = EntryGate::default();
        assert!(gate.pass(2, &mut entry(9)) && gate.pass(3, &mut entry(8)));
        assert!(!gate.withhold(9, vec![2, 3]));
        assert!(gate.withhold(9, vec![3]));
        assert!(!gate.pass(3, &mut entry(9)) && !gate.has_sent(3, 9));
        assert!(gate.pass(3, &mut entry(8)) && gate.pass(2, &mut entry(10)));
        gate.release(&[9]);
        for (index, is_blank) in [(9, true), (10, false)] {
            let mut entries = entry(index);
            assert!(gate.pass(3, &mut entries));
            assert_eq!(matches!(entries[0].payload, EntryPayload::Blank), is_blank);
        }
    }
}
