//! Opens and verifies `log/`. The WAL is checked before RocksDB opens it, and then every record is read once, so that
//! missing or corrupt records are detected before Raft starts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rocksdb::{Cache, DB, ReadOptions};

use super::LogState;
use super::bodies::EntryRecord;
use super::committer::decode_batch_record;
use super::wal_check::{self, Expected, WalFault};
use super::witness::{WITNESS_FILE, WriteMark};
use crate::engine;
use crate::error::{Area, OpenError, StorageError};
use crate::fault::{self, Fault};
use crate::format::record::{corrupt, take_u64, unframe};
use crate::keys::{self, Key, KeyRange};
use crate::model::{GroupId, LogIndex, ReplicaId};
use crate::options::StoreOptions;
use crate::payload::{self, PayloadFiles};
use crate::shared::read_error;

/// A log that has passed verification.
pub(crate) struct OpenedLog {
    pub db: DB,
    pub groups: BTreeMap<GroupId, LogState>,
    pub mark: WriteMark,
    /// The last entry of each group whose body is corrupt.
    pub corrupt_bodies: CorruptBodies,
}

type CorruptBodies = BTreeMap<GroupId, (LogIndex, StorageError)>;

impl OpenedLog {
    /// Fails if an entry with a corrupt body still has to be applied. Any other such entry only waits to be purged.
    pub fn check_bodies(&self, dir: &Path, state: &crate::StateDb) -> Result<(), OpenError> {
        let mut bodies = self.corrupt_bodies.iter();
        match bodies.find(|(group, (index, _))| state.applied_index(**group) < Some(*index)) {
            Some((_, (_, error))) => Err(damaged(&dir.join(Area::Log.as_str()), error)),
            None => Ok(()),
        }
    }
}

pub(crate) fn open(
    opts: &StoreOptions,
    cache: &Cache,
    expected: Expected,
    files: &PayloadFiles,
) -> Result<OpenedLog, OpenError> {
    let (dir, witness) = (opts.dir.join(Area::Log.as_str()), expected.witness);
    // An I/O error does not mean that the log is corrupt.
    let failed = |what, fault, e: &dyn std::fmt::Display| match fault {
        Fault::Damage => damaged(&dir, e),
        Fault::System => io(&opts.dir, what, e),
    };
    if !fault::is_nonempty_dir(&dir).map_err(|e| io(&opts.dir, "looking for log/", e))? {
        return Err(damaged(&dir, crate::error::FOLDER_MISSING));
    }
    let aside = opts.dir.join(crate::store::ASIDE_DIR);
    let report = wal_check::check(&dir, &aside, expected).map_err(|fault| match fault {
        WalFault::Damaged { file, what } => OpenError::LogDamaged { what, file },
        WalFault::Io(e) => io(&opts.dir, "reading the write-ahead log", e),
    })?;
    let db =
        engine::open_log(&dir, opts, cache, false).map_err(|e| failed("opening log/", fault::of_engine(&e), &e))?;
    let mark = last_mark(&db).map_err(|e| failed("reading log/", e.fault(), &e))?;
    let in_wal = report.marks.last().copied().unwrap_or_default();
    if mark.number < in_wal.number {
        return Err(damaged(
            &dir,
            format!("RocksDB recovered only write {} of {}", mark.number, in_wal.number),
        ));
    }
    if mark.number < witness.number {
        return Err(damaged(
            &opts.dir.join(WITNESS_FILE),
            format!(
                "the log ends with write {}, but write {} was synced",
                mark.number, witness.number
            ),
        ));
    }
    if mark.number == witness.number && mark.digest != witness.digest {
        return Err(damaged(
            &dir,
            format!("write {} does not match the digest in the witness file", mark.number),
        ));
    }
    let mut corrupt_bodies = CorruptBodies::new();
    let groups = walk(&db, files, &mut corrupt_bodies).map_err(|e| {
        files
            .explain(&e)
            .unwrap_or_else(|| failed("reading log/", e.fault(), &e))
    })?;
    Ok(OpenedLog {
        db,
        groups,
        mark,
        corrupt_bodies,
    })
}

fn damaged(file: &Path, what: impl std::fmt::Display) -> OpenError {
    OpenError::LogDamaged {
        what: what.to_string(),
        file: PathBuf::from(file),
    }
}

fn io(dir: &Path, what: &'static str, e: impl std::fmt::Display) -> OpenError {
    OpenError::Io {
        dir: dir.to_path_buf(),
        what,
        detail: e.to_string(),
    }
}

