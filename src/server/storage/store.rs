//! [`Store`], which owns a node's two databases and their background threads.

use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rocksdb::Cache;
use tokio::sync::watch;

use super::background::{self, StopSignal};
use super::damage::parity::{CLOSE_BYTES, Parity};
use super::datadir::create;
use super::datadir::identity::{self, IDENTITY_FILE, Identity};
use super::datadir::lock::DirLock;
use super::error::{OpenError, Poison, StorageError};
use super::log::committer::Committer;
use super::log::open;
use super::log::queue::Queue;
use super::log::wal_check::Expected;
use super::log::witness::{WITNESS_FILE, Witness, WitnessFault, WriteMark};
use super::log::{LogDb, LogInner};
use super::options::StoreOptions;
use super::payload::PayloadFiles;
use super::reclaim::Reclaim;
use super::shared::{DamageReport, Shared};
use super::space::{Space, SpaceMeter};
use super::state::StateDb;
use super::state::open as state_open;
use crate::model::NodeId;

/// Directory in which truncated file tails are kept for inspection.
pub(super) const ASIDE_DIR: &str = "aside";

/// The ID of a node that has not joined a cluster. The node that bootstraps a cluster keeps this ID.
pub const FIRST_NODE: NodeId = NodeId::new(1);

/// An open data directory.
pub struct Store {
    identity: Mutex<Identity>,
    log: LogDb,
    state: StateDb,
    shared: Arc<Shared>,
    meter: Arc<SpaceMeter>,
    parity: Arc<Parity>,
    opts: StoreOptions,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// The log writer, for `commit_waiting`. Set only if the store runs without background threads.
    pub(super) committer: OnceLock<Arc<Mutex<Committer>>>,
    stop: Arc<StopSignal>,
}

impl Store {
    /// Opens a data directory, creating it if it is missing or empty.
    ///
    /// Everything that can be verified without reading all batches is verified first. A corrupt directory is left
    /// unchanged, except for the pages that its parity restores.
    pub fn open(opts: StoreOptions, expected_node: Option<NodeId>) -> Result<Arc<Store>, OpenError> {
        create::make_dir(&opts.dir).map_err(|e| OpenError::Io {
            dir: opts.dir.clone(),
            what: "creating the directory",
            detail: e.to_string(),
        })?;
        let lock = Arc::new(DirLock::take(&opts.dir)?);
        let parity = Arc::new(Parity::new(&opts.dir));
        parity.repair_at_start();
        loop {
            let before = parity.repaired_tables();
            let opened = Self::open_locked(opts.clone(), expected_node, lock.clone(), parity.clone());
            // A directory that cannot be opened may not be a data directory, so its modes stay as they are.
            if opened.is_ok() {
                crate::datadir::modes::make_private(&opts.dir).map_err(|e| OpenError::Io {
                    dir: opts.dir.clone(),
                    what: "restricting access to the directory",
                    detail: e.to_string(),
                })?;
            }
            if let Err(error) = &opened {
                parity.repair_table(&error.to_string());
            }
            if parity.repaired_tables() == before {
                return opened;
            }
        }
    }

