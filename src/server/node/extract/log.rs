//! Exports the messages that a node has only in its log.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Write as _};

use bytes::Bytes;
use prost::Message as _;

use super::{Encode, ExtractArgs, ExtractError, Names, name_of};
use crate::control::quarantine::read::messages_of;
use crate::model::ShardId;
use crate::storage::StateDb;
use crate::terminal::print_line;
use crate::wire::internal::{self as pb, group_command::Op};

/// Returns the operations of an encoded `GroupCommand`.
pub(crate) fn operations(command: Bytes) -> Option<Vec<Op>> {
    let op = pb::GroupCommand::decode(command).ok()?.op?;
    let Op::Bundle(bundle) = op else { return Some(vec![op]) };
    bundle
        .commands
        .into_iter()
        .map(|command| pb::GroupCommand::decode(command).ok()?.op)
        .collect()
}

/// Returns the batches that an operation appends to a shard. Those of a publish have no sequences yet, and count from 0.
fn batches_of(op: Op) -> Option<(ShardId, Vec<pb::MirroredBatch>)> {
    if let Op::Mirror(mirror) = op {
        return Some((ShardId::new(mirror.shard_id), mirror.batches));
    }
    let Op::Publish(publish) = op else { return None };
    let items = publish.items.into_iter().filter(|item| !item.batch.is_empty());
    let batches = items.map(|item| pb::MirroredBatch {
        append_time_us: publish.time_us,
        record_count: u32::MAX,
        batch: item.batch,
        ..Default::default()
    });
    Some((ShardId::new(publish.shard_id), batches.collect()))
}

/// A logged change that the export of a shard's applied state does not reflect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Unapplied {
    Deletion,
    Rewrite,
}

impl Unapplied {
    fn of(op: &Op) -> Option<(ShardId, Self)> {
        let (shard, change) = match op {
            Op::Purge(pb::Purge { shard_id, .. })
            | Op::Expire(pb::Expire { shard_id, .. })
            | Op::RemoveShard(pb::RemoveShard { shard_id, .. })
            | Op::DropLostBatch(pb::DropLostBatch { shard_id, .. })
            | Op::DropLostFrame(pb::DropLostBatch { shard_id, .. })
            | Op::Mirror(pb::Mirror { shard_id, .. }) => (shard_id, Self::Deletion),
            Op::Rewrite(pb::Rewrite { shard_id, .. }) | Op::Recall(pb::Recall { shard_id, .. }) => {
                (shard_id, Self::Rewrite)
            }
            Op::CreateShard(_)
            | Op::UpdateShard(_)
            | Op::Publish(_)
            | Op::Meta(_)
            | Op::SealShard(_)
            | Op::AdoptShard(_)
            | Op::UnsealShard(_)
            | Op::CheckShards(_)
            | Op::SetConsumer(_)
            | Op::RemoveConsumer(_)
            | Op::InstallConsumers(_)
            | Op::Consume(_)
            | Op::ImportConsumers(_)
            | Op::Bundle(_)
            | Op::Confirm(_)
            | Op::Offload(_) => return None,
        };
        Some((ShardId::new(*shard), change))
    }

    fn consequence(self) -> &'static str {
        match self {
            Self::Deletion => "can contain messages that were deleted shortly before the crash",
            Self::Rewrite => {
                "may have been read from replaced objects; `mainstem cluster tier restore` reads the new ones"
            }
        }
    }
}

struct Export<'a> {
    args: &'a ExtractArgs,
    names: Names,
    encode: Encode,
    /// The number of messages in each file.
    counts: BTreeMap<String, u64>,
    unapplied: BTreeSet<(ShardId, Unapplied)>,
    unreadable: u64,
}

impl Export<'_> {
    fn add_entry(&mut self, entry: Option<Bytes>) -> io::Result<()> {
        let ops = match entry.and_then(|entry| pb::LogEntry::decode(entry).ok()?.payload) {
            Some(pb::log_entry::Payload::Command(command)) => operations(command),
            Some(pb::log_entry::Payload::Blank(_) | pb::log_entry::Payload::Membership(_)) => return Ok(()),
            None => None,
        };
        self.unreadable += u64::from(ops.is_none());
        self.unapplied.extend(ops.iter().flatten().filter_map(Unapplied::of));
        for (shard, batches) in ops.into_iter().flatten().filter_map(batches_of) {
            self.add_batches(shard, &batches)?;
        }
        Ok(())
    }

    fn add_batches(&mut self, shard: ShardId, batches: &[pb::MirroredBatch]) -> io::Result<()> {
        let (name, index) = name_of(&self.names, shard);
        let name = format!("{name}.log.jsonl");
        for batch in batches {
            let Ok(messages) = messages_of(&batch.to_stored(), &batch.deleted, index) else {
                self.unreadable += 1;
                continue;
            };
            let mut file = BufWriter::new(
                File::options()
                    .create(true)
                    .append(true)
                    .open(self.args.to.join(&name))?,
            );
            *self.counts.entry(name.clone()).or_default() += messages.len() as u64;
            for mut message in messages {
                if batch.base == 0 {
                    message.sequence = 0;
                }
                writeln!(file, "{}", (self.encode)(message))?;
            }
            file.flush()?;
        }
        Ok(())
    }
}

/// Writes one file for each shard that has unapplied messages. Returns whether the whole log was readable.
pub(super) fn export(args: &ExtractArgs, state: &StateDb, names: Names, encode: Encode) -> Result<bool, ExtractError> {
    let mut export = Export {
        args,
        names,
        encode,
        counts: BTreeMap::new(),
        unapplied: BTreeSet::new(),
        unreadable: 0,
    };
    let mut written = Ok(());
    let read = state.visit_unapplied(&args.data_dir, &mut |entry| {
        if written.is_ok() {
            written = export.add_entry(entry.ok());
        }
    });
    written.map_err(ExtractError::writing(&args.to))?;
    for (name, count) in &export.counts {
        let path = args.to.join(name);
        File::open(&path)
            .and_then(|file| file.sync_all())
            .map_err(ExtractError::writing(&path))?;
        print_line(format!("{}: {count} later messages from the log", path.display()));
    }
    for (shard, change) in &export.unapplied {
        let (name, _) = name_of(&export.names, *shard);
        print_line(format!("{name}.jsonl {}", change.consequence()));
    }
    if !export.counts.is_empty() {
        print_line("The log can also have messages that were rejected, repeated, deleted later or never acknowledged.");
    }
    if export.unreadable > 0 {
        print_line(format!("{} entries of the log are unreadable", export.unreadable));
    }
    if let Err(error) = &read {
        print_line(format!("the log is not completely readable: {error}"));
    }
    Ok(read.is_ok() && export.unreadable == 0)
}
