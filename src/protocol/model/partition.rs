//! Partitioning of messages over the shards of a stream. A message hashes to a slot, and a shard map assigns each slot
//! to a shard.

use xxhash_rust::xxh3::xxh3_64;

use super::limits::{PARTITION_TOKENS_MAX, SHARDS_MAX, SHORT_SUBJECT_BYTES_MAX, SLOTS, SUBJECT_BYTES_MAX};
use super::subject::Filter;

/// One of the 4,096 hash slots that messages are mapped to. Each slot belongs to one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u16);

impl Slot {
    /// Hashes the partitioning bytes of a message to a slot.
    pub fn of(bytes: &[u8]) -> Self {
        Self((xxh3_64(bytes) % u64::from(SLOTS)) as u16)
    }

    /// Returns the slot number, from 0 to 4,095.
    pub const fn get(self) -> u32 {
        self.0 as u32
    }
}

/// An invalid partitioning, or a message that cannot be partitioned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PartitionError {
    /// The stream is partitioned by key and the message has none.
    #[error("the stream is partitioned by key, and the message has no key")]
    KeyMissing,
    /// The number of token positions is not between 1 and 16.
    #[error("partitioning by subject tokens names {count} positions; 1-{PARTITION_TOKENS_MAX} are allowed")]
    TokenCount { count: usize },
    /// The token positions are not ascending, or are out of range.
    #[error("partitioning by subject tokens names position {position}; positions start at 1 and must be ascending")]
    TokenPosition { position: u32 },
}

/// The part of a message that decides its shard. Fixed when a stream is created.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Partitioning {
    /// The whole subject.
    #[default]
    Subject,
    /// Selected tokens of the subject, joined by dots. A missing token is treated as empty.
    SubjectTokens(TokenPositions),
    /// The partition key.
    Key,
}

/// A non-empty, ascending list of token positions. The first token is 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenPositions(Vec<u32>);

impl TokenPositions {
    /// Validates the positions.
    pub fn new(positions: Vec<u32>) -> Result<Self, PartitionError> {
        if positions.is_empty() || positions.len() > PARTITION_TOKENS_MAX {
            return Err(PartitionError::TokenCount { count: positions.len() });
        }
        let mut last = 0;
        for &position in &positions {
            if position <= last || position > SHORT_SUBJECT_BYTES_MAX as u32 {
                return Err(PartitionError::TokenPosition { position });
            }
            last = position;
        }
        Ok(Self(positions))
    }

    /// Returns the positions.
    pub fn get(&self) -> &[u32] {
        &self.0
    }
}

impl Partitioning {
    /// Returns whether all messages on a subject map to the same shard.
    pub fn keeps_subject_together(&self) -> bool {
        match self {
            Partitioning::Subject | Partitioning::SubjectTokens(_) => true,
            Partitioning::Key => false,
        }
    }

    /// Returns whether all subjects that match the filter hash to the same slot. If so, passing the filter's text to
    /// [`slot`](Self::slot) yields that slot.
    pub fn keeps_matches_together(&self, filter: &Filter) -> bool {
        match self {
            Partitioning::Subject => filter.is_literal(),
            Partitioning::SubjectTokens(positions) => {
                positions
                    .get()
                    .iter()
                    .all(|position| match filter.tokens().nth(*position as usize - 1) {
                        Some(token) => token != "*" && token != ">",
                        None => filter.tokens().last() != Some(">"),
                    })
            }
            Partitioning::Key => false,
        }
    }

    /// Returns the slot of a message. The subject must be valid.
    pub fn slot(&self, subject: &str, key: Option<&[u8]>) -> Result<Slot, PartitionError> {
        match self {
            Partitioning::Subject => Ok(Slot::of(subject.as_bytes())),
            Partitioning::SubjectTokens(positions) => Ok(slot_of_tokens(subject, positions)),
            Partitioning::Key => key.map(Slot::of).ok_or(PartitionError::KeyMissing),
        }
    }
}

fn slot_of_tokens(subject: &str, positions: &TokenPositions) -> Slot {
    // Each token is used at most once, so the result is no longer than the subject plus one dot per position.
    const EXTRA: usize = PARTITION_TOKENS_MAX + 1;
    if subject.len() <= SHORT_SUBJECT_BYTES_MAX {
        hash_tokens(subject, positions, &mut [0; SHORT_SUBJECT_BYTES_MAX + EXTRA])
    } else {
        hash_tokens(subject, positions, &mut [0; SUBJECT_BYTES_MAX + EXTRA])
    }
}