fn last_mark(db: &DB) -> Result<WriteMark, StorageError> {
    let key = Key::BatchRecord.encode();
    let value = db
        .get_pinned(&key)
        .map_err(|e| read_error(Area::Log, "reading the batch record", &e))?;
    let Some(value) = value else {
        return Ok(WriteMark::default());
    };
    let payload = unframe(Area::Log, &key, &value)?;
    decode_batch_record(payload).ok_or_else(|| corrupt(Area::Log, &key, "invalid encoding"))
}

/// Reads every record and rebuilds the state of each group's log.
fn walk(
    db: &DB,
    files: &PayloadFiles,
    corrupt_bodies: &mut CorruptBodies,
) -> Result<BTreeMap<GroupId, LogState>, StorageError> {
    let mut groups: BTreeMap<GroupId, LogState> = BTreeMap::new();
    // Read the per-group records, such as purge markers, first, because they define where each group's entries must
    // start. Their keys sort after all entry keys.
    let (_, after_entries) = keys::all_entries();
    let mut iter = scan(db, (after_entries, vec![u8::MAX; 32]));
    while let Some((key, value)) = iter.item() {
        let mut payload = unframe(Area::Log, key, value)?;
        let short = || corrupt(Area::Log, key, "too short");
        match Key::decode(key) {
            Some(Key::Vote(g)) => groups.entry(g).or_default().vote = Some(Bytes::copy_from_slice(payload)),
            Some(Key::Committed(g)) => groups.entry(g).or_default().committed = Some(Bytes::copy_from_slice(payload)),
            Some(Key::Purged(g)) => {
                let index = LogIndex::new(take_u64(&mut payload).ok_or_else(short)?);
                groups.entry(g).or_default().purged = Some((index, Bytes::copy_from_slice(payload)));
            }
            Some(Key::First(g)) => {
                let index = take_u64(&mut payload).ok_or_else(short)?;
                groups.entry(g).or_default().first = Some(LogIndex::new(index));
            }
            Some(Key::Quarantine(g)) => groups.entry(g).or_default().quarantined = true,
            Some(Key::Owner(g)) => {
                let replica = take_u64(&mut payload).ok_or_else(short)?;
                groups.entry(g).or_default().owner = Some(ReplicaId::new(replica));
            }
            Some(Key::Retired(g)) => {
                let replica = take_u64(&mut payload).ok_or_else(short)?;
                groups.entry(g).or_default().retired = Some(ReplicaId::new(replica));
            }
            Some(Key::BatchRecord) => {}
            _ => return Err(corrupt(Area::Log, key, "invalid log key")),
        }
        iter.next();
    }
    iter.status()
        .map_err(|e| read_error(Area::Log, "reading markers", &e))?;
    walk_entries(db, files, &mut groups, corrupt_bodies)?;
    for log in groups.values_mut() {
        let purged = log.purged.as_ref().map(|(i, _)| *i);
        log.last = log.last.max(purged);
    }
    Ok(groups)
}

fn walk_entries(
    db: &DB,
    files: &PayloadFiles,
    groups: &mut BTreeMap<GroupId, LogState>,
    corrupt_bodies: &mut CorruptBodies,
) -> Result<(), StorageError> {
    let reader = files.reader(Area::Log);
    let mut iter = scan(db, (vec![], keys::all_entries().1));
    while let Some((key, value)) = iter.item() {
        let record = EntryRecord::decode(key, value)?;
        let Some(Key::Entry(group, index)) = Key::decode(key) else {
            return Err(corrupt(Area::Log, key, "invalid log key"));
        };
        let log = groups.entry(group).or_default();
        let expected = match (log.last, &log.purged, log.first) {
            (Some(last), _, _) => last.next(),
            (None, Some((purged, _)), _) => purged.next(),
            (None, None, Some(first)) => first,
            (None, None, None) => return Err(corrupt(Area::Log, key, "the group has entries but no first index")),
        };
        if index != expected {
            return Err(StorageError::Hole { group, index: expected });
        }
        if let Some(pointer) = &record.pointer {
            let missing = || payload::file::damaged(Area::Log, pointer.file, "the file is missing");
            log.bodies.push(index, files.pin(pointer).ok_or_else(missing)?);
            match record.read(&reader) {
                Err(error) if error.fault() == Fault::Damage => drop(corrupt_bodies.insert(group, (index, error))),
                read => drop(read?),
            }
        }
        log.last = Some(index);
        iter.next();
    }
    iter.status().map_err(|e| read_error(Area::Log, "reading entries", &e))
}

fn scan(db: &DB, (from, to): KeyRange) -> rocksdb::DBRawIterator<'_> {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(to);
    options.set_readahead_size(2 << 20);
    options.fill_cache(false);
    let mut iter = db.raw_iterator_opt(options);
    iter.seek(from);
    iter
}
