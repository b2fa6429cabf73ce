//! Remembers which sequences a session has delivered, to detect acks that name another message than the client intends.

use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of ranges per shard. Beyond it, the oldest ranges are merged, so a few more acks are accepted.
const RANGES_MAX: usize = 1_024;

/// The end of each range, by its start. The ranges neither overlap nor touch.
#[derive(Default)]
pub(super) struct DeliveredRanges(BTreeMap<u64, u64>);

impl DeliveredRanges {
    pub fn add(&mut self, mut range: Range<u64>) {
        while let Some((&start, &end)) = self.0.range(..=range.end).next_back()
            && end >= range.start
        {
            self.0.remove(&start);
            range = start.min(range.start)..end.max(range.end);
        }
        self.0.insert(range.start, range.end);
        if self.0.len() > RANGES_MAX
            && let Some(((start, _), (_, end))) = self.0.pop_first().zip(self.0.pop_first())
        {
            self.0.insert(start, end);
        }
    }

    pub fn contains(&self, sequence: u64) -> bool {
        let before = self.0.range(..=sequence).next_back();
        before.is_some_and(|(_, end)| sequence < *end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_merge_and_stay_bounded() {
        let mut delivered = DeliveredRanges::default();
        for range in [5..7, 1..2, 9..10, 6..9] {
            delivered.add(range);
        }
        assert_eq!(delivered.0, BTreeMap::from([(1, 2), (5, 10)]));
        let sent = (20..10_000).step_by(2);
        sent.clone().for_each(|sequence| delivered.add(sequence..sequence + 1));
        assert_eq!(delivered.0.len(), RANGES_MAX);
        assert!(sent.chain([1, 9]).all(|sequence| delivered.contains(sequence)));
        assert!(!delivered.contains(9_997));
    }
}