fn hash_tokens(subject: &str, positions: &TokenPositions, buffer: &mut [u8]) -> Slot {
    let mut length = 0;
    let mut tokens = subject.split('.');
    let mut next = 1;
    for (i, &position) in positions.0.iter().enumerate() {
        if i > 0 {
            buffer[length] = b'.';
            length += 1;
        }
        let token = tokens.nth((position - next) as usize).unwrap_or("").as_bytes();
        next = position + 1;
        // Only a subject that was never validated could be longer; truncating it is better than a panic.
        let fits = token.len().min(buffer.len() - length);
        buffer[length..length + fits].copy_from_slice(&token[..fits]);
        length += fits;
        if length + 1 >= buffer.len() {
            break;
        }
    }
    Slot::of(&buffer[..length])
}

/// A range of consecutive slots that belong to one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotRange {
    /// The first slot of the range.
    pub first: u32,
    /// The last slot of the range, inclusive.
    pub last: u32,
    /// Index of the shard in its stream, from 0.
    pub shard: u32,
}

/// The reason why a list of slot ranges is not a valid shard map.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ShardMapError {
    /// The ranges have a gap or overlap.
    #[error("slots must be covered without a gap: expected a range from slot {expected}, found one from {found}")]
    Gap { expected: u32, found: u32 },
    /// A range is reversed or extends past the last slot.
    #[error("the range {first}-{last} is not within slots 0-4095")]
    Range { first: u32, last: u32 },
    /// The last slots have no shard.
    #[error("slots from {from} on are not covered")]
    Short { from: u32 },
    /// The number of shards is not between 1 and 1,024.
    #[error("shard {shard} exceeds the maximum number of shards per stream ({SHARDS_MAX})")]
    Shard { shard: u32 },
}

/// Maps hash slots to shards. The map has a version number, called its epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardMap {
    epoch: u64,
    ranges: Vec<SlotRange>,
    shards: u32,
}

impl ShardMap {
    /// Creates a stream's initial map (epoch 1), which divides the slots evenly among 1 to 1,024 shards.
    pub fn even(shards: u32) -> Result<Self, ShardMapError> {
        if shards == 0 || shards > SHARDS_MAX {
            return Err(ShardMapError::Shard { shard: shards });
        }
        let bound = |shard: u32| (u64::from(shard) * u64::from(SLOTS) / u64::from(shards)) as u32;
        let ranges = (0..shards)
            .map(|shard| SlotRange {
                first: bound(shard),
                last: bound(shard + 1) - 1,
                shard,
            })
            .collect();
        Self::from_ranges(1, ranges)
    }

    /// Checks that the ranges are ascending and cover every slot once.
    pub fn from_ranges(epoch: u64, ranges: Vec<SlotRange>) -> Result<Self, ShardMapError> {
        let mut expected = 0;
        let mut shards = 0;
        for range in &ranges {
            if range.first != expected {
                return Err(ShardMapError::Gap {
                    expected,
                    found: range.first,
                });
            }
            if range.last < range.first || range.last >= SLOTS {
                return Err(ShardMapError::Range {
                    first: range.first,
                    last: range.last,
                });
            }
            if range.shard >= SHARDS_MAX {
                return Err(ShardMapError::Shard { shard: range.shard });
            }
            shards = shards.max(range.shard + 1);
            expected = range.last + 1;
        }
        if expected != SLOTS {
            return Err(ShardMapError::Short { from: expected });
        }
        Ok(Self { epoch, ranges, shards })
    }

    /// Returns the map's epoch, which increases with each change.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the index of the shard that owns a slot.
    pub fn shard(&self, slot: Slot) -> u32 {
        let slot = slot.get();
        // In an even map, this is always the slot's range.
        let likely = &self.ranges[((slot as usize + 1) * self.ranges.len() - 1) / SLOTS as usize];
        if (likely.first..=likely.last).contains(&slot) {
            return likely.shard;
        }
        self.ranges[self.ranges.partition_point(|range| range.last < slot)].shard
    }

