//! Decides whether a batch fits in a shard that discards new messages, allowing for the messages that it replaces.
//!
//! Replaced messages are deleted only at the end of a log entry, so the shard's totals still include them. If a batch
//! does not fit by those totals, the replacements of the entry are simulated.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet, VecDeque};

use super::subjects::Subjects;
use crate::machine::outcome::Duplicate;
use crate::machine::port::{ShardView, ViewError};
use crate::machine::shard::budget::batches_max;
use crate::machine::shard::store::MessageStore;
use crate::machine::shard::timers::positions;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// Number of cached message sizes at which the cache is emptied.
const SIZES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    messages: u64,
    bytes: u64,
}

/// A new message. `group` is the index of its subject in [`Subjects`].
#[derive(Debug, Clone, Copy)]
struct Write {
    group: u32,
    size: u32,
    replaces_subject: bool,
}

/// The messages of a batch that are not duplicates, starting at its last rollup of the whole shard.
#[derive(Debug, Default)]
pub(super) struct Writes {
    messages: Vec<Write>,
    replaces_all: bool,
}

impl Writes {
    pub fn of(item: &pb::PublishItem, groups: &[u32], sizes: &[u32], duplicates: &[Duplicate]) -> Self {
        let write = |(&group, &size): (&u32, &u32)| {
            Some(Write {
                group,
                size,
                replaces_subject: false,
            })
        };
        let mut all: Vec<_> = groups.iter().zip(sizes).map(write).collect();
        for duplicate in duplicates {
            all[duplicate.position as usize] = None;
        }
        let mut start = None;
        if let Some(instructions) = &item.instructions {
            let count = all.len() as u32;
            for position in positions(&instructions.replace_subject, count) {
                if let Some(write) = &mut all[position as usize] {
                    write.replaces_subject = true;
                }
            }
            start = positions(&instructions.replace_all, count).rfind(|at| all[*at as usize].is_some());
        }
        Self {
            messages: all.into_iter().skip(start.unwrap_or(0) as usize).flatten().collect(),
            replaces_all: start.is_some(),
        }
    }
}

/// The size of a message, or the sequence at which to read it.
#[derive(Debug, Clone, Copy)]
enum Size {
    Known(u32),
    At(Sequence),
}

/// The messages of each subject, oldest first.
type Histories = HashMap<u32, VecDeque<Size>>;

/// The state that the simulation reads.
pub(super) struct Shard<'a> {
    pub view: &'a dyn ShardView,
    pub store: &'a MessageStore,
    pub config: &'a pb::ShardConfig,
    pub subjects: &'a Subjects,
}

/// The replacements of the current log entry.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// The batch that was checked last.
    checked: Writes,
    /// Stored messages whose replacements have not been simulated yet.
    pending: Vec<Write>,
    /// The messages that remain after the simulated replacements.
    histories: Histories,
    /// The subjects whose history includes the messages from before the log entry.
    loaded: HashSet<u32>,
    /// The messages that the simulated replacements delete.
    freed: Usage,
    /// The sizes of the messages in the batches that were read.
    sizes: HashMap<Sequence, u32>,
}

impl Capacity {
    /// Returns whether the shard is within each limit after `writes`, or at least no further above it than before.
    pub fn fits(
        &mut self,
        shard: &Shard<'_>,
        writes: Writes,
        (max_messages, max_bytes): (u64, u64),
    ) -> Result<bool, ViewError> {
        // A rollup drops its subject's index entries, and the view may reflect that before the log entry ends.
        for write in writes.messages.iter().filter(|write| write.replaces_subject) {
            self.load(shard, write.group)?;
        }
        let messages = writes.messages.len() as u64;
        let bytes: u64 = writes.messages.iter().map(|write| u64::from(write.size)).sum();
        let store = shard.store;
        // The caller has checked that the batch fits in an empty shard.
        let mut fits =
            writes.replaces_all || (store.messages() + messages <= max_messages && store.bytes() + bytes <= max_bytes);
        if !fits {
            let pending = std::mem::take(&mut self.pending);
            let (histories, freed) = self.simulate(shard, &pending)?;
            self.histories.extend(histories);
            self.freed.messages += freed.messages;
            self.freed.bytes += freed.bytes;
            let (_, freed) = self.simulate(shard, &writes.messages)?;
            let free = |max: u64, stored: u64, freed: u64| max.saturating_sub(stored.saturating_sub(freed));
            fits = messages.saturating_sub(freed.messages) <= free(max_messages, store.messages(), self.freed.messages)
                && bytes.saturating_sub(freed.bytes) <= free(max_bytes, store.bytes(), self.freed.bytes);
        }
        self.checked = writes;
        Ok(fits)
    }

    /// Records whether the current batch is stored.
    pub fn finish_batch(&mut self, is_stored: bool) {
        let writes = std::mem::take(&mut self.checked);
        if !is_stored {
            return;
        }
        if writes.replaces_all {
            // This rollup takes effect immediately.
            *self = Self::default();
        }
        self.pending.extend(writes.messages);
    }

    /// Loads the messages that a subject had before the log entry, unless they are loaded already.
    fn load(&mut self, shard: &Shard<'_>, group: u32) -> Result<(), ViewError> {
        if !self.loaded.insert(group) {
            return Ok(());
        }
        let count = match shard.config.max_per_subject {
            0 => batches_max(shard.config),
            max => max as usize,
        };
        let found = shard
            .store
            .newest_of_subject(shard.view, shard.subjects.of_group(group).0, count)?;
        let history = self.histories.entry(group).or_default();
        for old in found {
            history.push_front(old.located.map_or(Size::At(old.sequence), |at| Size::Known(at.size)));
        }
        Ok(())
    }

    /// Returns the histories that `writes` change, and the total of the messages that they replace.
    fn simulate(&mut self, shard: &Shard<'_>, writes: &[Write]) -> Result<(Histories, Usage), ViewError> {
        let (mut changed, mut freed) = (Histories::new(), Usage::default());
        let max = shard.config.max_per_subject as usize;
        for write in writes {
            let history = match changed.entry(write.group) {
                Entry::Occupied(history) => history.into_mut(),
                Entry::Vacant(vacant) => {
                    if max > 0 {
                        self.load(shard, write.group)?;
                    }
                    vacant.insert(self.histories.get(&write.group).cloned().unwrap_or_default())
                }
            };
            let kept = if write.replaces_subject {
                0
            } else {
                max.checked_sub(1).unwrap_or(usize::MAX)
            };
            for old in history.drain(..history.len().saturating_sub(kept)) {
                freed.messages += 1;
                freed.bytes += u64::from(self.size_of(shard, old)?);
            }
            history.push_back(Size::Known(write.size));
        }
        Ok((changed, freed))
    }

    fn size_of(&mut self, shard: &Shard<'_>, size: Size) -> Result<u32, ViewError> {
        let sequence = match size {
            Size::Known(size) => return Ok(size),
            Size::At(sequence) => sequence,
        };
        if !self.sizes.contains_key(&sequence) {
            if self.sizes.len() >= SIZES_MAX {
                self.sizes.clear();
            }
            let batch = shard.store.batch_at(shard.view, sequence)?;
            shard
                .store
                .retained(shard.view, &batch, batch.base, batch.end(), |at, size, _| {
                    self.sizes.insert(at, size);
                })?;
        }
        Ok(self.sizes.get(&sequence).copied().unwrap_or(0))
    }
}
