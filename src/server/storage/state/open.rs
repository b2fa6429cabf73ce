//! Opens `state/`, completes interrupted snapshot installations, and verifies that every purged log entry has been
//! applied.
//!
//! An interrupted installation can leave RocksDB unable to open. RocksDB records an ingested file in its manifest and
//! fsyncs the manifest. If that fsync fails, RocksDB deletes the file although the manifest still lists it. In that
//! case `state/` is rolled back to the newest version whose files all exist, and the installation is repeated from the
//! staged files. Any other data lost by the rollback is replayed from the log, or reported as missing if its log
//! entries were purged.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::{Mutex, RwLock};
use rocksdb::{Cache, DB};

use super::floors::{DurableFloors, FloorTracker};
use super::flush::FlushControl;
use super::{Garbage, StateDb, StateInner};
use crate::damage::tables;
use crate::datadir::lock::DirLock;
use crate::engine::{self, OpenMode};
use crate::error::{Area, FOLDER_MISSING, OpenError};
use crate::fault::{self, Fault};
use crate::format::record::{take_u64, unframe};
use crate::keys::Key;
use crate::log::LogState;
use crate::metric_names;
use crate::model::{GroupId, LogIndex};
use crate::options::StoreOptions;
use crate::payload::PayloadFiles;
use crate::shared::Shared;
use crate::snapshot::stage::{INCOMING_DIR, INSTALL_FILE};
use crate::space::SpaceMeter;

/// Opens `state/`. `logs` holds the log state of every group on this node.
pub(crate) fn open(
    opts: &StoreOptions,
    logs: &BTreeMap<GroupId, LogState>,
    cache: &Cache,
    shared: &Arc<Shared>,
    meter: &Arc<SpaceMeter>,
    payload: &Arc<PayloadFiles>,
    lock: &Arc<DirLock>,
) -> Result<StateDb, OpenError> {
    let dir = opts.dir.join(Area::State.as_str());
    let damaged = |what: String| OpenError::StateDamaged {
        what,
        file: dir.clone(),
        groups: Vec::new(),
    };
    // An I/O error does not mean that the state is corrupt.
    let failed = |what, fault, detail: String| match fault {
        Fault::Damage => damaged(detail),
        Fault::System => OpenError::Io {
            dir: opts.dir.clone(),
            what,
            detail,
        },
    };
    match fault::is_nonempty_dir(&dir) {
        Ok(true) => {}
        Ok(false) => return Err(damaged(FOLDER_MISSING.into())),
        Err(e) => return Err(failed("looking for state/", Fault::System, e.to_string())),
    }
    // Check read-only first. If the manifest has lost records, a normal open would delete the files that they listed,
    // which may hold the only copy of the data.
    if !is_installing(&opts.dir)
        && let Some(applied) = peek_applied(&dir, cache, logs)
    {
        check(&applied, logs, opts)?;
    }
    shared.salvage.dir.get_or_init(|| dir.clone());
    let salvaged = tables::prepare(&dir).map_err(|e| failed("salvaging a table", e.fault(), e.to_string()))?;
    let durable_floors = Arc::new(DurableFloors::default());
    let db = open_db(&dir, opts, cache, &durable_floors)
        .map_err(|e| failed("opening state/", fault::of_engine(&e), e.to_string()))?;
    let state = assemble(db, durable_floors, opts, shared, meter, payload, lock);
    let loaded = state.load().and_then(|()| state.recover_incoming());
    let loaded = loaded.and_then(|()| state.check_installed());
    let loaded = loaded.and_then(|()| state.salvage(&salvaged));
    let loaded = loaded.and_then(|()| state.check_payload_files());
    // Start over if loading has found another damaged table.
    if let Err(error) = &loaded
        && !shared.salvage.repair(&error.to_string())
        && shared.salvage.request(&error.to_string())
        && tables::requested(&dir).is_ok_and(|all| all.iter().any(|table| !salvaged.contains(table)))
    {
        drop(state);
        return open(opts, logs, cache, shared, meter, payload, lock);
    }
    loaded.map_err(|e| {
        payload
            .explain(&e)
            .unwrap_or_else(|| failed("reading state/", e.fault(), e.to_string()))
    })?;
    check(&state.applied_groups().into_iter().collect(), logs, opts)?;
    Ok(state)
}