    fn open_locked(
        opts: StoreOptions,
        expected_node: Option<NodeId>,
        lock: Arc<DirLock>,
        parity: Arc<Parity>,
    ) -> Result<Arc<Store>, OpenError> {
        let io = |what, e: std::io::Error| OpenError::Io {
            dir: opts.dir.clone(),
            what,
            detail: e.to_string(),
        };
        super::datadir::manifest_check::check(&opts.dir)?;
        let cache = Cache::new_lru_cache(opts.block_cache_bytes);
        let mut identity = match create::read_identity(&opts.dir)? {
            Some(identity) => identity,
            None => create::create(&opts, expected_node.unwrap_or(FIRST_NODE), &cache)?,
        };
        if let Some(expected) = expected_node
            && expected != identity.node_id
        {
            return Err(OpenError::OtherNode {
                dir: opts.dir.clone(),
                expected,
                found: identity.node_id,
            });
        }
        let shared = Arc::new(Shared::new());
        shared.salvage.parity.get_or_init(|| parity.clone());
        let (mut witness, contents) = Witness::open(&opts.dir, identity.store_id).map_err(|fault| match fault {
            WitnessFault::Io(detail) => OpenError::Io {
                dir: opts.dir.clone(),
                what: "reading the witness",
                detail,
            },
            WitnessFault::Missing | WitnessFault::Bad | WitnessFault::OtherStore => OpenError::LogDamaged {
                what: fault.to_string(),
                file: opts.dir.join(WITNESS_FILE),
            },
        })?;
        if contents.one_slot_bad {
            // A power failure can tear the copy of the witness record that is being written. The other copy is
            // sufficient.
            tracing::warn!("one of the two witness slots is unreadable; rewriting it");
        }
        let expected = Expected {
            store_id: identity.store_id,
            witness: contents.mark,
        };
        let payload = PayloadFiles::open(&opts, &identity)?;
        let opened = open::open(&opts, &cache, expected, &payload)?;
        let meter = Arc::new(SpaceMeter::default());
        meter
            .measure(&opts.dir, &shared)
            .map_err(|e| io("measuring free space", e))?;
        let blob_files = super::blobs::files_on_disk(&opts.dir);
        let state = state_open::open(&opts, &opened.groups, &cache, &shared, &meter, &payload, &lock)?;
        opened.check_bodies(&opts.dir, &state)?;
        state.delete_orphaned_blob_files(blob_files);
        witness.persist(opened.mark).map_err(|e| io("writing the witness", e))?;
        identity.record_start(rand::random());
        identity::write_atomically(&opts.dir, IDENTITY_FILE, &identity.to_text())
            .map_err(|e| io("incrementing the incarnation", e))?;
        // The parity is valid only while it matches the identity.
        parity.update(0);

        let log = LogDb(Arc::new(LogInner {
            committer: OnceLock::new(),
            db: Arc::new(opened.db),
            queue: Arc::new(Queue::default()),
            groups: Arc::new(Mutex::new(opened.groups)),
            shared: shared.clone(),
            has_committer_thread: opts.threads,
            fills_wal: Arc::default(),
            payload,
            expected_from: Arc::new(AtomicUsize::new(usize::MAX)),
            written: Arc::new(AtomicU64::new(0)),
            _lock: lock,
        }));
        let store = Arc::new(Store {
            identity: Mutex::new(identity),
            log,
            state,
            shared,
            meter,
            parity,
            opts,
            threads: Mutex::new(Vec::new()),
            committer: OnceLock::new(),
            stop: Arc::new(StopSignal::default()),
        });
        store.start_threads(witness, opened.mark)?;
        Ok(store)
    }

    fn start_threads(&self, witness: Witness, mark: WriteMark) -> Result<(), OpenError> {
        let committer = Committer::new(&self.log.0, witness, mark, &self.opts);
        let committer = Arc::new(Mutex::new(committer));
        if !self.opts.threads {
            // Cannot fail, because a store is started only once.
            let _ = self.committer.set(committer);
            return Ok(());
        }
        if self.opts.commit_on_caller {
            // Cannot fail, because a store is started only once.
            let _ = self.log.0.committer.set(committer.clone());
        }
        let queue = self.log.0.queue.clone();
        let reclaim = Reclaim::new(
            self.log.clone(),
            self.state.clone(),
            self.opts.clone(),
            self.stop.clone(),
        );
        let meter = self.meter.clone();
        let (space_meter, shared, opts, space_upkeep) = (
            self.meter.clone(),
            self.shared.clone(),
            self.opts.clone(),
            self.stop.clone(),
        );
        let (state, flush_interval, flush_min) =
            (self.state.clone(), self.opts.flush_interval, self.opts.flush_min_bytes);
        let mut threads = self.threads.lock();
        let mut spawn = |name: &str, run: Box<dyn FnOnce() + Send>| -> Result<(), OpenError> {
            let thread = std::thread::Builder::new()
                .name(name.into())
                .spawn(run)
                .map_err(|e| OpenError::Io {
                    dir: self.opts.dir.clone(),
                    what: "starting a thread",
                    detail: e.to_string(),
                })?;
            threads.push(thread);
            Ok(())
        };
        spawn("log-committer", Box::new(move || Committer::run(&committer, &queue)))?;
        spawn(
            "state-flusher",
            Box::new(move || background::run_flusher(&state, flush_interval, flush_min)),
        )?;
        spawn("reclaim", Box::new(move || reclaim.run(&meter)))?;
        let (parity, stop) = (self.parity.clone(), self.stop.clone());
        spawn("parity", Box::new(move || parity.run(&stop)))?;
        let log_db = self.log.0.db.clone();
        spawn(
            "space",
            Box::new(move || background::run_space(&log_db, &space_meter, &shared, &opts, &space_upkeep)),
        )
    }

