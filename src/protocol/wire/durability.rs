//! Names and tests for durability levels.

use super::v1::{CopyCompleteness, Durability, StreamSpec};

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

impl CopyCompleteness {
    /// Returns why a mirror cannot stand in for its origin, if it cannot.
    pub fn defect(self) -> Option<&'static str> {
        match self {
            Self::Unspecified | Self::Complete => None,
            Self::Unchecked => Some("the mirror has not been compared with its origin yet"),
            Self::NeverComplete => Some("the mirror has never been complete"),
            Self::MissingMessages => Some("the mirror is missing messages that its origin has"),
        }
    }
}
