//! The writer epochs of a shard's messages, used to find where two copies of a shard diverge.
//!
//! A *writer epoch* is a period in which one cluster is the stream's writer. A new epoch begins when another cluster
//! takes over as the writer, or when a shard is recovered. Two copies are therefore equal up to the end of the last epoch that they share.

use std::ops::Range;

use crate::model::Sequence;
use crate::wire::internal::v1::EpochStart;

/// Number of writer epochs that a shard remembers even after their messages are deleted. Copies that share no
/// remembered epoch are treated as unrelated.
const EPOCHS_KEPT: usize = 32;
/// Maximum number of writer epochs that a shard remembers. The limit is needed because every log entry rewrites the
/// whole list.
const EPOCHS_MAX: usize = 1_024;

/// The writer epochs of a shard, oldest first. Each epoch is a range of sequences that one cluster wrote, and has a
/// unique ID, its `mark`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Epochs(
    /// Empty if the stream has never failed over to another cluster, and was not restored with a gap.
    Vec<EpochStart>,
);

const FIRST: EpochStart = EpochStart {
    mark: 0,
    start: 1,
    skipped: 0,
    gap_count: 0,
};

impl Epochs {
    /// Creates the list from its stored form.
    pub fn of(stored: Vec<EpochStart>) -> Self {
        Self(stored)
    }

    /// Returns the epochs of a shard that is restored up to `tail`, with the gaps of the untrusted `exported` epochs.
    ///
    /// Each gap begins an epoch. A restored stream has never failed over, so the last epoch has the mark 0.
    pub fn restored(exported: &[EpochStart], tail: u64) -> Self {
        let (mut epochs, mut end, mut mark) = (Vec::new(), tail, FIRST.mark);
        let gaps = exported.iter().rev().filter(|epoch| epoch.skipped > 0);
        for gap in gaps.take(EPOCHS_MAX - 1) {
            if (FIRST.start..end).contains(&gap.start) {
                epochs.push(EpochStart {
                    mark,
                    start: gap.start,
                    skipped: gap.skipped.min(end - gap.start),
                    gap_count: 0,
                });
                (end, mark) = (gap.start, u64::MAX - gap.start);
            }
        }
        if !epochs.is_empty() {
            epochs.push(EpochStart { mark, ..FIRST });
        }
        epochs.reverse();
        Self(epochs)
    }

    /// Returns the mark and the exclusive end of each epoch that a [restore](Self::restored) can have created.
    pub fn restored_ends(&self) -> Vec<(u64, u64)> {
        let last = self.0.iter().position(|epoch| epoch.mark == FIRST.mark).unwrap_or(0);
        let earlier = self.0.array_windows::<2>().take(last);
        let earlier = earlier.map(|[epoch, next]| (epoch.mark, next.start));
        earlier.chain([(FIRST.mark, u64::MAX)]).collect()
    }

    /// Returns the list as it is stored, which is empty if the stream has never failed over.
    pub fn stored(&self) -> &[EpochStart] {
        &self.0
    }

    fn all(&self) -> &[EpochStart] {
        if self.0.is_empty() { &[FIRST] } else { &self.0 }
    }

    /// Returns the ID and first sequence of each writer epoch, oldest first.
    pub fn starts(&self) -> Vec<EpochStart> {
        self.all().to_vec()
    }

    /// Returns the sequence at which the writer epoch `mark` ended and the next one began. Returns `None` if that epoch
    /// is the current one or is unknown.
    pub fn end(&self, mark: u64) -> Option<u64> {
        let at = self.all().iter().position(|epoch| epoch.mark == mark)?;
        self.all().get(at + 1).map(|next| next.start)
    }

    /// Returns the first sequence of the writer epoch `mark`. Returns `None` for the first epoch and for unknown epochs.
    pub(super) fn start(&self, mark: u64) -> Option<Sequence> {
        let epoch = self.0.iter().find(|epoch| mark != 0 && epoch.mark == mark)?;
        Some(Sequence::new(epoch.start))
    }

    /// Returns the ID of the current writer epoch, or 0 if the stream has never failed over.
    pub fn newest(&self) -> u64 {
        self.all().last().map_or(0, |epoch| epoch.mark)
    }

    /// Returns the first sequence of the current writer epoch.
    pub fn newest_start(&self) -> Sequence {
        self.all()
            .last()
            .map_or(Sequence::FIRST, |epoch| Sequence::new(epoch.start))
    }

