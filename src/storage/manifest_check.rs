//! Checks a database's manifest before RocksDB opens it, for faults that RocksDB cannot handle.
//!
//! **A last record that was cut short by a power failure.** RocksDB syncs each record before it relies on it. If the
//! power fails before that, only some pages of the record may be on disk, and RocksDB takes that for damage. The record
//! never took effect, so it is cut off. If it was a valid record that has decayed, the loss is detected otherwise: in
//! log/ by the names that the WALs and the witness keep, in state/ by what the log has purged.
//!
//! **A record of a kind that is written into recycled files.** RocksDB (11.8) reads the header of a record before its
//! checksum. If the file did not begin with such a record, RocksDB treats this one as bad without advancing, and reads
//! it again for ever: one flipped bit is enough (1: whole, 5: whole in a recycled file). We recycle no files, so such a
//! kind is always damage. RocksDB itself finds all other faults; the WAL of log/, which has the same format, is read
//! completely by `wal_check`.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::{Area, OpenError};
use super::store::ASIDE_DIR;
use super::wal_check::{BLOCK, Bad, FIRST, HEADER, LAST, MIDDLE, WHOLE, cut, parse};

/// The record kinds that are written into recycled files.
const RECYCLED: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// What reaches the disk as a whole.
const PAGE: usize = 4_096;

/// Checks the manifests of both databases, before either is opened.
pub(super) fn check(dir: &Path) -> Result<(), OpenError> {
    for area in [Area::Log, Area::State] {
        cut_torn_tail(dir, area)?;
    }
    if let Some((file, what)) = find(&dir.join(Area::Log.as_str())) {
        return Err(OpenError::LogDamaged { what, file });
    }
    match find(&dir.join(Area::State.as_str())) {
        None => Ok(()),
        Some((file, what)) => Err(OpenError::StateDamaged {
            what,
            file,
            groups: Vec::new(),
        }),
    }
}

fn cut_torn_tail(dir: &Path, area: Area) -> Result<(), OpenError> {
    let torn = read(&dir.join(area.as_str())).and_then(|(file, bytes)| Some((file, torn_tail(&bytes)?)));
    let Some((file, at)) = torn else { return Ok(()) };
    let bad = Bad {
        file,
        at: at as u64,
        what: "a record of a manifest that was not written to its end".into(),
    };
    cut(&bad, &dir.join(ASIDE_DIR)).map_err(|e| OpenError::Io {
        dir: dir.to_owned(),
        what: "cutting a torn record off a manifest",
        detail: e.to_string(),
    })
}

/// The start of the last record, if it is incomplete.
fn torn_tail(bytes: &[u8]) -> Option<usize> {
    let (mut good_end, mut is_bad, mut is_begun) = (0, false, false);
    // A block ends with zeros, and at most one page follows it. A flush syncs several records at once: those in that page prove nothing.
    let mut is_last_page = false;
    for (number, block) in bytes.chunks(BLOCK).enumerate() {
        let mut at = 0;
        while let Some(rest) = block.get(at..).filter(|rest| rest.len() >= HEADER) {
            let length = usize::from(u16::from_le_bytes([rest[4], rest[5]]));
            if rest[6] == 0 && length == 0 && !is_bad {
                // If a record has begun, the page with its end is not on disk.
                is_bad = is_begun;
                is_last_page = rest.iter().all(|byte| *byte == 0) && bytes.len() <= (number + 1) * BLOCK + PAGE;
                break;
            }
            let Ok((kind, _)) = parse(rest) else {
                // Its length may be what is wrong: the next record can begin anywhere.
                (is_bad, at) = (true, at + 1);
                continue;
            };
            at += HEADER + length;
            // The page with the beginning of its record is not on disk.
            is_bad |= matches!(kind, MIDDLE | LAST) && !is_begun;
            is_begun = matches!(kind, FIRST | MIDDLE);
            match kind {
                // An intact record follows: then this is damage, which RocksDB reports.
                WHOLE | FIRST if is_bad && !is_last_page => return None,
                WHOLE | LAST if !is_bad => good_end = number * BLOCK + at,
                _ => {}
            }
        }
    }
    (is_bad && good_end > 0).then_some(good_end)
}

/// The manifest in use.
fn read(dir: &Path) -> Option<(PathBuf, Vec<u8>)> {
    // RocksDB reports all other faults.
    let current = fs::read_to_string(dir.join("CURRENT")).ok()?;
    let path = dir.join(current.trim_end());
    let bytes = fs::read(&path).ok()?;
    Some((path, bytes))
}

/// The manifest that must not be opened, with the reason.
fn find(dir: &Path) -> Option<(PathBuf, String)> {
    let (path, bytes) = read(dir)?;
    let at = recycled_record(&bytes)?;
    Some((path, format!("a record of a kind that is never written, at byte {at}")))
}

/// The start of a record that claims to be in a recycled file. If the rest of a block is unreadable, it is skipped, as
/// RocksDB does.
fn recycled_record(bytes: &[u8]) -> Option<usize> {
    for (number, block) in bytes.chunks(BLOCK).enumerate() {
        let mut at = 0;
        while let Some(header) = block.get(at..at + HEADER) {
            if RECYCLED.contains(&header[6]) {
                return Some(number * BLOCK + at);
            }
            let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
            if header[6] == 0 && length == 0 {
                break;
            }
            at += HEADER + length;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::crc32c::crc32c;

    fn record(kind: u8, length: usize) -> Vec<u8> {
        let content = [vec![kind], vec![7; length]].concat();
        let crc = crc32c(&content).rotate_right(15).wrapping_add(0xA282_EAD8);
        [&crc.to_le_bytes()[..], &(length as u16).to_le_bytes(), &content].concat()
    }

    #[test]
    fn a_record_of_which_a_page_is_missing_is_torn() {
        let whole = record(WHOLE, 100);
        let first = record(FIRST, BLOCK - whole.len() - HEADER);
        let (last, zeros) = (record(LAST, 10), vec![0; first.len()]);
        let torn = |parts: &[&[u8]]| torn_tail(&[&whole[..], &parts.concat()].concat());
        assert_eq!(torn(&[&first, &last]), None);
        assert_eq!(torn(&[&zeros, &last]), Some(whole.len()));
        assert_eq!(torn(&[&first, &zeros[..last.len()]]), Some(whole.len()));
        assert_eq!(torn(&[&zeros, &last, &whole]), Some(whole.len()), "synced together");
        assert_eq!(torn(&[&zeros, &last, &whole.repeat(50)]), None, "damage");
    }
}
