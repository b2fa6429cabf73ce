//! Groups the records of one publish by subject, so that each subject gets one subject index entry.
//!
//! This code runs for every published record. The tables are therefore reused between publishes, so that there is no
//! allocation per record.

use std::hash::{BuildHasher, RandomState};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::model::subject::Filter;

/// Maximum number of per-subject buffers kept between publishes, so that a burst of subjects does not hold memory
/// forever.
const GROUPS_KEPT: usize = 4_096;
const OFFSETS_KEPT: usize = 1_024;

#[derive(Debug, Default)]
struct Group {
    hash: u64,
    subject: String,
    offsets: Vec<u32>,
    /// Size of the last record.
    size: u32,
}

#[derive(Debug, Clone, Copy, Default)]
struct Slot {
    hash: u64,
    /// The subject's index in `groups` plus one, or 0 for a free slot.
    group: u32,
}

/// Groups the records of one publish by subject. The table is cleared and reused for each publish.
#[derive(Debug)]
pub(crate) struct Subjects {
    /// A hash table with open addressing. Its size is a power of two, and at most half of the slots are used.
    slots: Vec<Slot>,
    groups: Vec<Group>,
    used: usize,
    /// Indexes into `groups`, sorted by subject. Filled by `sorted`.
    order: Vec<u32>,
    /// Whether `order` is up to date.
    is_sorted: bool,
    /// A random seed, so that clients cannot choose subjects that collide. The seed does not affect the writes to
    /// storage, because subjects are visited in sorted order.
    seed: u64,
}

impl Default for Subjects {
    fn default() -> Self {
        Self {
            slots: vec![Slot::default(); 64],
            groups: Vec::new(),
            used: 0,
            order: Vec::new(),
            is_sorted: false,
            seed: RandomState::new().hash_one(0u8),
        }
    }
}

impl Subjects {
    /// Returns the index that identifies `subject` in this table, adding the subject if needed. Fails if the subject is
    /// not UTF-8.
    #[inline]
    pub fn group(&mut self, subject: &[u8]) -> Result<u32, std::str::Utf8Error> {
        let hash = xxh3_64_with_seed(subject, self.seed);
        let mask = self.slots.len() - 1;
        let mut at = hash as usize & mask;
        loop {
            let slot = self.slots[at];
            if slot.group == 0 {
                return self.add(subject, hash, at);
            }
            if slot.hash == hash && self.groups[slot.group as usize - 1].subject.as_bytes() == subject {
                return Ok(slot.group - 1);
            }
            at = (at + 1) & mask;
        }
    }

    #[cold]
    fn add(&mut self, subject: &[u8], hash: u64, at: usize) -> Result<u32, std::str::Utf8Error> {
        let subject = std::str::from_utf8(subject)?;
        let index = self.used;
        if index == self.groups.len() {
            self.groups.push(Group::default());
        }
        let group = &mut self.groups[index];
        group.hash = hash;
        group.subject.clear();
        group.subject.push_str(subject);
        self.used += 1;
        self.slots[at] = Slot {
            hash,
            group: self.used as u32,
        };
        if self.used * 2 > self.slots.len() {
            self.grow();
        }
        Ok(index as u32)
    }

    fn grow(&mut self) {
        let mask = self.slots.len() * 2 - 1;
        self.slots.clear();
        self.slots.resize(mask + 1, Slot::default());
        for (index, group) in self.groups[..self.used].iter().enumerate() {
            let mut at = group.hash as usize & mask;
            while self.slots[at].group != 0 {
                at = (at + 1) & mask;
            }
            self.slots[at] = Slot {
                hash: group.hash,
                group: index as u32 + 1,
            };
        }
    }

    /// Adds a record to the subject with index `group`. `offset` is relative to the first sequence of the publish, and
    /// must increase with each call.
    #[inline]
    pub fn push(&mut self, group: u32, offset: u32, size: u32) {
        self.is_sorted = false;
        let group = &mut self.groups[group as usize];
        group.offsets.push(offset);
        group.size = size;
    }

    /// Returns the subject with index `group` and its number of records.
    pub fn of_group(&self, group: u32) -> (&str, usize) {
        let group = &self.groups[group as usize];
        (&group.subject, group.offsets.len())
    }

