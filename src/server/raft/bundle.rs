//! Packs small commands into one log entry, a *bundle*.
//!
//! A bundle is applied with one atomic write. Applying a command cannot read the pending writes of another, so the next
//! command for the same shard belongs to a later entry. The exception is a shard with limits retention, where consumer
//! commands use only in-memory state and can therefore accompany a publish.
//!
//! If a bundle needs a batch that no replica can read, all its commands fail with a retryable error. A later batch of
//! the same producer or source cannot overtake the retry, because the shard rejects a gap in producer sequences or
//! source positions. Concurrent unary publishes have no defined order.

use bytes::Bytes;
use prost::Message as _;

use crate::machine::GroupMachine;
use crate::machine::migrate::BUNDLE_LEVEL;
use crate::model::ShardId;
use crate::model::batch::BatchHeader;
use crate::model::limits::ENTRY_WORK_MAX;
use crate::wire::internal::{self as pb, group_command::Op};
use crate::wire::settled;
use crate::wire::v1::RetentionPolicy;

/// Maximum total size of a bundle's commands.
const BYTES_MAX: usize = 30 << 10;
const COMMANDS_MAX: usize = 128;
/// The work of these commands depends on the shard's state, so a bundle takes only a limited number of them.
const EXPIRE_WORK: u64 = ENTRY_WORK_MAX as u64 / 16;
const CONSUME_WORK: u64 = ENTRY_WORK_MAX as u64 / 64;
/// Work of a mirrored record that has a message ID and its own subject.
const MIRRORED_RECORD_WORK: u64 = 4;
/// Number of decompressed bytes that make up one unit of work.
const BODY_BYTES_PER_UNIT: u64 = 512;

/// Which commands of the same shard can share an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sharing {
    Exclusive,
    /// A publish that any number of consumer commands may accompany.
    Publish,
    Consume,
}

/// Returns whether consumer commands neither read nor delete stored messages.
fn consumers_ignore_messages(retention: RetentionPolicy) -> bool {
    matches!(retention, RetentionPolicy::Unspecified | RetentionPolicy::Limits)
}

/// Returns whether `command` must be skipped, because it was bundled on an outdated view of its shard's retention.
pub(crate) fn is_misplaced(machine: &GroupMachine, command: &pb::GroupCommand, entry: &[pb::GroupCommand]) -> bool {
    let Some(Op::Consume(consume)) = &command.op else {
        return false;
    };
    let is_own_publish = |other: &pb::GroupCommand| matches!(&other.op, Some(Op::Publish(publish)) if publish.shard_id == consume.shard_id);
    let shard = machine.shard(ShardId::new(consume.shard_id));
    shard.is_some_and(|shard| !consumers_ignore_messages(shard.config().retention()))
        && entry.iter().any(is_own_publish)
}

/// Estimates the work of a mirror command. Trimming and deleting can each cost as much as an expiry.
fn mirror_work(mirror: &pb::Mirror) -> u64 {
    let batches = mirror.batches.iter().map(|batch| {
        let body = BatchHeader::peek(&batch.batch).map_or(0, |header| u64::from(header.body_bytes));
        u64::from(batch.record_count) * MIRRORED_RECORD_WORK + body / BODY_BYTES_PER_UNIT
    });
    let deletions = if mirror.deleted.is_empty() { 0 } else { EXPIRE_WORK };
    EXPIRE_WORK + deletions + batches.sum::<u64>()
}

fn import_work(changes: &pb::ConsumerChanges) -> u64 {
    let removals = if changes.existing.is_some() { EXPIRE_WORK } else { 0 };
    removals + changes.checkpoints.len() as u64 * CONSUME_WORK
}

/// Describes a command that may be part of a bundle.
#[derive(Debug, Clone, Copy)]
pub struct Footprint {
    pub(crate) shard: ShardId,
    work: u64,
    sharing: Sharing,
}

impl Footprint {
    /// Describes a publish with the given estimated work.
    pub fn of_publish(shard: ShardId, work: u64) -> Self {
        Self {
            shard,
            work,
            sharing: Sharing::Exclusive,
        }
    }

    /// Lets the shard's consumer commands accompany this publish, if the stream's retention policy permits that.
    pub fn with_retention(mut self, retention: Option<RetentionPolicy>) -> Self {
        if retention.is_some_and(consumers_ignore_messages) {
            self.sharing = Sharing::Publish;
        }
        self
    }

    pub(crate) fn of(command: &pb::GroupCommand) -> Option<Self> {
        let (shard, work, sharing) = match &command.op {
            Some(Op::Expire(expire)) => (expire.shard_id, EXPIRE_WORK, Sharing::Exclusive),
            Some(Op::Confirm(confirm)) => (confirm.shard_id, 1, Sharing::Exclusive),
            Some(Op::Consume(consume)) => (
                consume.shard_id,
                CONSUME_WORK + settled::weight(&consume.settled),
                Sharing::Consume,
            ),
            // A list of known IDs can affect every message ID of the shard.
            Some(Op::Mirror(mirror)) if mirror.ids.is_none() => {
                (mirror.shard_id, mirror_work(mirror), Sharing::Exclusive)
            }
            Some(Op::ImportConsumers(import)) => (
                import.shard_id,
                import_work(import.changes.as_ref()?),
                Sharing::Exclusive,
            ),
            Some(_) | None => return None,
        };
        let shard = ShardId::new(shard);
        Some(Self { shard, work, sharing })
    }
}

/// The commands of one log entry, and a reply handle for each.
pub(crate) struct PackedEntry<T> {
    commands: Vec<Bytes>,
    replies: Vec<T>,
    /// Empty if the only command cannot be bundled.
    footprints: Vec<Footprint>,
    bytes: usize,
    work: u64,
}