    /// Records that a new writer epoch begins at sequence `tail`, and forgets old epochs.
    ///
    /// The epoch just before `floor`, the first retained sequence, is kept. A new mirror starts at `floor` and needs an
    /// epoch in common with this copy.
    pub(super) fn begin(&mut self, mark: u64, gap_count: u32, floor: Sequence, tail: Sequence) {
        if self.0.is_empty() {
            self.0.push(FIRST);
        }
        self.0.push(EpochStart {
            mark,
            start: tail.get(),
            skipped: 0,
            gap_count,
        });
        let unneeded = self.0[1..].partition_point(|next| next.start < floor.get());
        let beyond = |count: usize| self.0.len().saturating_sub(count);
        let excess = beyond(EPOCHS_KEPT).min(unneeded).max(beyond(EPOCHS_MAX));
        self.0.drain(..excess);
    }

    /// Records that the first `count` sequences of the current epoch are unused.
    pub(super) fn skip(&mut self, count: u64) {
        let Some((newest, earlier)) = self.0.split_last_mut() else {
            return;
        };
        newest.skipped = count;
        // A mirror may have copied only a part of the previous gap. The new gap includes the rest.
        if let Some(previous) = earlier.last_mut()
            && newest.gap_count > 0
        {
            previous.skipped = previous.skipped.min(newest.start.saturating_sub(previous.start));
        }
    }

    /// Returns the number of gaps that the stream has had since this copy's previous epoch, including that of the current one.
    pub(super) fn new_gaps(&self) -> u32 {
        let Some((newest, earlier)) = self.0.split_last() else {
            return 0;
        };
        let known = earlier.iter().map(|epoch| epoch.gap_count).max();
        newest.gap_count.saturating_sub(known.unwrap_or(0))
    }