    /// Removes and returns the offsets below `offset` of the subject with index `group`.
    pub fn take_before(&mut self, group: u32, offset: u32) -> impl Iterator<Item = u32> {
        let offsets = &mut self.groups[group as usize].offsets;
        let end = offsets.partition_point(|at| *at < offset);
        offsets.drain(..end)
    }

    /// Removes the records below `offset` from all subjects.
    pub fn drop_before(&mut self, offset: u32) {
        (0..self.used as u32).for_each(|group| drop(self.take_before(group, offset)));
    }

    /// Returns the offset of the last record whose subject matches `filter`.
    pub fn last_matching(&self, filter: &Filter) -> Option<u32> {
        let groups = self.groups[..self.used].iter();
        let matching = groups.filter(|group| filter.matches(&group.subject));
        matching.filter_map(|group| group.offsets.last().copied()).max()
    }

    /// Returns the offset of the last record of `subject`.
    pub fn last(&self, subject: &str) -> Option<u32> {
        let hash = xxh3_64_with_seed(subject.as_bytes(), self.seed);
        let mask = self.slots.len() - 1;
        let mut at = hash as usize & mask;
        loop {
            let slot = self.slots[at];
            if slot.group == 0 {
                return None;
            }
            let group = &self.groups[slot.group as usize - 1];
            if slot.hash == hash && group.subject == subject {
                return group.offsets.last().copied();
            }
            at = (at + 1) & mask;
        }
    }

    /// Returns each subject with the offsets of its records and the size of its last record, sorted by subject.
    /// Subjects that occur only in rejected batches are omitted.
    ///
    /// Subject order is also storage key order, and the storage engine inserts a thousand sorted keys several times
    /// faster than unsorted ones.
    pub fn sorted(&mut self) -> impl Iterator<Item = (&str, &[u32], u32)> {
        let groups = &self.groups[..self.used];
        let is_used = |index: &u32| !groups[*index as usize].offsets.is_empty();
        if self.is_sorted {
            self.order.retain(is_used);
        } else {
            self.order.clear();
            self.order.extend((0..self.used as u32).filter(is_used));
            self.order
                .sort_unstable_by(|a, b| groups[*a as usize].subject.cmp(&groups[*b as usize].subject));
            self.is_sorted = true;
        }
        self.order.iter().map(|index| {
            let group = &groups[*index as usize];
            (group.subject.as_str(), group.offsets.as_slice(), group.size)
        })
    }

    /// Empties the table for the next publish.
    pub fn clear(&mut self) {
        self.is_sorted = false;
        if self.used > GROUPS_KEPT {
            *self = Self {
                seed: self.seed,
                ..Self::default()
            };
            return;
        }
        // With few subjects in a large table, removing each is cheaper than clearing the whole table.
        let mask = self.slots.len() - 1;
        if self.used * 8 < self.slots.len() {
            for group in &self.groups[..self.used] {
                let mut at = group.hash as usize & mask;
                while self.slots[at].group != 0 {
                    self.slots[at] = Slot::default();
                    at = (at + 1) & mask;
                }
            }
        } else {
            self.slots.fill(Slot::default());
        }
        for group in &mut self.groups[..self.used] {
            group.offsets.clear();
            group.offsets.shrink_to(OFFSETS_KEPT);
        }
        self.used = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_reusable_across_publishes() {
        let mut subjects = Subjects::default();
        for round in 0..4 {
            let count = [10usize, 10_000, 3, 200][round];
            for i in 0..count * 3 {
                let group = subjects.group(format!("s.{}", i % count).as_bytes()).expect("text");
                assert_eq!(group as usize, i % count);
                subjects.push(group, i as u32, 1);
            }
            assert_eq!(subjects.last("s.1"), Some(count as u32 * 2 + 1));
            assert_eq!(subjects.last("none"), None);
            let found: Vec<_> = subjects.sorted().map(|(s, o, _)| (s.to_string(), o.to_vec())).collect();
            assert_eq!(found.len(), count);
            assert!(found.is_sorted_by_key(|(subject, _)| subject.clone()));
            for (subject, offsets) in &found {
                let i: u32 = subject.trim_start_matches("s.").parse().expect("a number");
                assert_eq!(offsets, &[i, i + count as u32, i + 2 * count as u32]);
            }
            subjects.clear();
            assert_eq!(subjects.last("s.1"), None);
            assert!(subjects.slots.iter().all(|slot| slot.group == 0), "round {round}");
        }
        assert!(subjects.group(&[0xff]).is_err());
    }
}
