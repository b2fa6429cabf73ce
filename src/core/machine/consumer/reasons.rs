//! Stores the text with which a client explains why it made a message a dead letter.
//!
//! A dead letter reason is kept only while its message is a dead letter. The number of reasons is limited, and those
//! with the lowest sequences are deleted first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crate::model::limits::DEAD_REASONS_MAX;

/// This bit is set in the number of each consumer storage record that holds a dead letter reason. The other bits of the
/// record number are the message's sequence.
pub(super) const REASON_PART_BIT: u64 = 1 << 63;

/// Dead letter reasons by sequence.
pub type DeadLetterReasons = Arc<BTreeMap<u64, Arc<str>>>;

#[derive(Debug, Default)]
pub(super) struct Reasons {
    all: DeadLetterReasons,
    /// Sequences whose dead letter reasons must be written to storage or deleted from it.
    changed: BTreeSet<u64>,
}

impl Reasons {
    /// Loads `record` if its record number `part` marks it as a dead letter reason. Returns false for any other record.
    pub fn load(&mut self, part: u64, record: &[u8]) -> bool {
        if part >= REASON_PART_BIT {
            Arc::make_mut(&mut self.all).insert(part - REASON_PART_BIT, String::from_utf8_lossy(record).into());
        }
        part >= REASON_PART_BIT
    }

    pub fn by_sequence(&self) -> &DeadLetterReasons {
        &self.all
    }

    /// Records the client's explanation for messages that have just become dead letters.
    pub fn add(&mut self, sequences: Range<u64>, reason: &str) {
        if reason.is_empty() {
            return;
        }
        let (all, reason) = (Arc::make_mut(&mut self.all), Arc::<str>::from(reason));
        for sequence in sequences.rev().take(DEAD_REASONS_MAX) {
            all.insert(sequence, reason.clone());
            self.changed.insert(sequence);
        }
        while all.len() > DEAD_REASONS_MAX {
            self.changed.extend(all.pop_first().map(|(sequence, _)| sequence));
        }
    }

    /// Replaces all reasons.
    pub fn replace(&mut self, reasons: &BTreeMap<u64, String>) {
        self.retain(|sequence| reasons.contains_key(&sequence));
        for (sequence, reason) in reasons {
            if self.all.get(sequence).is_none_or(|known| **known != **reason) {
                Arc::make_mut(&mut self.all).insert(*sequence, reason.as_str().into());
                self.changed.insert(*sequence);
            }
        }
    }

    /// Deletes the reasons of messages that are no longer dead letters.
    pub fn retain(&mut self, is_dead: impl Fn(u64) -> bool) {
        let gone: Vec<u64> = self.all.keys().copied().filter(|at| !is_dead(*at)).collect();
        for sequence in gone {
            Arc::make_mut(&mut self.all).remove(&sequence);
            self.changed.insert(sequence);
        }
    }

    /// Saves the dead letter reasons that have changed since the last call. Each is stored in its own record. `write`
    /// receives the record's number and the text, or `None` if the record must be deleted.
    pub fn write(&mut self, mut write: impl FnMut(u64, Option<Vec<u8>>)) {
        for sequence in std::mem::take(&mut self.changed) {
            let reason = self.all.get(&sequence);
            write(
                REASON_PART_BIT | sequence,
                reason.map(|reason| reason.as_bytes().to_vec()),
            );
        }
    }
}
