//! The `clock` file, which records the last timestamp that the node issued.
//!
//! At startup, the node compares this timestamp with the wall clock to detect a clock jump. The file is not fsynced, so
//! after a power failure it may be a few seconds out of date, which is harmless.
//!
//! Writes alternate between two 40-byte slots at offsets 0 and 4096. Slot layout, little endian: magic "MSCLOCK\0" (8),
//! version (1), zero (3), CRC of the other bytes (4), write number (8), microseconds since the Unix epoch (8), zero
//! (8). The valid slot with the higher write number wins. The time itself can decrease, if an operator has accepted a
//! clock that moved backwards.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::format::slots;

pub const CLOCK_FILE: &str = "clock";

const MAGIC: &[u8; 8] = b"MSCLOCK\0";
const SLOT_BYTES: usize = 40;

/// One entry of the `clock` file: a timestamp, and a write counter that identifies the newer of the file's two entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClockRecord {
    number: u64,
    time_us: u64,
}

fn encode(note: ClockRecord) -> [u8; SLOT_BYTES] {
    slots::encode(MAGIC, |slot| {
        slot[16..24].copy_from_slice(&note.number.to_le_bytes());
        slot[24..32].copy_from_slice(&note.time_us.to_le_bytes());
    })
}

/// Reads the file's two alternating entries. A torn or missing entry yields `None`.
fn read_slots(file: &File) -> std::io::Result<[Option<ClockRecord>; 2]> {
    let note = |slot: [u8; SLOT_BYTES]| ClockRecord {
        number: slots::number(&slot, 16),
        time_us: slots::number(&slot, 24),
    };
    Ok(slots::read(file, MAGIC)?.map(|slot| slot.map(note)))
}

/// Returns the time at which the node last ran, in microseconds since the Unix epoch.
///
/// Returns `None` if the file is missing or unreadable; the latter is logged. Does not need the directory lock.
pub fn last_time_us(dir: &Path) -> Option<u64> {
    let file = match File::open(dir.join(CLOCK_FILE)) {
        Ok(file) => file,
        Err(e) if e.kind() == ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(%error, "cannot open the clock file; trusting the wall clock");
            return None;
        }
    };
    let found = read_slots(&file)
        .ok()
        .and_then(|notes| notes.into_iter().flatten().max());
    if found.is_none() {
        tracing::warn!("cannot read the clock file; trusting the wall clock");
    }
    found.map(|note| note.time_us)
}

/// Write handle for the `clock` file. The caller must hold the directory lock.
#[derive(Debug)]
pub struct ClockFile {
    file: File,
    number: u64,
    slot: u64,
}

impl ClockFile {
    /// Opens the file, creating it if necessary.
    pub fn open(dir: &Path) -> std::io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(CLOCK_FILE))?;
        let [first, second] = read_slots(&file)?;
        Ok(Self {
            file,
            number: first.max(second).map_or(0, |note| note.number),
            slot: u64::from(first >= second),
        })
    }

    /// Records the time with one small blocking write.
    pub fn record(&mut self, time_us: u64) -> std::io::Result<()> {
        self.number += 1;
        let slot = encode(ClockRecord {
            number: self.number,
            time_us,
        });
        self.file.write_all_at(&slot, self.slot * slots::STRIDE)?;
        self.slot = 1 - self.slot;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_slot_wins_and_torn_slot_is_ignored() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(last_time_us(dir.path()), None);
        let path = dir.path().join(CLOCK_FILE);
        for start in [0, 10] {
            let mut file = ClockFile::open(dir.path()).expect("opened");
            for n in 1..=3 {
                file.record(start + n).expect("written");
                assert_eq!(last_time_us(dir.path()), Some(start + n));
            }
        }
        // The recorded time can decrease.
        ClockFile::open(dir.path()).expect("opened").record(5).expect("written");
        assert_eq!(last_time_us(dir.path()), Some(5));
        let good = std::fs::read(&path).expect("there");
        let newest = if good[24] == 5 { 0 } else { slots::STRIDE as usize };
        for at in 0..SLOT_BYTES {
            let mut torn = good.clone();
            torn[newest + at] ^= 1;
            std::fs::write(&path, torn).expect("written");
            assert_eq!(last_time_us(dir.path()), Some(13), "byte {at}");
        }
        std::fs::write(&path, &good[..20]).expect("written");
        assert_eq!(last_time_us(dir.path()), None);
        let mut file = ClockFile::open(dir.path()).expect("a truncated file can be reopened");
        file.record(20).expect("written");
        assert_eq!(last_time_us(dir.path()), Some(20));
    }
}
