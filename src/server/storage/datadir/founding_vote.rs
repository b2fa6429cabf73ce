//! The `founding-vote` file, which records the candidate that a new node supports as the founder of its cluster.
//!
//! Like a Raft vote, it must survive a restart, or the node could help two candidates to found a cluster each.

use std::io;
use std::path::Path;

use super::identity;

const NAME: &str = "founding-vote";

/// A vote for one attempt of a candidate to found a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundingVote {
    /// The store ID of the candidate.
    pub candidate: u128,
    /// The random number that identifies the attempt.
    pub ballot: u64,
}

impl FoundingVote {
    /// Loads the vote. Returns `None` if the node has not voted.
    pub fn load(dir: &Path) -> io::Result<Option<Self>> {
        identity::read_sealed(dir, NAME, Self::parse)
    }

    /// Replaces the file atomically. Blocks on disk I/O.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        let text = format!(
            "mainstem-founding-vote 1\ncandidate {:032x}\nballot {}\n",
            self.candidate, self.ballot
        );
        identity::write_atomically(dir, NAME, &identity::seal(text))
    }

    fn parse(body: &str) -> Option<Self> {
        let mut lines = body.strip_prefix("mainstem-founding-vote 1\n")?.lines();
        let mut next = |name: &str| lines.next()?.strip_prefix(name);
        Some(Self {
            candidate: u128::from_str_radix(next("candidate ")?, 16).ok()?,
            ballot: next("ballot ")?.parse().ok()?,
        })
    }
}
