//! The witness file, which records outside `log/` how far the log has been fsynced.
//!
//! After each fsync, the committer writes the number and digest of that write to the witness, without another fsync.
//! After a process crash the witness is exact, because the page cache survives. After a power failure it may lag behind
//! the log, but it is never ahead. A log that ends before the witnessed write, or has a different digest for it, has
//! therefore lost data.
//!
//! One loss is undetectable: a power failure loses the latest witness updates, and corruption also removes only log
//! writes that are newer than the surviving witness. A corrupt write that is followed by an intact one is detected
//! without the witness.
//!
//! Writes alternate between two 64-byte slots at offsets 0 and 4096. Slot layout, little endian: magic "MSWITNES" (8),
//! version (1), zero (3), CRC of the other bytes (4), store ID (16), write number (8), digest (8), zero (16).
//!
//! After a power failure, the witness can be as old as the kernel's writeback interval, which is 30 seconds by default.
//! Suppose that the disk also loses a newer entry. The cluster then loses that entry if only one other node had it, and
//! a leader is elected without that node.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::datadir::identity::sync_dir;
use crate::format::slots;

pub const WITNESS_FILE: &str = "witness";

const MAGIC: &[u8; 8] = b"MSWITNES";
const SLOT_BYTES: usize = 64;

/// Identifies one group commit in the log's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WriteMark {
    /// Write number, starting at 1. Zero means that nothing has been written.
    pub number: u64,
    /// Rolling digest of all writes up to and including this one.
    pub digest: u64,
}

/// The contents of the witness file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WitnessContents {
    /// The last fsynced log write that the file records.
    pub mark: WriteMark,
    /// Whether one of the file's two copies of the record was torn or corrupt. The other copy is at most one write
    /// older.
    pub one_slot_bad: bool,
}

/// Error returned when the witness file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WitnessFault {
    Missing,
    /// Both copies of the record are corrupt.
    Bad,
    /// The file belongs to another store.
    OtherStore,
    Io(String),
}

impl std::fmt::Display for WitnessFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            WitnessFault::Missing => f.write_str("the witness file is missing"),
            WitnessFault::Bad => f.write_str("the witness file is damaged in both slots"),
            WitnessFault::OtherStore => f.write_str("the witness file belongs to another store"),
            WitnessFault::Io(e) => write!(f, "the witness file cannot be read: {e}"),
        }
    }
}

/// Write handle for the witness file.
#[derive(Debug)]
pub struct Witness {
    file: File,
    store_id: u128,
    next_slot: u64,
}

/// Encodes one copy of the witness record.
pub fn encode_slot(store_id: u128, mark: WriteMark) -> [u8; SLOT_BYTES] {
    slots::encode(MAGIC, |slot| {
        slot[16..32].copy_from_slice(&store_id.to_le_bytes());
        slot[32..40].copy_from_slice(&mark.number.to_le_bytes());
        slot[40..48].copy_from_slice(&mark.digest.to_le_bytes());
    })
}

fn decode_slot(slot: &[u8; SLOT_BYTES]) -> (u128, WriteMark) {
    let store_id = u128::from_le_bytes(slot[16..32].try_into().expect("sixteen bytes"));
    let mark = WriteMark {
        number: slots::number(slot, 32),
        digest: slots::number(slot, 40),
    };
    (store_id, mark)
}

impl Witness {
    /// Creates and fsyncs the file for a new store.
    pub fn create(dir: &Path, store_id: u128) -> std::io::Result<()> {
        let file = File::create(dir.join(WITNESS_FILE))?;
        let slot = encode_slot(store_id, WriteMark::default());
        file.write_all_at(&slot, 0)?;
        file.write_all_at(&slot, slots::STRIDE)?;
        file.sync_all()?;
        sync_dir(dir)
    }

    /// Opens the file and reads its content.
    pub fn open(dir: &Path, store_id: u128) -> Result<(Witness, WitnessContents), WitnessFault> {
        let file = match OpenOptions::new().read(true).write(true).open(dir.join(WITNESS_FILE)) {
            Ok(file) => file,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Err(WitnessFault::Missing),
            Err(e) => return Err(WitnessFault::Io(e.to_string())),
        };
        let slots = slots::read(&file, MAGIC).map_err(|e| WitnessFault::Io(e.to_string()))?;
        let slots = slots.map(|slot| slot.as_ref().map(decode_slot));
        let (store, mark) = slots
            .iter()
            .flatten()
            .max_by_key(|(_, mark)| mark.number)
            .copied()
            .ok_or(WitnessFault::Bad)?;
        if slots.iter().flatten().any(|(id, _)| *id != store_id) || store != store_id {
            return Err(WitnessFault::OtherStore);
        }
        let one_slot_bad = slots.iter().any(Option::is_none);
        let newest_is_first = slots[0].is_some_and(|(_, m)| m == mark);
        let witness = Witness {
            file,
            store_id,
            next_slot: if newest_is_first { 1 } else { 0 },
        };
        Ok((witness, WitnessContents { mark, one_slot_bad }))
    }

    /// The ID of the store that the witness belongs to.
    pub fn store_id(&self) -> u128 {
        self.store_id
    }

    /// Reads the latest write number without checking the store ID. Returns `None` if the file is unreadable.
    pub fn number(dir: &Path) -> Option<u64> {
        let file = File::open(dir.join(WITNESS_FILE)).ok()?;
        let slots = slots::read(&file, MAGIC).ok()?;
        slots.iter().flatten().map(|slot| decode_slot(slot).1.number).max()
    }

    /// Records that a log write has been fsynced. The witness file itself is not fsynced.
    pub fn record(&mut self, mark: WriteMark) -> std::io::Result<()> {
        let slot = encode_slot(self.store_id, mark);
        self.file.write_all_at(&slot, self.next_slot * slots::STRIDE)?;
        self.next_slot = 1 - self.next_slot;
        Ok(())
    }

    /// Records a log write in both copies of the witness record, and fsyncs each. Used only at open and close.
    pub fn persist(&mut self, mark: WriteMark) -> std::io::Result<()> {
        self.record(mark)?;
        self.file.sync_data()?;
        self.record(mark)?;
        self.file.sync_data()
    }
}
