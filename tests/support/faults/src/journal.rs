//! Models the unsynced writes to one file and the effect of a power failure on them. Makes no system calls.
//!
//! A *layer* holds the writes between two fsyncs: the dirty ranges and the previous contents of their pages. Starting
//! an fsync closes the open layer. When the fsync succeeds, that layer and all earlier ones are durable and are
//! discarded. A power failure visits the layers from newest to oldest and restores the old contents of some blocks. The
//! kernel can write back any page at any time, so each block is independently old or new. Durable bytes never change.
//!
//! After a failed fsync, Linux marks the pages clean, so their layers are kept. The data is readable, but becomes
//! durable only if it is written and fsynced again. [`Journal::failures`] passes these layers on to the next process.

use std::collections::BTreeMap;

use crate::rng::Rng;

pub const PAGE: u64 = 4096;
const SECTOR: u64 = 512;

/// Disjoint, ascending half-open ranges.
#[derive(Default, Clone, Debug, PartialEq, Eq)]
pub struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub fn add(&mut self, mut from: u64, mut to: u64) {
        if from >= to {
            return;
        }
        while let Some((&f, &t)) = self.0.range(..=to).next_back() {
            if t < from {
                break;
            }
            self.0.remove(&f);
            from = from.min(f);
            to = to.max(t);
        }
        self.0.insert(from, to);
    }

    pub fn remove(&mut self, from: u64, to: u64) {
        while let Some((&f, &t)) = self.0.range(..to).next_back() {
            if t <= from {
                break;
            }
            self.0.remove(&f);
            if f < from {
                self.0.insert(f, from);
            }
            if t > to {
                self.0.insert(to, t);
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().map(|(&f, &t)| (f, t))
    }

    pub fn bytes(&self) -> u64 {
        self.iter().map(|(f, t)| t - f).sum()
    }
}

struct Layer {
    id: u64,
    /// Size of the file when the layer was opened.
    size_before: u64,
    dirty: Ranges,
    /// Old content by page number, of pages that begin below `size_before`; shorter than a page at the old end.
    old: BTreeMap<u64, Vec<u8>>,
    /// Whether the layer's fsync failed. No later fsync makes it durable.
    failed: bool,
}

impl Layer {
    /// Returns the old contents of a block, padded with zeros.
    fn old_block(&self, from: u64, to: u64) -> Vec<u8> {
        let mut out = vec![0; (to - from) as usize];
        if let Some(page) = self.old.get(&(from / PAGE)) {
            let start = (from % PAGE) as usize;
            if start < page.len() {
                let n = out.len().min(page.len() - start);
                out[..n].copy_from_slice(&page[start..start + n]);
            }
        }
        out
    }
}

/// One step in transforming a file into its state after the power failure.
#[derive(Debug, PartialEq, Eq)]
pub enum Fix {
    Write(u64, Vec<u8>),
    Size(u64),
}

/// The effect of a power failure on one file.
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    pub what: &'static str,
    pub blocks: u64,
    pub blocks_lost: u64,
    pub size: u64,
    pub fixes: Vec<Fix>,
}

#[derive(Default)]
pub struct Journal {
    layers: Vec<Layer>,
    /// Whether the last layer accepts writes. Otherwise the next write opens a new layer.
    open: bool,
    next_id: u64,
    /// File size at the last successful fsync that followed a failed one.
    durable_size: u64,
}

impl Journal {
    pub fn is_clean(&self) -> bool {
        self.layers.is_empty()
    }

    pub fn unsynced_bytes(&self) -> u64 {
        self.layers.iter().map(|l| l.dirty.bytes()).sum()
    }

    /// Records that the bytes in `from..to` are about to change. `size` is the current file size. `read` fills a buffer
    /// from an offset and returns the number of bytes read.
    pub fn touch(&mut self, size: u64, from: u64, to: u64, mut read: impl FnMut(u64, &mut [u8]) -> usize) {
        if !self.open {
            self.next_id += 1;
            self.layers.push(Layer {
                id: self.next_id,
                size_before: size,
                dirty: Ranges::default(),
                old: BTreeMap::new(),
                failed: false,
            });
            self.open = true;
        }
        let Some(layer) = self.layers.last_mut() else {
            return;
        };
        // A write beyond the end also creates a hole, which counts as a change.
        let from = from.min(size);
        // Pages are written whole, so save the rest of each touched page as well.
        let first = from / PAGE;
        let end = to.next_multiple_of(PAGE).min(layer.size_before);
        if first * PAGE < end {
            for page in first..=(end - 1) / PAGE {
                layer.old.entry(page).or_insert_with(|| {
                    let mut bytes = vec![0; (layer.size_before - page * PAGE).min(PAGE) as usize];
                    let n = read(page * PAGE, &mut bytes);
                    // If the file was truncated and extended within this layer, the truncation saved the old contents.
                    bytes.truncate(n);
                    bytes
                });
            }
        }
        layer.dirty.add(from, to);
    }

