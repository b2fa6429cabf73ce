//! Caches the deleted offsets of a shard's newest batches, which every overwrite of a key would otherwise read.

use std::collections::BTreeMap;

use crate::model::Sequence;

/// One bit per deleted offset, by the first sequence of the batch.
#[derive(Debug, Default)]
pub(super) struct RecentHoles(BTreeMap<Sequence, u64>);

impl RecentHoles {
    pub fn get(&self, base: Sequence) -> Option<Vec<u32>> {
        let bits = self.0.get(&base)?;
        Some(
            (0..u64::BITS - bits.leading_zeros())
                .filter(|offset| bits >> offset & 1 == 1)
                .collect(),
        )
    }

    /// Caches a batch's offsets, or forgets the batch if they do not fit.
    pub fn set(&mut self, base: Sequence, offsets: &[u32]) {
        match offsets
            .iter()
            .try_fold(0, |bits, offset| Some(bits | 1u64.checked_shl(*offset)?))
        {
            Some(bits) => self.0.insert(base, bits),
            None => self.0.remove(&base),
        };
    }

    pub fn keep_newest(&mut self, batches: usize) {
        while self.0.len() > batches {
            self.0.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_offset_evicts_its_batch() {
        let mut cache = RecentHoles::default();
        cache.set(Sequence::FIRST, &[0, 5, 63]);
        assert_eq!(cache.get(Sequence::FIRST), Some(vec![0, 5, 63]));
        cache.set(Sequence::FIRST, &[0, 5, 63, 64]);
        assert_eq!(cache.get(Sequence::FIRST), None);
    }
}