fn assemble(
    db: DB,
    durable_floors: Arc<DurableFloors>,
    opts: &StoreOptions,
    shared: &Arc<Shared>,
    meter: &Arc<SpaceMeter>,
    payload: &Arc<PayloadFiles>,
    lock: &Arc<DirLock>,
) -> StateDb {
    StateDb(Arc::new(StateInner {
        db,
        shared: shared.clone(),
        floors: FloorTracker::new(durable_floors),
        flush: FlushControl::new(opts.state_write_buffer_bytes),
        payload: payload.clone(),
        written_bytes: metrics::counter!(metric_names::STATE_WRITE_BYTES),
        garbage: Garbage::default(),
        applied: Mutex::default(),
        durable_applied: RwLock::default(),
        writes_started: AtomicUsize::new(0),
        writes_ended: AtomicUsize::new(0),
        min_free_bytes: opts.min_free_bytes,
        meter: meter.clone(),
        receiving: Mutex::default(),
        _lock: lock.clone(),
    }))
}

impl StateDb {
    /// Opens the flushed state of a stopped node for reading, regardless of its log.
    pub fn open_read_only(data_dir: &Path) -> Result<Self, OpenError> {
        let (opts, dir) = (StoreOptions::new(data_dir), data_dir.join(Area::State.as_str()));
        let not_a_store = || OpenError::NotADataDir {
            dir: data_dir.to_owned(),
            why: "it has no state/".into(),
        };
        if !dir.is_dir() {
            return Err(not_a_store());
        }
        let lock = Arc::new(DirLock::take(data_dir)?);
        let identity = crate::datadir::create::read_identity(data_dir)?.ok_or_else(not_a_store)?;
        let damaged = |what: String| OpenError::StateDamaged {
            what,
            file: dir.clone(),
            groups: Vec::new(),
        };
        let (floors, cache) = (Arc::default(), Cache::new_lru_cache(opts.block_cache_bytes));
        let db = engine::open_state(&dir, &opts, &cache, &floors, OpenMode::ReadOnly);
        let db = db.map_err(|error| damaged(error.to_string()))?;
        let (shared, payload) = (Arc::new(Shared::new()), PayloadFiles::open(&opts, &identity)?);
        let state = assemble(db, floors, &opts, &shared, &Arc::default(), &payload, &lock);
        state.load().map_err(|error| damaged(error.to_string()))?;
        Ok(state)
    }
}

/// Reads the applied indexes without modifying the database. Returns `None` on any error, which the normal open will
/// then report.
fn peek_applied(dir: &Path, cache: &Cache, logs: &BTreeMap<GroupId, LogState>) -> Option<BTreeMap<GroupId, LogIndex>> {
    let db = engine::peek_state(dir, cache).ok()?;
    let mut applied = BTreeMap::new();
    for group in logs.keys() {
        let key = Key::Applied(*group).encode();
        if let Some(value) = db.get_pinned(&key).ok()? {
            let index = take_u64(&mut unframe(Area::State, &key, &value).ok()?)?;
            applied.insert(*group, LogIndex::new(index));
        }
    }
    Some(applied)
}

fn open_db(dir: &Path, opts: &StoreOptions, cache: &Cache, floors: &Arc<DurableFloors>) -> Result<DB, rocksdb::Error> {
    let open = |mode| engine::open_state(dir, opts, cache, floors, mode);
    match open(OpenMode::Open) {
        Err(error) if fault::of_engine(&error) == Fault::Damage && is_installing(&opts.dir) => {
            tracing::warn!(%error, "a snapshot installation was interrupted; rolling state/ back and repeating it");
            drop(open(OpenMode::BestEffort)?);
            open(OpenMode::Open)
        }
        opened => opened,
    }
}

/// Returns whether any snapshot installation was interrupted.
fn is_installing(dir: &Path) -> bool {
    let groups = fs::read_dir(dir.join(INCOMING_DIR)).into_iter().flatten().flatten();
    groups.into_iter().any(|group| group.path().join(INSTALL_FILE).exists())
}

/// Verifies that `state/` has applied every entry that was purged from each group's log. Otherwise this node has lost
/// data.
fn check(
    applied: &BTreeMap<GroupId, LogIndex>,
    groups: &BTreeMap<GroupId, LogState>,
    opts: &StoreOptions,
) -> Result<(), OpenError> {
    let behind: Vec<_> = groups
        .iter()
        .filter(|(_, log)| !log.quarantined)
        .filter_map(|(group, log)| log.purged.as_ref().map(|(purged, _)| (*group, *purged)))
        .filter(|(group, purged)| applied.get(group).is_none_or(|a| a < purged))
        .collect();
    match behind.first() {
        None => Ok(()),
        Some((group, purged)) => Err(OpenError::StateDamaged {
            what: format!(
                "{group} is applied up to {}, but its log is purged up to {purged}",
                applied.get(group).map_or("nothing".into(), ToString::to_string)
            ),
            file: opts.dir.join(Area::State.as_str()),
            groups: behind.iter().map(|(g, _)| *g).collect(),
        }),
    }
}
