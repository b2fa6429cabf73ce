//! Checks a database's manifest for two faults that RocksDB cannot handle, before RocksDB opens it.
//!
//! **A torn last record.** RocksDB fsyncs each record before relying on it. If the power fails first, only some pages
//! of the record may reach the disk, and RocksDB reports corruption. A torn record never took effect, so it is
//! truncated. If it was in fact a durable record that later became corrupt, other checks detect the loss. For `log/`,
//! these are the chain of WAL files and the `witness` file. For `state/`, the applied indexes are compared with how far
//! each log has been purged.
//!
//! **A recyclable record type.** RocksDB 11.8 interprets a record's header before verifying its checksum. If it finds a
//! recyclable type in a file that did not start with one, it rereads that record forever. One flipped bit is enough:
//! type 1 is a full record, and type 5 is its recyclable form. Mainstem never recycles files, so these types always
//! mean corruption.
//!
//! RocksDB detects all other faults itself. The WAL of `log/` has the same format and is verified by `wal_check`.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::error::{Area, OpenError};
use crate::log::wal_check::{BLOCK, FIRST, HEADER, InvalidTail, LAST, MIDDLE, WHOLE, parse, truncate_tail};
use crate::store::ASIDE_DIR;

/// The record types that RocksDB uses in recycled files.
const RECYCLED: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// The smallest and the largest atomic write size of a disk.
const SECTOR: usize = 512;
const PAGE: usize = 4_096;

/// Checks the manifests of both databases, before either is opened.
pub(crate) fn check(dir: &Path) -> Result<(), OpenError> {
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
    let bad = InvalidTail {
        file,
        at: at as u64,
        what: "a torn manifest record".into(),
    };
    truncate_tail(&bad, &dir.join(ASIDE_DIR)).map_err(|e| OpenError::Io {
        dir: dir.to_owned(),
        what: "truncating a torn manifest record",
        detail: e.to_string(),
    })
}

/// Returns the offset of the manifest's last record if that record is incomplete.
fn torn_tail(bytes: &[u8]) -> Option<usize> {
    let (mut good_end, mut is_bad, mut is_begun) = (0, false, false);
    // True if the first fault is a missing sector, and at most one disk page follows it. A flush fsyncs several
    // records together, so an intact record in that last page does not prove that the earlier records were durable.
    let mut is_last_page = false;
    for (number, block) in bytes.chunks(BLOCK).enumerate() {
        let mut at = 0;
        while let Some(rest) = block.get(at..).filter(|rest| rest.len() >= HEADER) {
            let length = usize::from(u16::from_le_bytes([rest[4], rest[5]]));
            if rest[6] == 0 && length == 0 && !is_bad {
                // If a fragmented record has begun but not ended, the page that holds its end did not reach the disk.
                is_bad = is_begun;
                is_last_page = rest.iter().all(|byte| *byte == 0) && bytes.len() <= (number + 1) * BLOCK + PAGE;
                break;
            }
            let Ok((kind, _)) = parse(rest) else {
                if !is_bad {
                    let start = number * BLOCK + at;
                    let missing = missing_sector_end(bytes, start..start + HEADER + length);
                    is_last_page |= missing.is_some_and(|end| bytes.len() <= end + PAGE);
                }
                // The length field may be corrupt, so the next record could start at any offset.
                (is_bad, at) = (true, at + 1);
                continue;
            };
            at += HEADER + length;
            // A fragment without a start: the page that holds the start did not reach the disk.
            is_bad |= matches!(kind, MIDDLE | LAST) && !is_begun;
            is_begun = matches!(kind, FIRST | MIDDLE);
            match kind {
                // An intact record after a bad one means corruption, which RocksDB reports.
                WHOLE | FIRST if is_bad && !is_last_page => return None,
                WHOLE | LAST if !is_bad => good_end = number * BLOCK + at,
                _ => {}
            }
        }
    }
    (is_bad && good_end > 0).then_some(good_end)
}

/// Returns the end of the last sector of an invalid record that did not reach the disk. Such a sector holds only zeros
/// from the start of the record onwards.
fn missing_sector_end(bytes: &[u8], record: Range<usize>) -> Option<usize> {
    let sectors = record.start / SECTOR..record.end.div_ceil(SECTOR).min(bytes.len() / SECTOR);
    let mut parts = sectors.map(|sector| record.start.max(sector * SECTOR)..(sector + 1) * SECTOR);
    let missing = parts.rfind(|part| bytes[part.clone()].iter().all(|byte| *byte == 0))?;
    Some(missing.end)
}

/// Reads the current manifest.
fn read(dir: &Path) -> Option<(PathBuf, Vec<u8>)> {
    // Ignore read errors, because RocksDB reports them when it opens the database.
    let current = fs::read_to_string(dir.join("CURRENT")).ok()?;
    let path = dir.join(current.trim_end());
    let bytes = fs::read(&path).ok()?;
    Some((path, bytes))
}

/// Checks the current manifest for a record with a recyclable type, which would make RocksDB loop forever. If there is
/// one, returns the manifest's path and an error message.
fn find(dir: &Path) -> Option<(PathBuf, String)> {
    let (path, bytes) = read(dir)?;
    let at = recycled_record(&bytes)?;
    Some((path, format!("invalid record type at byte {at}")))
}

/// Returns the offset of the first manifest record with a recyclable type. Like RocksDB, this skips the rest of a 32
/// KiB block after an unreadable record.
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
    use crate::log::wal_check::masked_crc;

    fn record(kind: u8, length: usize) -> Vec<u8> {
        let content = [vec![kind], vec![7; length]].concat();
        let crc = masked_crc(&content);
        [&crc.to_le_bytes()[..], &(length as u16).to_le_bytes(), &content].concat()
    }

    #[test]
    fn flush_with_a_missing_sector_is_torn_although_its_last_record_is_intact() {
        let flush = [record(WHOLE, 1_200), record(WHOLE, 11)].concat();
        for (synced, lost) in [(511, 511..512), (506, 506..512), (300, 512..1_024), (300, 1_024..1_536)] {
            let mut bytes = [record(WHOLE, synced - HEADER), flush.repeat(2)].concat();
            bytes[lost.clone()].fill(0xff);
            assert_eq!(torn_tail(&bytes), None, "a missing sector reads as zeros");
            bytes[lost].fill(0);
            assert_eq!(torn_tail(&bytes), Some(synced));
            bytes.extend(flush.repeat(4));
            assert_eq!(torn_tail(&bytes), None, "too much follows for one fsync");
        }
    }

    #[test]
    fn record_with_missing_page_is_torn() {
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
