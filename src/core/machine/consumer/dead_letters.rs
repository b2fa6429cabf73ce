//! Lists dead letters from a consumer's stored records, without loading its whole state.

use super::reasons::REASON_PART_BIT;
use super::runs::{CHUNK, RunState, Runs};
use super::{Claimed, DEAD_LETTERS_SHOWN};
use crate::machine::LoadError;
use crate::model::Sequence;

pub(super) fn of(runs: &Runs) -> impl Iterator<Item = Claimed> {
    let dead = runs.from(0).filter(|(_, run)| run.state == RunState::Dead);
    dead.map(|(first, run)| Claimed {
        first: Sequence::new(first),
        count: run.count,
        attempt: run.attempt,
    })
}

/// Collects the first dead letters at or after a sequence.
#[derive(Debug)]
pub struct DeadLetterPage {
    from: u64,
    pub letters: Vec<Claimed>,
}

impl DeadLetterPage {
    pub fn new(from: u64) -> Self {
        let letters = Vec::new();
        Self { from, letters }
    }

    /// Returns the number of the first record that can have such a letter.
    pub fn first_part(&self) -> u64 {
        self.from / CHUNK + 1
    }

    /// Adds the next record, and returns whether the page needs another.
    pub fn push(&mut self, part: u64, record: &[u8]) -> Result<bool, LoadError> {
        if part >= REASON_PART_BIT {
            return Ok(false);
        }
        let mut runs = Runs::default();
        runs.load(part - 1, record)?;
        let from = self.from;
        self.letters
            .extend(of(&runs).filter(|letter| letter.first.get() + letter.count > from));
        Ok(self.letters.len() < DEAD_LETTERS_SHOWN)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::wire::internal::v1 as pb;

    #[test]
    fn a_page_reads_only_its_own_records() {
        let runs = (0..CHUNK)
            .step_by(2)
            .flat_map(|offset| [offset, 1, 1, 2, 0, 0])
            .collect();
        let record = pb::ConsumerRuns {
            runs,
            ..Default::default()
        }
        .encode_to_vec();
        let mut page = DeadLetterPage::new(50 * CHUNK + 3);
        let parts = page.first_part()..100;
        let last = parts
            .into_iter()
            .find(|part| !page.push(*part, &record).expect("a valid record"));
        assert_eq!((last, page.letters[0].first.get()), (Some(52), 50 * CHUNK + 4));
    }
}
