//! The parity record of one stripe, which is a run of up to 64 pages of a file.
//!
//! A record has the number of covered bytes (4), the CRC-32 of each page (64 × 4), the XOR of all pages (4096), and the
//! CRC-32 of those fields (4). Numbers are little endian.

pub(super) const PAGE_BYTES: usize = 4_096;
const PAGES: usize = 64;
pub(super) const STRIPE_BYTES: usize = PAGES * PAGE_BYTES;
const PARITY_AT: usize = 4 + 4 * PAGES;
pub(super) const RECORD_BYTES: usize = PARITY_AT + PAGE_BYTES + 4;

/// The result of comparing a stripe with its record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Check {
    Intact,
    /// The page in this range was damaged, and has been restored.
    Restored(std::ops::Range<usize>),
    Unrepairable,
}

pub(super) struct Record(Vec<u8>);

impl Record {
    pub fn of(stripe: &[u8]) -> Self {
        let mut record = vec![0; RECORD_BYTES - 4];
        record[..4].copy_from_slice(&(stripe.len() as u32).to_le_bytes());
        for (number, page) in stripe.chunks(PAGE_BYTES).enumerate() {
            record[4 + 4 * number..][..4].copy_from_slice(&crc32fast::hash(page).to_le_bytes());
            xor(&mut record[PARITY_AT..], page);
        }
        record.extend(crc32fast::hash(&record).to_le_bytes());
        Self(record)
    }

    /// Returns `None` if the record itself is damaged or incomplete.
    pub fn parse(bytes: Vec<u8>) -> Option<Self> {
        let (fields, crc) = bytes.split_last_chunk()?;
        let is_intact = bytes.len() == RECORD_BYTES && crc32fast::hash(fields) == u32::from_le_bytes(*crc);
        Some(Self(bytes)).filter(|record| is_intact && record.covered() <= STRIPE_BYTES)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the number of bytes that the stripe had when the record was made.
    pub fn covered(&self) -> usize {
        self.number(0) as usize
    }

    fn number(&self, at: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|i| self.0[at + i]))
    }

    /// Restores the page of `stripe` that differs from the record, if there is exactly one.
    pub fn restore(&self, stripe: &mut [u8]) -> Check {
        let Some(stripe) = stripe.get_mut(..self.covered()) else {
            return Check::Unrepairable;
        };
        let matches = |number: usize, page: &[u8]| crc32fast::hash(page) == self.number(4 + 4 * number);
        let pages = || stripe.chunks(PAGE_BYTES).enumerate();
        let Some((damaged, page)) = pages().find(|(number, page)| !matches(*number, page)) else {
            return Check::Intact;
        };
        let mut restored = self.0[PARITY_AT..][..page.len()].to_vec();
        for (_, other) in pages().filter(|(number, _)| *number != damaged) {
            xor(&mut restored, other);
        }
        let range = damaged * PAGE_BYTES..damaged * PAGE_BYTES + restored.len();
        if !matches(damaged, &restored) || pages().skip(damaged + 1).any(|(number, page)| !matches(number, page)) {
            return Check::Unrepairable;
        }
        stripe[range.clone()].copy_from_slice(&restored);
        Check::Restored(range)
    }
}

/// XORs the common prefix of both slices into `sum`. Uses wide words, so that an unoptimised build is fast enough too.
fn xor(sum: &mut [u8], page: &[u8]) {
    let bytes = sum.len().min(page.len());
    let ((sum, sum_rest), (page, page_rest)) = (sum[..bytes].as_chunks_mut(), page[..bytes].as_chunks());
    for (sum, word) in sum.iter_mut().zip(page) {
        *sum = (u128::from_ne_bytes(*sum) ^ u128::from_ne_bytes(*word)).to_ne_bytes();
    }
    sum_rest.iter_mut().zip(page_rest).for_each(|(sum, byte)| *sum ^= byte);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stripe(bytes: usize) -> Vec<u8> {
        (0..bytes).map(|at| (at * 31 + at / 251) as u8 | 1).collect()
    }

    #[test]
    fn any_one_page_is_restored() {
        for bytes in [1, 17, PAGE_BYTES, 3 * PAGE_BYTES + 5, STRIPE_BYTES] {
            let original = stripe(bytes);
            let record = Record::parse(Record::of(&original).0).expect("the record is intact");
            for page in [0, (bytes - 1) / PAGE_BYTES / 2, (bytes - 1) / PAGE_BYTES] {
                let range = page * PAGE_BYTES..bytes.min((page + 1) * PAGE_BYTES);
                let mut damaged = original.clone();
                damaged[range.clone()].fill(0);
                assert_eq!(record.restore(&mut damaged), Check::Restored(range));
                assert!(damaged == original);
                assert_eq!(record.restore(&mut damaged), Check::Intact);
            }
        }
    }

    #[test]
    fn larger_damage_changes_nothing() {
        let mut damaged = stripe(3 * PAGE_BYTES);
        let mut record = Record::of(&damaged);
        assert_eq!(record.restore(&mut damaged[..2 * PAGE_BYTES]), Check::Unrepairable);
        damaged[PAGE_BYTES - 1..=PAGE_BYTES].fill(0);
        let before = damaged.clone();
        assert_eq!(record.restore(&mut damaged), Check::Unrepairable);
        assert!(damaged == before);
        record.0[PARITY_AT] ^= 1;
        assert!(Record::parse(record.0).is_none());
    }
}
