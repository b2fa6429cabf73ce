//! A hash index over message IDs that never rehashes and never deletes single entries.
//!
//! Message IDs are numbered in the order of their insertion. That insertion number is called the *ordinal*. The index
//! is a queue of fixed-size tables, each for a range of ordinals. A table is dropped when its last ID has expired, so
//! neither growth nor expiry stalls the state machine. A slot holds only an ordinal and a few bits of the hash, so the
//! caller must verify each candidate match.

use std::collections::VecDeque;
use std::hash::BuildHasher;

use foldhash::quality::RandomState;

use super::block::Fingerprint;

/// The low bits of a slot hold the ID's position in its table, plus one. The high bits hold a part of the hash.
const POSITION_BITS: u32 = 21;
const POSITION_MASK: u32 = (1 << POSITION_BITS) - 1;
const SLOTS_MIN: usize = 32;
const SLOTS_MAX: usize = 1 << POSITION_BITS;
/// A new table has this many slots for each message ID in the deduplication window, so that a lookup visits few tables.
const GROWTH: usize = 4;

/// An open-addressing table with linear probing. An empty slot is 0.
#[derive(Debug)]
struct Table {
    /// The insertion number of the table's first ID.
    first: u64,
    len: u32,
    slots: Box<[u32]>,
}

impl Table {
    fn is_full(&self) -> bool {
        self.len as usize >= self.slots.len() / 8 * 5
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    /// The hash tables, oldest first.
    tables: VecDeque<Table>,
    next_ordinal: u64,
    /// The hasher is randomly seeded, so that clients cannot choose message IDs that collide. The seed does not affect
    /// any result.
    hasher: RandomState,
}

impl Index {
    /// Returns the insertion number that the next ID will get.
    pub fn next_ordinal(&self) -> u64 {
        self.next_ordinal
    }

    /// Returns the start of the ID's probe sequence, and the hash bits to store in its slot.
    fn hash(&self, id: Fingerprint) -> (usize, u32) {
        let hash = self.hasher.hash_one(id);
        (hash as usize, (hash >> 32) as u32 & !POSITION_MASK)
    }

    /// Adds an ID under the next insertion number. `remembered` is the current number of IDs, which determines the size
    /// of a new table.
    pub fn push(&mut self, id: Fingerprint, remembered: usize) {
        if self.tables.back().is_none_or(Table::is_full) {
            let slots = (remembered * GROWTH).clamp(SLOTS_MIN, SLOTS_MAX).next_power_of_two();
            self.tables.push_back(Table {
                first: self.next_ordinal,
                len: 0,
                slots: vec![0; slots].into(),
            });
        }
        let (mut at, tag) = self.hash(id);
        let table = self.tables.back_mut().expect("a table with a free slot was added");
        let mask = table.slots.len() - 1;
        while table.slots[at & mask] != 0 {
            at = at.wrapping_add(1);
        }
        table.len += 1;
        table.slots[at & mask] = tag | table.len;
        self.next_ordinal += 1;
    }

    /// Calls `verify` with the insertion number of each candidate match for `id`, and returns the first result that is
    /// `Some`.
    pub fn find<T>(&self, id: Fingerprint, verify: impl Fn(u64) -> Option<T>) -> Option<T> {
        let (start, tag) = self.hash(id);
        for table in self.tables.iter().rev() {
            let mask = table.slots.len() - 1;
            let mut at = start & mask;
            while table.slots[at] != 0 {
                let slot = table.slots[at];
                if slot & !POSITION_MASK == tag
                    && let Some(found) = verify(table.first + u64::from(slot & POSITION_MASK) - 1)
                {
                    return Some(found);
                }
                at = (at + 1) & mask;
            }
        }
        None
    }

    /// Frees the tables in which all IDs have insertion numbers below `ordinal`.
    pub fn drop_below(&mut self, ordinal: u64) {
        let is_expired = |table: &Table| table.first + u64::from(table.len) <= ordinal;
        while self.tables.front().is_some_and(is_expired) {
            self.tables.pop_front();
        }
    }

    /// Returns the heap memory used by the index, in bytes.
    pub fn bytes(&self) -> usize {
        self.tables.iter().map(|table| size_of_val(&*table.slots)).sum()
    }
}
