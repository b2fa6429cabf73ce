//! The position of a message, in the form that commands print it.

use crate::failure::Failure;

/// `SEQUENCE` or `SHARD:SEQUENCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) shard: Option<u32>,
    pub(crate) sequence: u64,
}

/// Parses `17`, `1,017` or `0:17`.
pub(crate) fn position(text: &str) -> Result<Position, String> {
    let invalid = || format!("expected SEQUENCE or SHARD:SEQUENCE, such as 17 or 0:17, got `{text}`");
    let (shard, sequence) = match text.split_once(':') {
        Some((shard, sequence)) => (Some(shard.parse().map_err(|_| invalid())?), sequence),
        None => (None, text),
    };
    // A sequence may have thousands separators, but no unit.
    if sequence.contains(char::is_alphabetic) {
        return Err(invalid());
    }
    let sequence = super::count(sequence).map_err(|_| invalid())?;
    Ok(Position { shard, sequence })
}

impl Position {
    /// The shard that the position or `--shard` selects. Fails if they disagree.
    pub(crate) fn shard_or(self, flag: Option<u32>) -> Result<Option<u32>, Failure> {
        Ok(self.shards(flag.as_slice())?.first().copied())
    }

    /// Like [`Self::shard_or`], for a `--shard` that takes a list.
    pub(crate) fn shards(self, flag: &[u32]) -> Result<Vec<u32>, Failure> {
        match self.shard {
            None => Ok(flag.to_vec()),
            Some(shard) if flag.iter().all(|other| *other == shard) => Ok(vec![shard]),
            Some(shard) => Err(Failure::usage(format!(
                "{shard}:{} is in shard {shard}, but --shard selects another shard",
                self.sequence
            ))),
        }
    }
}
