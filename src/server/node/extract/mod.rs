//! `mainstem extract`: exports the readable messages from the data directory of a node that cannot start.

pub(super) mod log;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use clap::Args;
use prost::Message as _;

use super::run::Exit;
use super::terminal::{print_error, print_line};
use crate::control::quarantine::offloaded::Offloaded;
use crate::control::quarantine::read::read_page;
use crate::machine::port::MetaKind;
use crate::model::{Sequence, ShardId};
use crate::storage::{BatchId, OpenError, StateDb, StorageError};
use crate::wire::{internal as pb, v1};

/// Export the readable messages from the data directory of a node that cannot start
///
/// The command lists the unreadable sequences. It reads offloaded messages with the `AWS_*` variables of its
/// environment.
///
/// After a crash, the last messages are only in the Raft log, and go to files that end in `.log.jsonl`. Those files can
/// include rejected, repeated and unacknowledged messages. The last deletions and acks are then not applied either, so
/// any file can contain deleted messages.
#[derive(Debug, Args)]
pub struct ExtractArgs {
    /// Data directory of a stopped node; only its lock file is changed
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// New directory that receives one file of JSON lines per shard, for `mainstem pub --jsonl --file`
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
}

/// Formats a message as one line of JSON.
pub type Encode = fn(v1::StoredMessage) -> String;

/// The file name and the index of each shard.
type Names = BTreeMap<ShardId, (String, u32)>;

#[derive(Debug, thiserror::Error)]
enum ExtractError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("cannot list the shards: {0}")]
    Shards(#[from] StorageError),
    #[error("cannot write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

impl ExtractError {
    fn writing(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |error| Self::Write { path, error }
    }
}

/// Runs `mainstem extract`. Exits with [`Exit::Damaged`] if any stored message is unreadable.
pub fn extract(args: &ExtractArgs, encode: Encode) -> Exit {
    match run(args, encode) {
        Ok(true) => Exit::Done,
        Ok(false) => Exit::Damaged,
        Err(error) => {
            print_error(error);
            Exit::Failed
        }
    }
}

fn run(args: &ExtractArgs, encode: Encode) -> Result<bool, ExtractError> {
    let state = StateDb::open_read_only(&args.data_dir)?;
    let (names, shards, mut is_complete) = (shard_names(&state), state.shards()?, true);
    fs::create_dir(&args.to).map_err(ExtractError::writing(&args.to))?;
    let runtime = tokio::runtime::Runtime::new().map_err(ExtractError::Runtime)?;
    let offloaded = Offloaded::new(cluster_record(&state), runtime.handle().clone());
    for (shard, _, record) in shards {
        let (name, index) = name_of(&names, shard);
        let Ok(record) = pb::ShardRecord::decode(record) else {
            print_line(format!("{name}: the whole shard is unreadable"));
            is_complete = false;
            continue;
        };
        let copy = v1::QuarantinedShard {
            shard_id: shard.get(),
            index,
            floor: record.floor,
            tail: record.tail,
            ..Default::default()
        };
        let path = args.to.join(format!("{name}.jsonl"));
        let (count, missing) =
            export(&state, &offloaded, &copy, &path, encode).map_err(ExtractError::writing(&path))?;
        let last = record.tail.saturating_sub(1);
        print_line(format!("{}: {count} messages, up to sequence {last}", path.display()));
        for gap in &missing {
            print_line(format!("  sequences {} to {} are unreadable", gap.start, gap.end - 1));
        }
        is_complete &= missing.is_empty();
    }
    let has_whole_log = log::export(args, &state, names, encode)?;
    Ok(is_complete && has_whole_log)
}

fn cluster_record(state: &StateDb) -> Option<pb::ClusterRecord> {
    let (_, record) = state.meta_records(MetaKind::Cluster).ok()?.into_iter().next()?;
    pb::ClusterRecord::decode(record).ok()
}

fn name_of(names: &Names, shard: ShardId) -> (String, u32) {
    let unknown = || (format!("shard-{}", shard.get()), 0);
    names.get(&shard).cloned().unwrap_or_else(unknown)
}

/// Returns the file name and the index of each shard in the catalog, or nothing if the catalog is unreadable.
fn shard_names(state: &StateDb) -> Names {
    let records = state.meta_records(MetaKind::Stream).unwrap_or_default();
    let streams = records
        .into_iter()
        .filter_map(|(_, raw)| pb::StreamRecord::decode(raw).ok());
    let mut names = BTreeMap::new();
    for stream in streams {
        let spec = stream.spec.unwrap_or_default();
        for place in stream.shards {
            // A removed stream and its successor have the same name.
            let name = format!(
                "{}.{:.100}.{}.id{}",
                spec.namespace, spec.name, place.index, place.shard_id
            );
            names.insert(ShardId::new(place.shard_id), (name.replace('/', "_"), place.index));
        }
    }
    names
}

/// Writes a shard's readable messages. Returns their number, and the sequences that are unreadable.
fn export(
    state: &StateDb,
    offloaded: &Offloaded,
    copy: &v1::QuarantinedShard,
    path: &Path,
    encode: Encode,
) -> io::Result<(u64, Vec<Range<u64>>)> {
    let (mut file, shard) = (BufWriter::new(File::create_new(path)?), ShardId::new(copy.shard_id));
    let (mut next, mut count, mut missing) = (copy.floor, 0, Vec::<Range<u64>>::new());
    while next < copy.tail {
        // Read one batch at a time, so that an error costs no other batch.
        let base = Sequence::new(next);
        let end = state
            .batch_end(BatchId { shard, base })
            .map_or(copy.tail, Sequence::get);
        let end = end.clamp(next + 1, copy.tail);
        let stored = state.read_batches_in(shard, base..base.plus(1), 0).unwrap_or_default();
        // If the batch is missing, a read returns the next one.
        let is_present = stored.first().is_some_and(|batch| batch.base <= base);
        let part = v1::QuarantinedShard {
            tail: end,
            ..copy.clone()
        };
        let page = is_present.then(|| read_page(state, offloaded, &part, next));
        if let Some(Err(error)) = &page
            && missing.is_empty()
        {
            print_error(error);
        }
        match page.and_then(Result::ok) {
            Some(page) => {
                for message in page.messages {
                    writeln!(file, "{}", encode(message))?;
                    count += 1;
                }
                next = page.next_sequence.unwrap_or(end);
            }
            None => {
                match missing.last_mut() {
                    Some(gap) if gap.end == next => gap.end = end,
                    Some(_) | None => missing.push(next..end),
                }
                next = end;
            }
        }
    }
    file.into_inner()?.sync_all()?;
    Ok((count, missing))
}
