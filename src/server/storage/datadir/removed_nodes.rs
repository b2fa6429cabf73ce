//! The `removed-nodes` file, which records removals that this node's catalog may never learn of: those of a recovery in
//! progress, and the node's own.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use parking_lot::Mutex;

use super::identity;
use crate::model::NodeId;

const NAME: &str = "removed-nodes";
const HEADER: &str = "mainstem-removed-nodes 1\n";

/// The nodes with which this node must have no contact.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemovedNodes(pub BTreeSet<NodeId>);

impl RemovedNodes {
    /// Loads the file. Returns no nodes if it does not exist.
    pub fn load(dir: &Path) -> io::Result<Self> {
        Ok(identity::read_sealed(dir, NAME, Self::parse)?.unwrap_or_default())
    }

    /// Adds nodes to the file, and replaces it if it is damaged. Blocks on disk I/O.
    pub fn add(dir: &Path, nodes: &[NodeId]) -> io::Result<()> {
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        let Self(mut all) = Self::load(dir).unwrap_or_default();
        if nodes.iter().all(|node| all.contains(node)) {
            return Ok(());
        }
        all.extend(nodes);
        let lines = String::from_iter(all.iter().map(|node| format!("{}\n", node.get())));
        identity::write_atomically(dir, NAME, &identity::seal(format!("{HEADER}{lines}")))
    }

    fn parse(body: &str) -> Option<Self> {
        let lines = body.strip_prefix(HEADER)?.lines();
        let nodes = lines.map(|line| line.parse().ok().map(NodeId::new));
        nodes.collect::<Option<_>>().map(Self)
    }
}
