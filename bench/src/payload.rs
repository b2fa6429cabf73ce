//! Cheap random payloads, sliced at scattered offsets from one random pool.
//!
//! The payloads are incompressible, because slices overlap only by chance and at different alignments. A payload is a
//! function of its number, so a reader can verify it without storing anything.

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::SmallRng};

const POOL_BYTES: usize = 16 << 20;

/// Maps numbers to payloads.
#[derive(Clone)]
pub struct Payloads {
    pool: Bytes,
    size: usize,
    salt: u64,
}

impl Payloads {
    /// Creates payloads of `size` bytes. Different salts give different payloads from the same pool.
    pub fn new(size: usize, salt: u64) -> Self {
        assert!(size < POOL_BYTES, "payload of {size} bytes");
        let mut pool = vec![0; POOL_BYTES];
        SmallRng::seed_from_u64(0x6d61_696e_7374_656d).fill_bytes(&mut pool);
        Self {
            pool: pool.into(),
            size,
            salt,
        }
    }

    pub fn nth(&self, number: u64) -> Bytes {
        let at = (mix(number ^ self.salt.rotate_left(32)) % (POOL_BYTES - self.size) as u64) as usize;
        self.pool.slice(at..at + self.size)
    }

    pub fn is_nth(&self, number: u64, payload: &[u8]) -> bool {
        self.nth(number) == payload
    }
}

/// The order in which a publisher uses its subjects.
#[derive(Debug, Clone, Copy)]
pub enum Order {
    Scattered,
    Cyclic,
}

/// Maps numbers to the subjects `PREFIX.0`, `PREFIX.1` and so on.
#[derive(Clone)]
pub struct Subjects(Vec<String>, Order);

impl Subjects {
    pub fn new(prefix: &str, count: usize) -> Self {
        Self::in_order(prefix, count, Order::Scattered)
    }

    pub fn in_order(prefix: &str, count: usize, order: Order) -> Self {
        Self((0..count.max(1)).map(|n| format!("{prefix}.{n}")).collect(), order)
    }

    pub fn nth(&self, number: u64) -> &str {
        let number = match self.1 {
            Order::Scattered => mix(number),
            Order::Cyclic => number,
        };
        &self.0[(number % self.0.len() as u64) as usize]
    }
}

/// The SplitMix64 finalizer.
fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_depends_only_on_number_and_salt() {
        let a = Payloads::new(128, 1);
        let b = Payloads::new(128, 1);
        let other = Payloads::new(128, 2);
        for n in 0..1_000 {
            assert!(b.is_nth(n, &a.nth(n)));
            assert!(!b.is_nth(n + 1, &a.nth(n)));
            assert!(!other.is_nth(n, &a.nth(n)));
        }
    }

    #[test]
    fn subjects_are_all_used() {
        let subjects = Subjects::new("s", 1_000);
        let seen: std::collections::HashSet<_> = (0..20_000).map(|n| subjects.nth(n).to_owned()).collect();
        assert_eq!(seen.len(), 1_000);
    }
}