    /// Starts an fsync and returns its ticket. Later writes are not covered by it.
    pub fn begin_sync(&mut self) -> u64 {
        self.open = false;
        self.next_id
    }

    /// Records that the fsync with this ticket succeeded.
    pub fn end_sync(&mut self, ticket: u64, size: u64) {
        let (done, mut left): (Vec<_>, Vec<_>) = std::mem::take(&mut self.layers)
            .into_iter()
            .partition(|l| l.id <= ticket && !l.failed);
        for lost in left.iter_mut().filter(|l| l.failed && l.id <= ticket) {
            // The file system's journal makes the file length durable independently of the data.
            lost.dirty.remove(size, u64::MAX);
            // Blocks that were rewritten and fsynced since the failure are durable.
            for (from, to) in done.iter().filter(|d| d.id > lost.id).flat_map(|d| d.dirty.iter()) {
                lost.dirty.remove(from, to);
            }
            self.durable_size = size;
        }
        left.retain(|l| !(l.failed && l.dirty.0.is_empty()));
        self.layers = left;
        if self.layers.is_empty() {
            self.open = false;
            self.durable_size = 0;
        }
    }

    /// Records that the fsync with this ticket failed.
    pub fn fail_sync(&mut self, ticket: u64) {
        for layer in self.layers.iter_mut().filter(|l| l.id <= ticket) {
            layer.failed = true;
        }
    }

    /// Serializes the layers of failed fsyncs for the next process. Returns `None` if there are none.
    pub fn failures(&self) -> Option<Vec<u8>> {
        let failed: Vec<&Layer> = self.layers.iter().filter(|l| l.failed).collect();
        let mut out = Vec::new();
        let mut put = |n: u64| out.extend_from_slice(&n.to_le_bytes());
        put(self.durable_size);
        put(failed.len() as u64);
        for layer in &failed {
            put(layer.size_before);
            put(layer.dirty.0.len() as u64);
            for (from, to) in layer.dirty.iter() {
                put(from);
                put(to);
            }
            put(layer.old.len() as u64);
            for (page, bytes) in &layer.old {
                put(*page);
                put(bytes.len() as u64);
                bytes.iter().for_each(|byte| put(u64::from(*byte)));
            }
        }
        (!failed.is_empty()).then_some(out)
    }

    /// Restores a journal from the output of `failures`.
    pub fn with_failures(bytes: &[u8]) -> Option<Self> {
        let mut numbers = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut next = || numbers.next();
        let mut journal = Self {
            durable_size: next()?,
            ..Self::default()
        };
        for id in 1..=next()? {
            let mut layer = Layer {
                id,
                size_before: next()?,
                dirty: Ranges::default(),
                old: BTreeMap::new(),
                failed: true,
            };
            for _ in 0..next()? {
                layer.dirty.add(next()?, next()?);
            }
            for _ in 0..next()? {
                let (page, length) = (next()?, next()?);
                let bytes: Option<Vec<u8>> = (0..length).map(|_| u8::try_from(next()?).ok()).collect();
                layer.old.insert(page, bytes?);
            }
            journal.next_id = id;
            journal.layers.push(layer);
        }
        Some(journal)
    }

