//! Loads a group's state machines from the state database, at startup and after installing a snapshot.
//!
//! Also finds committed entries that cannot be applied yet because they depend on another group.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;

use crate::log::GroupLog;
use crate::machine::port::MetaKind;
use crate::machine::{self, MetaMachine, ShardMachine};
use crate::model::{GroupId, ShardId};
use crate::shard::ShardDirectory;
use crate::storage::{StateDb, StorageError};
use crate::types::LogId;
use crate::wire::internal as pb;

fn io_error(e: StorageError) -> io::Error {
    io::Error::other(e)
}

fn invalid(e: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, e.to_string())
}

/// Loads a group's state machines from the state database.
pub(crate) fn machine(
    group: GroupId,
    state: &StateDb,
    directory: &ShardDirectory,
) -> io::Result<machine::GroupMachine> {
    if group == GroupId::META {
        let mut records = Vec::new();
        for kind in MetaKind::ALL {
            for (key, raw) in state.meta_records(kind).map_err(io_error)? {
                records.push((kind, key, raw));
            }
        }
        let records = records
            .iter()
            .map(|(kind, key, raw)| (*kind, key.as_ref(), raw.as_ref()));
        let meta = MetaMachine::load(records).map_err(invalid)?;
        return Ok(machine::GroupMachine::meta_group(meta));
    }
    let mut shards = Vec::new();
    let of_the_group = |(_, owner, _): &(ShardId, GroupId, Bytes)| *owner == group;
    for (shard, ..) in state.shards().map_err(io_error)?.into_iter().filter(of_the_group) {
        // Hold the lock to read the shard consistently, because a replica of another group may be taking it over.
        let _applying = directory.lock(shard);
        let record = state.shard_record(shard).map_err(io_error)?;
        let Some((_, raw)) = record.filter(|(owner, _)| *owner == group) else {
            continue;
        };
        let producers = state.producers(shard).map_err(io_error)?;
        let id_blocks = state.id_blocks(shard).map_err(io_error)?;
        let consumers = state.consumers(shard).map_err(io_error)?;
        let machine = ShardMachine::load(
            shard,
            group,
            &raw,
            producers.iter().map(|(id, raw)| (*id, raw.as_ref())),
            id_blocks.iter().map(|(at, raw)| (*at, raw.as_ref())),
        )
        .and_then(|machine| machine.with_consumers(&consumers))
        .map_err(invalid)?;
        shards.push(machine);
    }
    Ok(machine::GroupMachine::data(group, shards))
}

/// Returns the group whose local replica must apply more entries before `command` can be applied, if there is one. A
/// group can take over a moved shard only after the previous group has applied its last write to that shard.
pub(crate) fn waits_for(command: &pb::GroupCommand, state: &StateDb) -> io::Result<Option<GroupId>> {
    let Some((group, index)) = machine::waits_for(command) else {
        return Ok(None);
    };
    if state.applied_index(group) >= Some(index) || machine::is_adoptable(command, state).map_err(invalid)? {
        return Ok(None);
    }
    Ok(Some(group))
}

/// Approximate number of bytes read from the log at a time while scanning.
const SCAN_BYTES: usize = 1 << 20;

/// Returns the index of the first committed entry after `applied` that depends on an entry which another group's local
/// replica has not applied yet.
///
/// openraft applies committed entries while a replica starts, and replicas start one at a time. Waiting for another
/// group at that point would deadlock.
pub(crate) fn first_blocked_entry(log: &GroupLog, applied: Option<LogId>, state: &StateDb) -> io::Result<Option<u64>> {
    let end = log.committed().map_or(0, |id| id.index + 1);
    let mut next = applied.map_or(0, |id| id.index + 1);
    while next < end {
        let entries = log.read_range(next, end, SCAN_BYTES)?;
        let Some(last) = entries.last().map(|entry| entry.log_id.index) else {
            break;
        };
        for entry in entries {
            let EntryPayload::Normal(proposal) = entry.payload else {
                continue;
            };
            // Decoding errors are reported when the entry is applied.
            let Ok(command) = pb::GroupCommand::decode(proposal.0) else {
                continue;
            };
            if waits_for(&command, state)?.is_some() {
                return Ok(Some(entry.log_id.index));
            }
        }
        next = last + 1;
    }
    Ok(None)
}
