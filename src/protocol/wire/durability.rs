//! Names and tests for durability levels.

use super::v1::{Durability, StreamSpec};

impl Durability {
    /// Returns the level of an ack that has or has not waited for a standby region.
    pub fn of(is_mirrored: bool) -> Self {
        if is_mirrored {
            Self::Mirrored
        } else {
            Self::QuorumSynced
        }
    }

    /// Returns the value of the flag `--durability`.
    pub fn word(self) -> &'static str {
        match self {
            Self::Unspecified | Self::QuorumSynced => "quorum",
            Self::Mirrored => "mirrored",
        }
    }
}

impl StreamSpec {
    /// Returns whether the spec asks for mirrored durability.
    pub fn is_mirrored(&self) -> bool {
        self.durability() == Durability::Mirrored
    }
}