    /// Randomly decides the file's contents after a power failure.
    pub fn power_failure(&self, size: u64, rng: &mut Rng) -> Outcome {
        let Some(base) = self.layers.first().map(|l| l.size_before.max(self.durable_size)) else {
            return Outcome {
                what: "synced",
                blocks: 0,
                blocks_lost: 0,
                size,
                fixes: Vec::new(),
            };
        };
        let block = if rng.chance(50) { SECTOR } else { PAGE };
        let cut = base + rng.below(size.saturating_sub(base) + 1);
        let keep_percent = 5 + rng.below(91);
        let fate = rng.below(100);
        let what = match fate {
            0..25 => "lost whole",
            25..40 => "kept whole",
            40..70 => "kept up to a point",
            _ => "kept in parts",
        };
        let mut keep = |from: u64| match fate {
            0..25 => false,
            25..40 => true,
            40..70 if from >= base || from + block > base => from < cut,
            _ => rng.chance(keep_percent),
        };
        // Visit the layers from newest to oldest. A block that survives in one layer includes all earlier writes to it.
        let mut kept_end = 0;
        let mut decided: BTreeMap<u64, Option<Vec<u8>>> = BTreeMap::new();
        for layer in self.layers.iter().rev() {
            for (from, to) in layer.dirty.iter() {
                for index in from / block..=(to - 1) / block {
                    if matches!(decided.get(&index), Some(None)) {
                        continue;
                    }
                    let at = index * block;
                    if keep(at) && !(layer.failed && fate >= 40) {
                        decided.entry(index).or_insert(None);
                        kept_end = kept_end.max(at + block);
                    } else {
                        decided.insert(index, Some(layer.old_block(at, at + block)));
                    }
                }
            }
        }
        let mut fixes = Vec::new();
        let mut blocks_lost = 0;
        let top = size.max(self.layers.iter().map(|l| l.size_before).max().unwrap_or(0));
        for (index, fate) in &decided {
            let Some(bytes) = fate else { continue };
            blocks_lost += 1;
            let at = index * block;
            if at < top {
                push_write(&mut fixes, at, &bytes[..((top - at).min(block)) as usize]);
            }
        }
        let after = if fate < 25 {
            base
        } else if blocks_lost == 0 {
            size
        } else if size < base {
            // A truncation either happened or did not.
            if rng.chance(50) { base } else { size }
        } else {
            let shortest = base.max(kept_end.min(size));
            match rng.below(3) {
                0 => size,
                1 if fate < 70 => cut,
                _ => shortest,
            }
        };
        fixes.push(Fix::Size(after));
        Outcome {
            what,
            blocks: decided.len() as u64,
            blocks_lost,
            size: after,
            fixes,
        }
    }
}

