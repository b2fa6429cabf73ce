//! Reads the access mode and the members of a cluster from a stopped node's data, without changing it.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use prost::Message as _;

use super::extract::log::operations;
use crate::machine::port::MetaKind;
use crate::storage::{IDENTITY_FILE, StateDb};
use crate::wire::internal::{self as pb, group_command, meta_command::Op};
use crate::wire::v1::AccessMode;

/// The parts of a node's catalog that decide whether the node may start.
#[derive(Debug, Default)]
pub(super) struct StoredAccess {
    /// `Unspecified` if the node has not stored its cluster's creation.
    pub mode: AccessMode,
    /// The advertised client address of each node, by name.
    pub client_addresses: BTreeMap<String, String>,
}

impl StoredAccess {
    /// Returns `None` if the directory has no readable store. Opening the store then creates it or reports the error.
    /// Reading the log is slow, so it is skipped if `suffices` accepts the flushed state. Blocks on disk I/O.
    pub fn read(dir: &Path, suffices: impl Fn(&Self) -> bool) -> Option<Self> {
        if !dir.join(IDENTITY_FILE).exists() {
            return None;
        }
        let state = StateDb::open_read_only(dir).ok()?;
        let mut stored = Self::flushed(&state)?;
        if stored.mode == AccessMode::Unspecified || !suffices(&stored) {
            let mut visit = |entry: Result<Bytes, _>| {
                for op in entry.ok().and_then(catalog_operations).unwrap_or_default() {
                    stored.apply(op);
                }
            };
            state.visit_unapplied(dir, &mut visit).ok()?;
        }
        Some(stored)
    }

    fn flushed(state: &StateDb) -> Option<Self> {
        let mut stored = Self::default();
        if state.meta_record(MetaKind::Cluster, b"").ok()?.is_some() {
            let record = state.meta_record(MetaKind::Access, b"").ok()?.unwrap_or_default();
            stored.mode = match pb::AccessRecord::decode(record).ok()?.mode() {
                AccessMode::Unspecified => AccessMode::Open,
                mode @ (AccessMode::Open | AccessMode::Watched | AccessMode::Closed) => mode,
            };
        }
        for (_, record) in state.meta_records(MetaKind::Node).ok()? {
            let node = pb::NodeRecord::decode(record).ok()?;
            if node.state() != pb::NodeState::Removed {
                stored.client_addresses.insert(node.name, node.client_address);
            }
        }
        Some(stored)
    }

    /// Assumes that the operation succeeded. If it did not, the running node detects the actual mode.
    fn apply(&mut self, op: Op) {
        if let Op::InitCluster(init) = op {
            self.mode = init.admin.map_or(AccessMode::Open, |_| AccessMode::Closed);
        } else if let Op::SetAccessMode(mode) = op {
            self.mode = AccessMode::try_from(mode).unwrap_or(self.mode);
        } else if let Op::JoinNode(node) = op {
            self.client_addresses.insert(node.name, node.client_address);
        }
    }
}

fn catalog_operations(entry: Bytes) -> Option<Vec<Op>> {
    let pb::log_entry::Payload::Command(command) = pb::LogEntry::decode(entry).ok()?.payload? else {
        return None;
    };
    let catalog_operation = |op| {
        let group_command::Op::Meta(meta) = op else {
            return None;
        };
        meta.op
    };
    Some(operations(command)?.into_iter().filter_map(catalog_operation).collect())
}
