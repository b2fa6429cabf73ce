//! The simulated disk: real files of a real store, from which a crash removes unsynced data.
//!
//! The committer fsyncs on the simulation thread, where [`host`](super::host) records which bytes each fsync covers. A
//! power failure truncates the WAL anywhere after those bytes. It also reverts the slots of the witness file, which is
//! never synced while the store runs, by a few writes. `state/` has no WAL, so unflushed data is lost with the process.
//! An in-flight write may survive in full, in part or not at all.
//!
//! An fsync may also fail, which stops the node. The affected data is still readable at the next start, but is lost in
//! a power failure unless the store has rewritten it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use mainstem::storage::Store;

use super::host;
use crate::rng::Rng;

/// Distance between the slots of the witness file.
const STRIDE: usize = 4096;
/// Number of recent witness versions that a power failure may restore, in addition to the synced one.
const VERSIONS_MAX: usize = 8;

/// A node's data directory.
pub struct Disk {
    dir: PathBuf,
    /// The witness file and its fixed size. It stays open, because it is read after every write.
    witness: Option<(File, usize)>,
    /// Contents of the witness file after each recent write.
    versions: Vec<Vec<u8>>,
}

/// The state of the disk at one point in time.
pub struct Checkpoint {
    wal: PathBuf,
    /// The size of the WAL, and its length without trailing zeros.
    size: u64,
    len: u64,
    synced: u64,
    witness: Vec<u8>,
}

impl Disk {
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            witness: None,
            versions: Vec::new(),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn witness_file(&self) -> PathBuf {
        self.dir.join("witness")
    }

    fn witness(&self) -> Vec<u8> {
        let (file, size) = self.witness.as_ref().expect("the store has been opened");
        let mut content = vec![0; size + 1];
        let read = file.read_at(&mut content, 0).expect("the witness can be read");
        assert_eq!(read, *size, "the size of the witness file has changed");
        content.truncate(read);
        content
    }

    /// Returns the path of the active WAL file.
    fn wal(&self) -> PathBuf {
        let files = std::fs::read_dir(self.dir.join("log")).expect("a store has a log");
        let paths = files.map(|f| f.expect("the folder can be read").path());
        paths
            .filter(|p| p.extension().is_some_and(|e| e == "log"))
            .max()
            .expect("log/ has a write-ahead log")
    }

    /// Records that the store was opened, which makes all existing data durable.
    pub fn opened(&mut self) {
        self.versions.clear();
        let witness = File::open(self.witness_file()).expect("a store has a witness");
        self.witness = Some((witness, len(&self.witness_file()) as usize));
        let wal = self.wal();
        let len = len(&wal);
        host::record_synced(&wal, host::Synced { len, content: None });
        let content = Some(self.witness());
        host::record_synced(&self.witness_file(), host::Synced { len: 0, content });
    }

    /// Lets the committer write its queue. Returns whether the write was fsynced.
    pub fn commit(&mut self, store: &Store) -> bool {
        let before = host::syncs();
        store.commit_waiting();
        let synced = host::syncs() > before;
        self.versions.push(self.witness());
        if self.versions.len() > VERSIONS_MAX {
            self.versions.remove(0);
        }
        synced
    }

    /// Simulates the loss of data from failed fsyncs in a power failure.
    pub fn lose_unstored(&self) {
        for (path, from) in host::take_unstored(&self.dir) {
            // The store may have deleted the file.
            if let Ok(file) = std::fs::OpenOptions::new().write(true).open(path) {
                file.set_len(from).expect("the WAL can be truncated");
            }
        }
    }

    /// Records the disk's state before a write that a crash may interrupt.
    pub fn checkpoint(&self) -> Checkpoint {
        let wal = self.wal();
        Checkpoint {
            size: len(&wal),
            len: written_len(&wal),
            synced: host::synced(&wal).len,
            wal,
            witness: self.witness(),
        }
    }

    /// Simulates a crash after the store has been closed. Truncates the write since `checkpoint` at a random point. If
    /// `power` is set, earlier unsynced data may be lost too.
    pub fn crash(&mut self, checkpoint: &Checkpoint, power: bool, rng: &mut Rng) -> String {
        let now = written_len(&checkpoint.wal);
        let from = if power {
            checkpoint.synced.min(checkpoint.len)
        } else {
            checkpoint.len
        };
        let keep = match rng.range(0, 4) {
            0 => from,
            1 => now,
            _ => rng.range(from, now + 1),
        };
        if keep < now {
            let file = std::fs::OpenOptions::new()
                .write(true)
                .open(&checkpoint.wal)
                .expect("the WAL exists");
            file.set_len(keep).expect("the WAL can be truncated");
            if checkpoint.size > checkpoint.len {
                // A lost write leaves the zeros that it would have replaced.
                file.set_len(keep.max(checkpoint.size))
                    .expect("the WAL can be extended");
            }
        }
        let mut witness = checkpoint.witness.clone();
        if power {
            let synced = host::synced(&self.witness_file()).content.unwrap_or_default();
            self.versions.push(synced);
            for slot in 0..witness.len().div_ceil(STRIDE) {
                let version = rng.pick(&self.versions);
                let part = slot * STRIDE..witness.len().min((slot + 1) * STRIDE);
                if version.len() == witness.len() && rng.one_in(2) {
                    witness[part.clone()].copy_from_slice(&version[part]);
                }
            }
        }
        host::overwrite(&self.witness_file(), &witness).expect("the witness can be written");
        format!("{keep} of {now} bytes of the log, {} synced", checkpoint.synced)
    }
}

fn len(path: &Path) -> u64 {
    std::fs::metadata(path).map_or(0, |m| m.len())
}

fn written_len(path: &Path) -> u64 {
    let content = std::fs::read(path).unwrap_or_default();
    content
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last as u64 + 1)
}