    /// Returns the store's IDs and its restart counter, which includes the current run.
    pub fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Durably records the cluster that this node has bootstrapped or joined. Fails if a different cluster is already
    /// recorded.
    pub fn set_cluster(&self, cluster_id: &str) -> std::io::Result<()> {
        let invalid = |m: &str| Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, m.to_string()));
        if cluster_id.is_empty() || cluster_id == "-" || cluster_id.contains(char::is_whitespace) {
            return invalid("a cluster id must not be empty or contain spaces");
        }
        let mut identity = self.identity.lock();
        match &identity.cluster_id {
            Some(id) if id == cluster_id => return Ok(()),
            Some(id) => return invalid(&format!("this store already belongs to cluster {id}")),
            None => {}
        }
        let mut changed = identity.clone();
        changed.cluster_id = Some(cluster_id.to_string());
        identity::write_atomically(&self.opts.dir, IDENTITY_FILE, &changed.to_text())?;
        *identity = changed;
        Ok(())
    }

    /// Durably records the cluster that this node has joined and the node ID that it was assigned. The node must not
    /// have used its previous ID with any peer. Fails if a different membership is already recorded.
    pub fn join_cluster(&self, cluster_id: &str, node: NodeId) -> std::io::Result<()> {
        let before = {
            let mut identity = self.identity.lock();
            if identity.cluster_id.is_some() && identity.node_id != node {
                return Err(std::io::Error::new(
                    std::io::ErrorKind::InvalidInput,
                    format!("this store already belongs to node {}", identity.node_id),
                ));
            }
            std::mem::replace(&mut identity.node_id, node)
        };
        // This writes both values atomically.
        self.set_cluster(cluster_id)
            .inspect_err(|_| self.identity.lock().node_id = before)
    }

    /// Returns the Raft logs.
    pub fn log(&self) -> &LogDb {
        &self.log
    }

    /// Returns the applied state.
    pub fn state(&self) -> &StateDb {
        &self.state
    }

    /// Returns a channel whose value becomes `Some` when a fatal error stops the store.
    pub fn poisoned(&self) -> watch::Receiver<Option<Poison>> {
        self.shared.poisoned()
    }

    /// Returns the first corruption that was detected at run time, if any.
    pub fn first_damage(&self) -> Option<DamageReport> {
        self.shared.first_damage()
    }

    /// Returns the current disk usage. Cheap enough to call before every publish.
    pub fn space(&self) -> Space {
        self.state.space()
    }

    /// Returns the options that the store was opened with.
    pub fn options(&self) -> &StoreOptions {
        &self.opts
    }

    /// Writes all queued requests, stops the background threads and flushes `state/`. Blocks until done. Later requests
    /// fail.
    pub fn close(&self) -> Result<(), StorageError> {
        self.stop_threads();
        let flushed = self.state.flush();
        self.log
            .0
            .db
            .flush_wal(true)
            .map_err(|e| self.shared.poison("syncing the log", e))?;
        // A compaction would change the files after their parity has been written.
        self.log.0.db.cancel_all_background_work(true);
        self.state.0.db.cancel_all_background_work(true);
        self.update_parity();
        flushed
    }

    /// Protects the files as they are now. The store does this periodically, unless `StoreOptions::threads` is disabled.
    pub fn update_parity(&self) {
        self.parity.update(CLOSE_BYTES);
    }

    /// Returns whether any log requests are queued.
    pub fn has_waiting(&self) -> bool {
        self.log.0.queue.has_work()
    }

    /// Commits the queued log requests in one fsynced write and completes them. Does nothing unless
    /// `StoreOptions::threads` is disabled.
    pub fn commit_waiting(&self) {
        if let Some(committer) = self.committer.get() {
            committer.lock().commit_waiting();
        }
    }

    /// Runs one space reclamation pass immediately, and blocks until its compactions finish.
    pub fn reclaim_now(&self) -> Result<(), StorageError> {
        Reclaim::new(
            self.log.clone(),
            self.state.clone(),
            self.opts.clone(),
            self.stop.clone(),
        )
        .step()
    }

    /// Compacts everything in state/, so that a test sees what compaction may drop.
    #[doc(hidden)]
    pub fn compact_all_for_test(&self) {
        let state = &self.state.0;
        state.db.compact_range(None::<&[u8]>, None::<&[u8]>);
        state.db.compact_range_cf(state.batches(), None::<&[u8]>, None::<&[u8]>);
    }

    /// Stores an index record that fails its checksum, for a shard or else for the catalog.
    #[doc(hidden)]
    pub fn corrupt_index_for_test(&self, shard: Option<crate::model::ShardId>) {
        use super::keys::Key;
        let key = shard
            .map_or(Key::Meta(1, b""), |shard| Key::Producer(shard, 1))
            .encode();
        let written = self.state.0.db.put_opt(key, [1; 16], &super::engine::unlogged());
        written.expect("the record can be written");
    }

    /// Counts a shard's subject index entries, message ID blocks and batches that physically exist, even if they are
    /// hidden.
    #[doc(hidden)]
    pub fn raw_counts_for_test(&self, shard: crate::model::ShardId) -> (usize, usize, usize) {
        let state = &self.state.0;
        let count = |family: &rocksdb::ColumnFamily, (from, to): super::keys::KeyRange| {
            let mut options = rocksdb::ReadOptions::default();
            options.set_iterate_upper_bound(to);
            let mut iter = state.db.raw_iterator_cf_opt(family, options);
            iter.seek(from);
            let mut n = 0;
            while iter.valid() {
                n += 1;
                iter.next();
            }
            n
        };
        (
            count(state.index(), super::keys::postings_of(shard, b"")),
            count(state.index(), super::keys::ids_of(shard)),
            count(state.batches(), super::keys::batches_of(shard)),
        )
    }

    fn stop_threads(&self) {
        self.log.0.queue.close();
        self.state.0.flush.close();
        self.stop.close();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a storage thread panicked");
            }
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::*;
    use crate::model::{GroupId, LogIndex};

    #[test]
    fn poisoned_store_rejects_writes_until_reopened() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut opts = StoreOptions::new(dir.path());
        opts.min_free_bytes = 0;
        let store = Store::open(opts.clone(), None).expect("new");
        let append = |index: u64| {
            let (tx, rx) = mpsc::channel();
            let entries = vec![(LogIndex::new(index), Bytes::from_static(b"e"))];
            let done = Box::new(move |r| tx.send(r).expect("waited for"));
            store.log().append(GroupId::new(1), entries, done);
            rx.recv().expect("an answer")
        };
        append(0).expect("well");
        let poisoned = store.poisoned();
        store.shared.poison("flushing state/", "no space");
        store.shared.poison("something else", "later");
        assert_eq!(poisoned.borrow().as_ref().map(|p| p.what), Some("flushing state/"));
        assert!(matches!(append(1), Err(StorageError::Poisoned(_))));
        // A request that was already queued is not written either.
        let (tx, rx) = mpsc::channel();
        let op = crate::log::queue::Op::Vote(Bytes::new());
        let done = Box::new(move |r| tx.send(r).expect("waited for"));
        store.log.0.queue.push(GroupId::new(1), op, done);
        assert!(matches!(rx.recv().expect("an answer"), Err(StorageError::Poisoned(_))));
        let mut batch = store.state().batch();
        batch.set_applied(GroupId::new(1), LogIndex::new(0), b"");
        assert!(store.state().write(batch).is_err());
        assert!(store.state().flush().is_err());
        assert!(store.close().is_err());
        drop(store);
        let store = Store::open(opts, None).expect("a restart checks everything again");
        let last = store.log().meta(GroupId::new(1)).expect("read").last;
        assert_eq!(last, Some(LogIndex::new(0)));
    }
}
