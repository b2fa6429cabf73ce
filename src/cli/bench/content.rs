//! Generates benchmark payloads that a reader can verify. Each holds a publisher index, a message counter, a timestamp,
//! and filler bytes derived from the index and the counter.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Size of the header that holds the publisher, message number and timestamp.
pub(super) const PAYLOAD_BYTES_MIN: usize = 16;

/// Number of low bits of a payload's 64-bit ID that hold the message counter. The high bits hold the publisher index.
const NUMBER_BITS: u32 = 40;

/// Size of the random pool that filler is taken from. It is large enough that compression finds no repetitions.
const POOL_BYTES: usize = 8 << 20;

/// Generates and verifies payloads of a fixed size.
#[derive(Debug)]
pub(super) struct Content {
    size: usize,
    pool: Vec<u8>,
}

/// The header of a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PayloadHeader {
    pub(super) publisher: u32,
    pub(super) number: u64,
    /// Time of the publish, in microseconds since the Unix epoch.
    pub(super) time_us: u64,
}

impl Content {
    pub(super) fn new(size: usize) -> Self {
        let mut pool = vec![0; POOL_BYTES + size];
        // Use a fixed seed, so that a later run can verify the messages of an earlier one.
        StdRng::seed_from_u64(0x6d61_696e_7374_656d).fill_bytes(&mut pool);
        Content { size, pool }
    }

    fn filler(&self, id: u64, size: usize) -> &[u8] {
        let at = (id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20) as usize % POOL_BYTES;
        &self.pool[at..at + size.min(self.pool.len() - at)]
    }

    /// Writes a payload into the buffer.
    pub(super) fn write(&self, mark: PayloadHeader, payload: &mut Vec<u8>) {
        let id = u64::from(mark.publisher) << NUMBER_BITS | mark.number;
        payload.clear();
        payload.extend_from_slice(&id.to_le_bytes());
        payload.extend_from_slice(&mark.time_us.to_le_bytes());
        payload.extend_from_slice(self.filler(id, self.size - PAYLOAD_BYTES_MIN));
    }

    /// Reads and verifies a payload; `None` if the content is wrong.
    pub(super) fn read(&self, payload: &[u8]) -> Option<PayloadHeader> {
        let (id, rest) = payload.split_first_chunk::<8>()?;
        let (time, filler) = rest.split_first_chunk::<8>()?;
        let id = u64::from_le_bytes(*id);
        if filler != self.filler(id, filler.len()) {
            return None;
        }
        Some(PayloadHeader {
            publisher: (id >> NUMBER_BITS) as u32,
            number: id & ((1 << NUMBER_BITS) - 1),
            time_us: u64::from_le_bytes(*time),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_round_trip_and_corruption_is_detected() {
        for size in [16, 17, 128, 4_096] {
            let content = Content::new(size);
            let mut payload = Vec::new();
            for number in [0, 1, 77, 1 << 39] {
                let mark = PayloadHeader {
                    publisher: 3,
                    number,
                    time_us: 5,
                };
                content.write(mark, &mut payload);
                assert_eq!((payload.len(), content.read(&payload)), (size, Some(mark)));
                if size > 16 {
                    payload[16] ^= 1;
                    assert_eq!(content.read(&payload), None);
                }
            }
        }
        assert_eq!(Content::new(16).read(&[0; 15]), None);
    }
}