fn push_write(fixes: &mut Vec<Fix>, at: u64, bytes: &[u8]) {
    if let Some(Fix::Write(from, already)) = fixes.last_mut()
        && *from + already.len() as u64 == at
    {
        already.extend_from_slice(bytes);
        return;
    }
    fixes.push(Fix::Write(at, bytes.to_vec()));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file's current contents and its contents at the last fsync.
    #[derive(Default)]
    struct Model {
        now: Vec<u8>,
        synced: Vec<u8>,
        journal: Journal,
    }

    impl Model {
        fn write(&mut self, at: usize, bytes: &[u8]) {
            let before = self.now.clone();
            self.journal
                .touch(before.len() as u64, at as u64, (at + bytes.len()) as u64, |off, out| {
                    let off = off as usize;
                    let n = out.len().min(before.len().saturating_sub(off));
                    out[..n].copy_from_slice(&before[off..off + n]);
                    n
                });
            if self.now.len() < at + bytes.len() {
                self.now.resize(at + bytes.len(), 0);
            }
            self.now[at..at + bytes.len()].copy_from_slice(bytes);
        }

        fn cut(&mut self, to: usize) {
            let before = self.now.clone();
            self.journal
                .touch(before.len() as u64, to as u64, before.len() as u64, |off, out| {
                    let off = off as usize;
                    let n = out.len().min(before.len().saturating_sub(off));
                    out[..n].copy_from_slice(&before[off..off + n]);
                    n
                });
            self.now.truncate(to);
        }

        fn after_power_failure(&self, rng: &mut Rng) -> (Vec<u8>, Outcome) {
            let outcome = self.journal.power_failure(self.now.len() as u64, rng);
            let mut file = self.now.clone();
            for fix in &outcome.fixes {
                match fix {
                    Fix::Write(at, bytes) => {
                        let at = *at as usize;
                        if file.len() < at + bytes.len() {
                            file.resize(at + bytes.len(), 0);
                        }
                        file[at..at + bytes.len()].copy_from_slice(bytes);
                    }
                    Fix::Size(n) => file.resize(*n as usize, 0),
                }
            }
            (file, outcome)
        }
    }

    #[test]
    fn only_unsynced_appends_can_be_lost() {
        let (mut lost, mut kept, mut between) = (0, 0, 0);
        for seed in 0..2_000 {
            let mut rng = Rng::new(seed);
            let mut m = Model::default();
            for round in 0..1 + rng.below(4) {
                let n = 1 + rng.below(20_000) as usize;
                let at = m.now.len();
                m.write(at, &vec![round as u8 + 1; n]);
                let ticket = m.journal.begin_sync();
                m.journal.end_sync(ticket, m.now.len() as u64);
                m.synced = m.now.clone();
            }
            assert!(m.journal.is_clean());
            for _ in 0..1 + rng.below(5) {
                let n = 1 + rng.below(9_000) as usize;
                let at = m.now.len();
                m.write(at, &vec![0xaa; n]);
            }
            let (file, outcome) = m.after_power_failure(&mut rng);
            assert_eq!(file[..m.synced.len()], m.synced[..], "seed {seed}: {}", outcome.what);
            assert!(file.len() <= m.now.len(), "seed {seed}");
            assert!(
                file[m.synced.len()..].iter().all(|b| [0, 0xaa].contains(b)),
                "seed {seed}"
            );
            if file == m.now {
                kept += 1;
            } else if file.len() == m.synced.len() {
                lost += 1;
            } else {
                between += 1;
            }
        }
        assert!(lost > 300 && kept > 100 && between > 300, "{lost} {kept} {between}");
    }

    #[test]
    fn overwritten_blocks_are_old_or_new() {
        let mut lost_whole = 0;
        for seed in 0..2_000 {
            let mut rng = Rng::new(seed);
            let mut m = Model::default();
            m.write(0, &(0..30_000u32).map(|i| (i % 251) as u8).collect::<Vec<_>>());
            let ticket = m.journal.begin_sync();
            m.journal.end_sync(ticket, m.now.len() as u64);
            m.synced = m.now.clone();
            for i in 0..6 {
                let at = rng.below(32_000) as usize;
                let n = 1 + rng.below(5_000) as usize;
                m.write(at, &vec![252 + (i % 4) as u8; n]);
                if rng.chance(20) {
                    let to = rng.below(m.now.len() as u64) as usize;
                    m.cut(to);
                }
                if rng.chance(30) {
                    // An fsync that has not completed guarantees nothing.
                    m.journal.begin_sync();
                }
            }
            let (file, outcome) = m.after_power_failure(&mut rng);
            if outcome.what == "lost whole" {
                lost_whole += 1;
                assert!(file == m.synced, "seed {seed}");
            }
            if outcome.what == "kept whole" {
                assert!(file == m.now, "seed {seed}");
            }
            for (i, b) in file.iter().enumerate().take(m.synced.len()) {
                assert!(
                    *b == m.synced[i] || *b >= 252 || *b == 0,
                    "seed {seed}: byte {i} is {b}"
                );
            }
        }
        assert!(lost_whole > 300, "{lost_whole}");
    }

    #[test]
    fn later_fsync_does_not_repair_failed_one() {
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let mut m = Model::default();
            m.write(0, &[1; 8192]);
            let ticket = m.journal.begin_sync();
            m.journal.fail_sync(ticket);
            m.write(8192, &[2; 8192]);
            let ticket = m.journal.begin_sync();
            m.journal.end_sync(ticket, m.now.len() as u64);
            assert!(!m.journal.is_clean());
            let (file, outcome) = m.after_power_failure(&mut rng);
            if outcome.what != "kept whole" {
                assert!(file[..8192] == [0; 8192], "seed {seed}");
            }
            assert!(file[8192..] == [2; 8192], "seed {seed}: synced later");
        }
    }

    #[test]
    fn failed_fsync_data_is_lost_unless_rewritten() {
        for (again, seed) in [false, true]
            .into_iter()
            .flat_map(|again| (0..200).map(move |seed| (again, seed)))
        {
            let mut rng = Rng::new(seed);
            let mut m = Model::default();
            m.write(0, &[1; 5000]);
            let ticket = m.journal.begin_sync();
            m.journal.end_sync(ticket, 5000);
            assert_eq!(m.journal.failures(), None);
            m.write(5000, &[2; 7000]);
            let ticket = m.journal.begin_sync();
            m.journal.fail_sync(ticket);
            // Simulate a restart.
            let left = m.journal.failures().unwrap();
            m.journal = Journal::with_failures(&left).unwrap();
            assert_eq!(m.journal.failures(), Some(left));
            if again {
                m.write(5000, &[2; 7000]);
            }
            let ticket = m.journal.begin_sync();
            m.journal.end_sync(ticket, m.now.len() as u64);
            assert_eq!(m.journal.is_clean(), again);
            let (file, outcome) = m.after_power_failure(&mut rng);
            assert!(file[..5000] == [1; 5000], "seed {seed}");
            if outcome.what != "kept whole" {
                let tail = if again { 2 } else { 0 };
                assert!(
                    file[5000..].iter().all(|byte| *byte == tail),
                    "seed {seed}: {outcome:?}"
                );
            }
        }
    }

    #[test]
    fn ranges_merge_and_split() {
        let mut r = Ranges::default();
        for (f, t) in [(10, 20), (30, 40), (20, 30), (50, 60), (5, 11)] {
            r.add(f, t);
        }
        assert_eq!(r.iter().collect::<Vec<_>>(), [(5, 40), (50, 60)]);
        r.remove(7, 55);
        assert_eq!(r.iter().collect::<Vec<_>>(), [(5, 7), (55, 60)]);
        assert_eq!(r.bytes(), 7);
    }
}