    /// Returns the number of shards.
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns the slot ranges in ascending order.
    pub fn ranges(&self) -> &[SlotRange] {
        &self.ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(positions: &[u32]) -> Partitioning {
        Partitioning::SubjectTokens(TokenPositions::new(positions.to_vec()).expect("valid"))
    }

    #[test]
    fn slot_hashes_are_stable() {
        // These values must never change, because existing subjects would then map to other shards.
        assert_eq!(Slot::of(b"").get(), 1_218);
        assert_eq!(Slot::of(b"orders.eu.17").get(), 79);
        assert_eq!(Slot::of(&[b'x'; 300]).get(), 1_364);
    }

    #[test]
    fn tokens_are_joined() {
        let subject = "orders.eu.17.x";
        let slot = |positions: &[u32]| tokens(positions).slot(subject, None).expect("slot");
        assert_eq!(slot(&[2]), Slot::of(b"eu"));
        assert_eq!(slot(&[1, 3]), Slot::of(b"orders.17"));
        assert_eq!(slot(&[2, 9]), Slot::of(b"eu."));
        assert_eq!(slot(&[9]), Slot::of(b""));
        let long = vec!["x"; 128].join(".");
        let all: Vec<u32> = (1..=16).collect();
        assert_eq!(
            tokens(&all).slot(&long, None).expect("slot"),
            Slot::of(vec!["x"; 16].join(".").as_bytes())
        );
        assert_eq!(
            tokens(&[1]).slot(&"y".repeat(2_048), None).expect("slot"),
            Slot::of("y".repeat(2_048).as_bytes())
        );
    }

    #[test]
    fn keys_are_required() {
        assert_eq!(Partitioning::Key.slot("a", Some(b"k")), Ok(Slot::of(b"k")));
        assert_eq!(Partitioning::Key.slot("a", None), Err(PartitionError::KeyMissing));
    }

    #[test]
    fn invalid_token_positions_are_rejected() {
        assert!(TokenPositions::new(vec![]).is_err());
        assert!(TokenPositions::new(vec![0]).is_err());
        assert!(TokenPositions::new(vec![2, 2]).is_err());
        assert!(TokenPositions::new((1..=17).collect()).is_err());
    }

    #[test]
    fn even_maps_are_even() {
        for shards in [1, 2, 3, 7, 100, 1_000, 1_024] {
            let map = ShardMap::even(shards).expect("valid");
            assert_eq!((map.shards(), map.epoch()), (shards, 1));
            let mut owned = vec![0u32; shards as usize];
            for slot in 0..SLOTS {
                owned[map.shard(Slot(slot as u16)) as usize] += 1;
            }
            let (least, most) = (owned.iter().min(), owned.iter().max());
            assert!(
                most.zip(least).is_some_and(|(most, least)| most - least <= 1),
                "{shards}"
            );
        }
        assert!(ShardMap::even(0).is_err() && ShardMap::even(1_025).is_err());
    }

    #[test]
    fn every_slot_maps_to_the_shard_of_its_range() {
        let uneven = [(0, 0, 2), (1, 4_000, 0), (4_001, 4_094, 2), (4_095, 4_095, 1)];
        let uneven = uneven.map(|(first, last, shard)| SlotRange { first, last, shard });
        let even = [1, 3, 1_000].map(ShardMap::even);
        for map in even.into_iter().chain([ShardMap::from_ranges(1, uneven.to_vec())]) {
            let map = map.expect("valid");
            for range in map.ranges() {
                assert!((range.first..=range.last).all(|slot| map.shard(Slot(slot as u16)) == range.shard));
            }
        }
    }

    #[test]
    fn maps_with_gaps_are_rejected() {
        let range = |first, last, shard| SlotRange { first, last, shard };
        assert!(ShardMap::from_ranges(1, vec![]).is_err());
        assert!(ShardMap::from_ranges(1, vec![range(0, 4_094, 0)]).is_err());
        assert!(ShardMap::from_ranges(1, vec![range(0, 4_096, 0)]).is_err());
        assert!(ShardMap::from_ranges(1, vec![range(0, 10, 0), range(12, 4_095, 1)]).is_err());
        assert!(ShardMap::from_ranges(1, vec![range(0, 10, 0), range(10, 4_095, 1)]).is_err());
        assert!(ShardMap::from_ranges(1, vec![range(0, 4_095, 1_024)]).is_err());
        let map = ShardMap::from_ranges(7, vec![range(0, 10, 1), range(11, 4_095, 0)]).expect("valid");
        assert_eq!((map.shard(Slot(10)), map.shard(Slot(11)), map.epoch()), (1, 0, 7));
    }
}
