//! The `upgrade-hold` file, which records the latest decision to hold or release an upgrade.
//!
//! The decision cannot be stored in the catalog, because nodes that run the previous release could not apply it. Those
//! nodes ignore this file.

use std::io;
use std::path::Path;

use super::identity;

const NAME: &str = "upgrade-hold";

/// A decision to hold or release an upgrade. The greater of two decisions supersedes the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpgradeHold {
    /// The cluster version that was active at the time. The decision has no effect once a later version is active.
    pub cluster_version: u32,
    /// Orders the decisions of one cluster version.
    pub sequence: u64,
    pub held: bool,
}

impl UpgradeHold {
    /// Loads the file. Returns the default, which holds nothing, if the file does not exist.
    pub fn load(dir: &Path) -> io::Result<Self> {
        Ok(identity::read_sealed(dir, NAME, Self::parse)?.unwrap_or_default())
    }

    /// Replaces the file atomically. Blocks on disk I/O.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        let text = format!(
            "mainstem-upgrade-hold 1\nversion {}\nsequence {}\nheld {}\n",
            self.cluster_version, self.sequence, self.held
        );
        identity::write_atomically(dir, NAME, &identity::seal(text))
    }

    fn parse(body: &str) -> Option<Self> {
        let mut lines = body.strip_prefix("mainstem-upgrade-hold 1\n")?.lines();
        let mut next = |name: &str| lines.next()?.strip_prefix(name);
        Some(Self {
            cluster_version: next("version ")?.parse().ok()?,
            sequence: next("sequence ")?.parse().ok()?,
            held: next("held ")?.parse().ok()?,
        })
    }
}