impl<T> PackedEntry<T> {
    fn must_precede(&self, next: Footprint) -> bool {
        self.footprints.is_empty() || self.footprints.iter().any(|own| own.shard == next.shard)
    }

    fn accepts(&self, next: Footprint, bytes: usize) -> bool {
        self.commands.len() < COMMANDS_MAX
            && self.bytes + bytes <= BYTES_MAX
            && self.work + next.work <= u64::from(ENTRY_WORK_MAX)
            && !self.footprints.is_empty()
            && self.is_compatible(next)
    }

    fn is_compatible(&self, next: Footprint) -> bool {
        let mut same_shard = self.footprints.iter().filter(|own| own.shard == next.shard).peekable();
        same_shard.peek().is_none()
            || match next.sharing {
                Sharing::Exclusive => false,
                Sharing::Publish => same_shard.all(|own| own.sharing == Sharing::Consume),
                Sharing::Consume => same_shard.any(|own| own.sharing == Sharing::Publish),
            }
    }

    /// Returns the entry's payload. A single command is not wrapped or copied.
    pub fn encode(self) -> (Bytes, Vec<T>) {
        if let [only] = &self.commands[..] {
            return (only.clone(), self.replies);
        }
        let bundle = pb::GroupCommand {
            feature_level: BUNDLE_LEVEL,
            op: Some(Op::Bundle(pb::Bundle {
                commands: self.commands,
            })),
        };
        (bundle.encode_to_vec().into(), self.replies)
    }
}

/// Adds a command to the first entry that keeps the order of its shard. No command overtakes one without a footprint.
pub(crate) fn pack<T>(entries: &mut Vec<PackedEntry<T>>, command: Bytes, footprint: Option<Footprint>, reply: T) {
    let shared = footprint.and_then(|next| {
        let first = entries.iter().rposition(|entry| entry.must_precede(next)).unwrap_or(0);
        (first..entries.len()).find(|at| entries[*at].accepts(next, command.len()))
    });
    let at = shared.unwrap_or_else(|| {
        entries.push(PackedEntry {
            commands: Vec::new(),
            replies: Vec::new(),
            footprints: Vec::new(),
            bytes: 0,
            work: 0,
        });
        entries.len() - 1
    });
    let entry = &mut entries[at];
    entry.bytes += command.len();
    entry.work += footprint.map_or(0, |footprint| footprint.work);
    entry.footprints.extend(footprint);
    entry.commands.push(command);
    entry.replies.push(reply);
}

/// Decodes the commands of a log entry. Their batches remain slices of `payload`, which payload files rely on.
pub(crate) fn unpack(payload: Bytes) -> Result<Vec<pb::GroupCommand>, prost::DecodeError> {
    let command = pb::GroupCommand::decode(payload)?;
    if command.feature_level == BUNDLE_LEVEL
        && let Some(Op::Bundle(bundle)) = &command.op
    {
        return bundle.commands.iter().cloned().map(pb::GroupCommand::decode).collect();
    }
    Ok(vec![command])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs publishes for `shards`, and returns their positions by entry. Shard 0 stands for any other command.
    fn layout(shards: &[u64], bytes: usize, work: u64) -> Vec<Vec<usize>> {
        let mut entries = Vec::new();
        for (at, shard) in shards.iter().enumerate() {
            let footprint = (*shard != 0).then(|| Footprint::of_publish(ShardId::new(*shard), work));
            pack(&mut entries, vec![0; bytes].into(), footprint, at);
        }
        entries.into_iter().map(|entry| entry.replies).collect()
    }

    #[test]
    fn mirrors_share_entries_and_imports_follow_their_messages() {
        let mirror = |shard_id, record_count| {
            Op::Mirror(pb::Mirror {
                shard_id,
                batches: vec![pb::MirroredBatch {
                    record_count,
                    ..pb::MirroredBatch::default()
                }],
                ..pb::Mirror::default()
            })
        };
        let import = |shard_id| {
            Op::ImportConsumers(pb::ImportConsumers {
                shard_id,
                revision: 1,
                changes: Some(pb::ConsumerChanges::default()),
            })
        };
        let packed = |feature_level| -> Vec<Vec<usize>> {
            let ops = [
                mirror(1, 1),
                import(1),
                mirror(2, 1),
                import(2),
                mirror(3, ENTRY_WORK_MAX),
            ];
            let mut entries = Vec::new();
            for (at, op) in ops.into_iter().map(Some).enumerate() {
                let footprint = Footprint::of(&pb::GroupCommand { feature_level, op });
                pack(&mut entries, Bytes::new(), footprint, at);
            }
            entries.into_iter().map(|entry| entry.replies).collect()
        };
        assert_eq!(packed(BUNDLE_LEVEL), [vec![0, 2], vec![1, 3], vec![4]]);
    }

    #[test]
    fn bundles_keep_order_and_limits() {
        assert_eq!(
            layout(&[1, 1, 2, 2, 0, 3], 1, 1),
            [vec![0, 2], vec![1, 3], vec![4], vec![5]]
        );
        assert_eq!(layout(&[1, 2, 3], BYTES_MAX / 2, 1), [vec![0, 1], vec![2]]);
        assert_eq!(layout(&[1, 2], 1, ENTRY_WORK_MAX.into()), [[0], [1]]);
        let many: Vec<u64> = (1..).take(COMMANDS_MAX + 1).collect();
        assert_eq!(layout(&many, 1, 1)[1], [COMMANDS_MAX]);
    }
}