    /// Returns the sequences that recoveries and forced promotions have left unused, in ascending order.
    pub fn gaps(&self) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let recovered = self.0.iter().filter(|epoch| epoch.skipped > 0);
        recovered.map(|epoch| epoch.start..epoch.start + epoch.skipped)
    }

    /// Returns the first sequence from `next` on that is not in a [gap](Self::gaps).
    pub fn after_gaps(&self, next: u64) -> u64 {
        self.gaps()
            .fold(next, |next, gap| if gap.contains(&next) { gap.end } else { next })
    }

    /// Returns the end of the used sequences below `end`, which differs from `end` if a [gap](Self::gaps) precedes it.
    pub fn before_gaps(&self, end: Sequence) -> Sequence {
        let skip = |end: u64, gap: Range<u64>| if end <= gap.end { end.min(gap.start) } else { end };
        Sequence::new(self.gaps().rev().fold(end.get(), skip))
    }

    /// Returns how many of these sequences are in a [gap](Self::gaps).
    pub fn unused_in(&self, sequences: Range<u64>) -> u64 {
        let overlap = |gap: Range<u64>| {
            gap.end
                .min(sequences.end)
                .saturating_sub(gap.start.max(sequences.start))
        };
        self.gaps().map(overlap).sum()
    }

    /// Returns the writer epochs that start below the sequence `tail`.
    #[must_use]
    pub fn below(&self, tail: Sequence) -> Self {
        let written = self.0.iter().filter(|epoch| epoch.start < tail.get());
        let written: Vec<_> = written.copied().collect();
        // A list that contains only the first epoch is stored as an empty list.
        match written.as_slice() {
            [only] if *only == FIRST => Self::default(),
            _ => Self(written),
        }
    }

    /// Returns the exclusive end of the writer epoch at `index`, in a copy whose next sequence is `tail`.
    fn end_of(&self, index: usize, tail: Sequence) -> Sequence {
        let next = self.all().get(index + 1);
        next.map_or(tail, |next| Sequence::new(next.start).min(tail))
    }

    /// Returns whether a reader can continue at sequence `next` after reading in the writer epoch `mark`. The reader
    /// cannot continue if it has read messages that a failover discarded.
    pub fn continues(&self, next: Sequence, mark: u64) -> bool {
        let at = self.all().iter().position(|epoch| epoch.mark == mark);
        at.is_some_and(|at| next <= self.end_of(at, Sequence::new(u64::MAX)))
    }

    /// Returns the sequence below which this copy of a shard equals another cluster's copy, or `None` if they have
    /// nothing in common. `tail` and `other_tail` are the next sequences of the two copies.
    pub fn common(&self, tail: Sequence, other: &Self, other_tail: Sequence) -> Option<Sequence> {
        if tail == Sequence::FIRST || other_tail == Sequence::FIRST {
            return Some(Sequence::FIRST);
        }
        let (ours, theirs) = (self.all(), other.all());
        let written = ours
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, epoch)| epoch.start < tail.get());
        let mut shared = written.filter_map(|(index, epoch)| {
            let at = theirs.iter().position(|theirs| theirs.mark == epoch.mark)?;
            Some((index, at))
        });
        let (index, at) = shared.next()?;
        Some(self.end_of(index, tail).min(other.end_of(at, other_tail)))
    }

    /// Returns whether this copy, whose next sequence is `tail`, has not diverged from the copy with the writer epochs
    /// `other`. The length of the other copy need not be known.
    pub fn is_part_of(&self, tail: Sequence, other: &Self) -> bool {
        self.common(tail, other, Sequence::new(u64::MAX)) == Some(tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn q(n: u64) -> Sequence {
        Sequence::new(n)
    }

    fn epochs(starts: &[(u64, u64)]) -> Epochs {
        let mut all = Epochs::default();
        starts
            .iter()
            .for_each(|(mark, start)| all.begin(*mark, 0, q(*start), q(*start)));
        all
    }

    #[test]
    fn copies_agree_up_to_last_shared_epoch() {
        let first = epochs(&[]);
        let forced = epochs(&[(7, 90)]);
        // The former writer reached 100, and the new writer started at 90.
        assert_eq!(first.common(q(100), &forced, q(500)), Some(q(90)));
        assert_eq!(forced.common(q(500), &first, q(100)), Some(q(90)));
        assert!(!first.is_part_of(q(100), &forced) && first.is_part_of(q(90), &forced));
        // Two forced promotions at the same sequence.
        let other = epochs(&[(8, 90)]);
        assert_eq!(forced.common(q(95), &other, q(99)), Some(q(90)));
        // An epoch in which nothing was written does not count.
        assert!(forced.is_part_of(q(90), &first));
        assert_eq!(forced.below(q(90)), first);
        assert_eq!(forced.below(q(91)), forced);
        let back = epochs(&[(7, 90), (9, 120)]);
        assert!(forced.is_part_of(q(120), &back) && !forced.is_part_of(q(121), &back));
        assert!(epochs(&[]).is_part_of(q(1), &back), "an empty copy");
        assert!(
            forced.continues(q(90), 0) && !forced.continues(q(91), 0),
            "the reader has read past the end of the abandoned epoch"
        );
        assert!(forced.continues(q(700), 7) && !forced.continues(q(5), 8));
    }

    #[test]
    fn restore_keeps_only_ordered_gaps_below_the_tail() {
        let exported = [(0, 5), (3, 10), (8, 4), (15, 0), (20, u64::MAX), (40, 5)];
        let exported = exported.map(|(start, skipped)| EpochStart {
            start,
            skipped,
            ..FIRST
        });
        let restored = Epochs::restored(&exported, 30);
        assert_eq!(Vec::from_iter(restored.gaps()), [3..8, 8..12, 20..30]);
        assert_eq!(restored.newest(), 0);
        let ends = restored.restored_ends().into_iter().map(|(_, end)| end);
        assert_eq!(Vec::from_iter(ends), [3, 8, 20, u64::MAX]);
        assert_eq!(Epochs::restored(&exported, 3), Epochs::default());
    }

    #[test]
    fn copies_without_shared_epoch_have_nothing_in_common() {
        let many: Vec<_> = (1..=40).map(|mark| (mark, mark * 10)).collect();
        let many = epochs(&many);
        assert_eq!(many.stored().len(), EPOCHS_KEPT);
        assert_eq!(epochs(&[]).common(q(5), &many, q(1_000)), None);
        assert_eq!(epochs(&[(20, 200)]).common(q(205), &many, q(1_000)), Some(q(205)));
        assert_eq!(many.newest(), 40);
    }

    #[test]
    fn a_new_copy_can_follow_after_many_promotions() {
        for floor in [1, 20, 25] {
            let mut many = Epochs::default();
            (1..=100).for_each(|mark| many.begin(mark, 0, q(floor), q(floor.max(mark * 10))));
            for tail in [q(floor), q(floor + 1)] {
                assert!(many.below(tail).is_part_of(tail, &many), "from {floor} to {tail}");
            }
        }
    }
}
