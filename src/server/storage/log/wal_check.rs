//! Verifies the write-ahead log (WAL) of `log/` before RocksDB opens it, and truncates a torn tail.
//!
//! RocksDB cannot distinguish a write that was torn before its fsync from one that was corrupted afterwards. Its
//! tolerant recovery modes drop both, and its strict mode rejects both. This check can distinguish them, because every
//! write ends with its number and a rolling digest, a write starts only after the previous one is fsynced, and the
//! `witness` file records an fsynced write:
//!
//! - An invalid record that is followed by a valid write was fsynced, so it is corruption.
//! - An invalid tail that starts before the write named by the witness is corruption.
//! - Any other invalid tail is the write whose fsync never returned, so it was never acknowledged. It is copied to
//!   `aside/` and truncated. RocksDB then opens the WAL in its strictest mode.
//!
//! **Readable data is not necessarily on disk.** After a failed fsync, Linux marks the pages clean. The next process
//! can read them, but its fsyncs do not write them, so they are lost on eviction or power failure. Everything after the
//! witnessed write is therefore rewritten in place and fsynced before it is used.
//!
//! **A torn write can contain a copy of a WAL** as a message payload. Data after an invalid record therefore counts as
//! a later write only if it has a higher number and starts with this store's ID. Older versions did not write the ID. A
//! write without one counts only if no write in the file has an ID, since each file is written by one process.
//!
//! The file consists of 32 KiB blocks. Each record has a masked CRC-32C of its type and content (4), a length (2), a
//! type (1 byte: 1 full, 2 first, 3 middle, 4 last fragment) and the content. A block remainder of less than 7 bytes is
//! padded.

use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::committer::{BATCH_HEAD_BYTES, decode_batch_record, next_digest};

use super::witness::WriteMark;
use crate::datadir::identity::sync_dir;
use crate::error::{Area, StorageError};
use crate::format::record::{FRAME_BYTES, unframe};
use crate::keys::Key;

/// The block size of RocksDB's log format, which manifests use as well.
pub(crate) const BLOCK: usize = 32 << 10;
/// Size of a record header: checksum (4), content length (2), type (1).
pub(crate) const HEADER: usize = 7;
pub(crate) const WHOLE: u8 = 1;
pub(crate) const FIRST: u8 = 2;
pub(crate) const MIDDLE: u8 = 3;
pub(crate) const LAST: u8 = 4;
/// Size of the value in the trailer that ends each group commit: value header, commit number and digest.
const RECORD_VALUE: usize = FRAME_BYTES + 16;
/// Size of the whole trailer that ends each group commit: put tag, key length, key, value length and value.
const RECORD_TAIL: usize = 4 + RECORD_VALUE;
/// Tag and length of the WAL-only item that holds the store ID.
const STORE_HEAD: [u8; 2] = [3, 16];
/// Buffer size for rewriting a file.
const CHUNK: usize = 1 << 20;

/// The store ID and the last fsynced write that the WAL is checked against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected {
    pub store_id: u128,
    /// The last write that is known to have been fsynced, according to the `witness` file.
    pub witness: WriteMark,
}

/// The result of a successful check.
#[derive(Debug, Default)]
pub(crate) struct WalReport {
    /// Every write in the WAL files, in order.
    pub marks: Vec<WriteMark>,
    /// Each WAL file, and the offset from which its content is readable but may not be on disk.
    unproven: Vec<(PathBuf, u64)>,
}

impl WalReport {
    /// Returns the digest of the write with this number, if it is still in the WAL.
    pub fn digest_at(&self, number: u64) -> Option<u64> {
        let at = self.marks.binary_search_by_key(&number, |m| m.number).ok()?;
        Some(self.marks[at].digest)
    }
}

/// Error returned when the WAL is corrupt or unreadable.
#[derive(Debug)]
pub(crate) enum WalFault {
    Damaged { file: PathBuf, what: String },
    Io(std::io::Error),
}

impl From<std::io::Error> for WalFault {
    fn from(e: std::io::Error) -> Self {
        WalFault::Io(e)
    }
}

/// The location of an invalid record.
pub(crate) struct InvalidTail {
    pub file: PathBuf,
    /// Offset of the end of the last valid record.
    pub at: u64,
    pub what: String,
}

/// Verifies every WAL file, truncates a torn tail, and makes the rest durable. Recovered writes are valid from then on,
/// even if they had never been fsynced.
pub(crate) fn check(dir: &Path, aside: &Path, expected: Expected) -> Result<WalReport, WalFault> {
    let report = verify_files(dir, aside, expected)?;
    for (path, from) in &report.unproven {
        rewrite_tail(path, *from)?;
    }
    sync_dir(dir)?;
    match report.marks.last() {
        // Unsynced pages may have been evicted from the page cache before they were rewritten. Verify the files again,
        // which detects such a loss as a torn tail.
        Some(last) if last.number > expected.witness.number => verify_files(dir, aside, expected),
        Some(_) | None => Ok(report),
    }
}

/// Rewrites a file in place from offset `from`, and fsyncs it.
fn rewrite_tail(path: &Path, from: u64) -> std::io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let left = file.metadata()?.len().saturating_sub(from);
    let mut chunk = vec![0; CHUNK.min(left as usize)];
    let mut at = from;
    while at < from + left {
        let part = (from + left - at).min(chunk.len() as u64) as usize;
        file.read_exact_at(&mut chunk[..part], at)?;
        file.write_all_at(&chunk[..part], at)?;
        at += part as u64;
    }
    file.sync_all()
}

fn verify_files(dir: &Path, aside: &Path, expected: Expected) -> Result<WalReport, WalFault> {
    let witness = expected.witness;
    let mut report = WalReport::default();
    let mut bad: Option<InvalidTail> = None;
    let mut unused_zeros = Vec::new();
    for path in &wal_files(dir)? {
        let before = report.marks.last().copied();
        let scan = Scan::run(path, before, expected)?;
        // Zeros at the end of the previous file have replaced no records if this file continues with the next write. If it has
        // only a torn write, the witness decides.
        let continues = match scan.marks.first() {
            Some(first) => before.is_some_and(|before| before.number + 1 == first.number),
            None => scan.bad.is_some(),
        };
        if let Some(earlier) = &bad
            && continues
            && earlier.at >= super::zero_fill::written_len(&earlier.file)?
        {
            unused_zeros.extend(bad.take());
        }
        let damaged = |what: String| WalFault::Damaged {
            file: path.clone(),
            what,
        };
        if let Some(what) = scan.broken_chain {
            return Err(damaged(what));
        }
        if let Some(earlier) = &bad
            && !scan.marks.is_empty()
        {
            return Err(WalFault::Damaged {
                file: earlier.file.clone(),
                what: format!("{} at byte {}, with later writes after it", earlier.what, earlier.at),
            });
        }
        report.marks.extend(scan.marks);
        report.unproven.push((path.clone(), scan.proven_end));
        if let Some((at, what)) = scan.bad {
            if scan.good_after_bad {
                return Err(damaged(format!("{what} at byte {at}, with later writes after it")));
            }
            if bad.is_some() {
                return Err(damaged(format!(
                    "{what} at byte {at}, and the previous file also has an invalid tail"
                )));
            }
            bad = Some(InvalidTail {
                file: path.clone(),
                at,
                what,
            });
        }
    }
    if let Some(digest) = report.digest_at(witness.number)
        && digest != witness.digest
    {
        return Err(WalFault::Damaged {
            file: dir.to_path_buf(),
            what: format!("write {} does not match the digest in the witness file", witness.number),
        });
    }
    if let Some(bad) = bad {
        let last = report.marks.last().map_or(0, |m| m.number);
        // If the WAL has no writes at all, only RocksDB's table files show how far the log reached. They are checked
        // after the database is opened.
        if last < witness.number && !report.marks.is_empty() {
            return Err(WalFault::Damaged {
                file: bad.file,
                what: format!(
                    "{} at byte {}: the log ends with write {last}, but write {} was synced",
                    bad.what, bad.at, witness.number
                ),
            });
        }
        truncate_tail(&bad, aside)?;
    }
    for zeros in &unused_zeros {
        truncate_tail(zeros, aside)?;
    }
    Ok(report)
}

/// Lists the WAL files, oldest first.
pub(crate) fn wal_files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let is_wal = path.extension().is_some_and(|e| e == "log");
        let number = path
            .file_stem()
            .and_then(|s| s.to_str())
            .and_then(|s| s.parse::<u64>().ok());
        if let (true, Some(number)) = (is_wal, number) {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files.into_iter().map(|(_, path)| path).collect())
}

/// Truncates a file at the invalid record, and saves the removed bytes in the directory `aside`.
pub(crate) fn truncate_tail(bad: &InvalidTail, aside: &Path) -> std::io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(&bad.file)?;
    let length = file.metadata()?.len();
    let cut_bytes = length - bad.at;
    let mut tail = Vec::new();
    std::io::Seek::seek(&mut &file, std::io::SeekFrom::Start(bad.at))?;
    (&file).read_to_end(&mut tail)?;
    if tail.iter().any(|&b| b != 0) {
        fs::create_dir_all(aside)?;
        let name = bad.file.file_name().and_then(|n| n.to_str()).unwrap_or("wal");
        let kept = aside.join(format!("torn-tail-{name}-{}", bad.at));
        fs::write(&kept, &tail)?;
        tracing::warn!(
            file = %bad.file.display(), at = bad.at, cut_bytes, kept = %kept.display(), what = bad.what,
            "a file ends with a write that was never synced; saving a copy and truncating it"
        );
    }
    file.set_len(bad.at)?;
    file.sync_all()
}

/// The state of a scan of one WAL file.
struct Scan {
    expected: Expected,
    marks: Vec<WriteMark>,
    /// End offset of the last write that the `witness` file records as fsynced.
    proven_end: u64,
    /// Whether the file has writes that start with the store ID.
    has_ids: bool,
    /// Offset and description of the first invalid record.
    bad: Option<(u64, String)>,
    /// Whether a valid write was found after the invalid record.
    good_after_bad: bool,
    /// Set if the records are intact but the chain of writes has a gap or a wrong digest.
    broken_chain: Option<String>,
    /// The previous write, in this WAL file or the preceding file.
    before: Option<WriteMark>,
    /// Whether a write was already read from this file.
    in_file: bool,
    /// Start offset and accumulated content of a fragmented record.
    parts: Option<(u64, Vec<u8>)>,
    /// End offset of the last valid record.
    good_end: u64,
}

impl Scan {
    fn run(path: &Path, before: Option<WriteMark>, expected: Expected) -> std::io::Result<Scan> {
        let mut scan = Scan {
            expected,
            marks: Vec::new(),
            proven_end: 0,
            has_ids: false,
            bad: None,
            good_after_bad: false,
            broken_chain: None,
            before,
            in_file: false,
            parts: None,
            good_end: 0,
        };
        let mut file = File::open(path)?;
        let mut chunk = vec![0; 32 * BLOCK];
        let mut offset = 0u64;
        loop {
            let n = read_full(&mut file, &mut chunk)?;
            for block in chunk[..n].chunks(BLOCK) {
                scan.block(offset, block);
                offset += block.len() as u64;
                if scan.broken_chain.is_some() || scan.good_after_bad {
                    return Ok(scan);
                }
            }
            if n < chunk.len() {
                break;
            }
        }
        if let Some((at, _)) = scan.parts.take() {
            scan.set_bad(at, "an incomplete write");
        }
        Ok(scan)
    }

    fn set_bad(&mut self, at: u64, what: &str) {
        self.parts = None;
        if self.bad.is_none() {
            self.bad = Some((at.min(self.good_end), what.to_string()));
        }
    }

    fn block(&mut self, offset: u64, block: &[u8]) {
        let mut at = 0;
        while block.len() - at >= HEADER {
            match parse(&block[at..]) {
                Ok((kind, content)) => {
                    let end = at + HEADER + content.len();
                    self.record(offset + at as u64, offset + end as u64, kind, content);
                    at = end;
                }
                Err(what) => {
                    self.set_bad(offset + at as u64, what);
                    // Search the rest of the block for a valid record, to tell a torn tail from corruption.
                    match (at + 1..block.len().saturating_sub(HEADER)).find(|&i| parse(&block[i..]).is_ok()) {
                        Some(next) => at = next,
                        None => return,
                    }
                }
            }
        }
        let rest = &block[at..];
        let full_block = block.len() == BLOCK;
        if !rest.is_empty() && (!full_block || rest.iter().any(|&b| b != 0)) {
            self.set_bad(offset + at as u64, "a truncated header");
        }
    }

    fn record(&mut self, start: u64, end: u64, kind: u8, content: &[u8]) {
        match kind {
            WHOLE => {
                if self.parts.is_some() {
                    self.set_bad(start, "an incomplete write");
                }
                self.write(content, end);
            }
            FIRST => {
                if self.parts.is_some() {
                    self.set_bad(start, "an incomplete write");
                }
                self.parts = Some((start, content.to_vec()));
            }
            MIDDLE | LAST => {
                let Some((_, parts)) = &mut self.parts else {
                    self.set_bad(start, "a fragment without a start");
                    return;
                };
                parts.extend_from_slice(content);
                if kind == LAST
                    && let Some((_, whole)) = self.parts.take()
                {
                    self.write(&whole, end);
                }
            }
            // RocksDB's own records (such as the predecessor of this file), which it checks itself.
            _ => self.good(end),
        }
    }

    fn good(&mut self, end: u64) {
        if self.bad.is_none() {
            self.good_end = end;
        }
    }

    fn write(&mut self, content: &[u8], end: u64) {
        let mark = match read_mark(content) {
            Ok(Some(mark)) => mark,
            Ok(None) => return self.good(end),
            Err(error) => {
                if self.bad.is_none() {
                    self.broken_chain = Some(error.to_string());
                }
                return;
            }
        };
        if self.bad.is_some() {
            self.good_after_bad |= self.is_later(mark, content);
            return;
        }
        let store = store_of(content);
        if store.is_some_and(|id| id != self.expected.store_id) {
            self.broken_chain = Some(format!("write {} belongs to another store", mark.number));
            return;
        }
        let follows = self.before.is_some_and(|b| b.number + 1 == mark.number);
        if let Some(before) = self.before {
            // Gaps between files are allowed, because obsolete files are deleted one at a time.
            if self.in_file && !follows || mark.number <= before.number {
                self.broken_chain = Some(format!("write {} follows write {}", mark.number, before.number));
                return;
            }
            let records = &content[BATCH_HEAD_BYTES..content.len() - RECORD_TAIL];
            if follows && next_digest(before.digest, records) != mark.digest {
                self.broken_chain = Some(format!(
                    "write {} does not continue write {}",
                    mark.number, before.number
                ));
                return;
            }
        }
        self.before = Some(mark);
        self.in_file = true;
        self.has_ids |= store.is_some();
        self.marks.push(mark);
        if mark.number <= self.expected.witness.number {
            self.proven_end = end;
        }
        self.good(end);
    }

    /// Returns whether a write found after an invalid record is a real later write of this log. It could otherwise be a
    /// copy of a WAL inside the message payload of a torn write.
    fn is_later(&self, mark: WriteMark, content: &[u8]) -> bool {
        let ours = match store_of(content) {
            Some(id) => id == self.expected.store_id,
            None => !self.has_ids,
        };
        ours && self.before.is_none_or(|before| mark.number > before.number)
    }
}

/// Returns the CRC-32C of `bytes`, masked as RocksDB stores it.
pub(crate) fn masked_crc(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes).rotate_right(15).wrapping_add(0xA282_EAD8)
}

/// Parses the record at the start of `bytes` and returns its type and content.
pub(crate) fn parse(bytes: &[u8]) -> Result<(u8, &[u8]), &'static str> {
    let crc = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    let length = usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
    let kind = bytes[6];
    if kind == 0 && length == 0 {
        return Err("empty space");
    }
    let Some(content) = bytes.get(HEADER..HEADER + length) else {
        return Err("a record that runs past its block");
    };
    if masked_crc(&bytes[6..HEADER + length]) != crc {
        return Err("a record with a wrong checksum");
    }
    Ok((kind, content))
}

/// Returns the length of the valid records and padding at the start of `blocks`. Later bytes may still be overwritten.
pub(crate) fn complete_len(blocks: &[u8]) -> usize {
    let mut end = 0;
    for (start, block) in (0..).step_by(BLOCK).zip(blocks.chunks(BLOCK)) {
        let mut at = 0;
        while at + HEADER <= BLOCK {
            let Some(Ok((_, content))) = (at + HEADER <= block.len()).then(|| parse(&block[at..])) else {
                return end;
            };
            at += HEADER + content.len();
            end = start + at;
        }
        end = start + block.len();
    }
    end
}

/// Returns the store ID at the start of a write, if present.
fn store_of(content: &[u8]) -> Option<u128> {
    let id = content.get(BATCH_HEAD_BYTES..)?.strip_prefix(&STORE_HEAD)?;
    id.first_chunk().map(|id| u128::from_le_bytes(*id))
}

/// Error returned when a WAL write does not end with a valid trailer, which holds its number and digest.
#[derive(Debug, thiserror::Error)]
enum MarkError {
    #[error("a write that does not end with its number")]
    Missing,
    #[error(transparent)]
    Corrupt(#[from] StorageError),
    #[error("a write with an unreadable number")]
    Malformed,
}

/// Reads the write number and digest from the trailer of a WAL write. Returns `None` for an empty write, which RocksDB
/// occasionally produces.
fn read_mark(content: &[u8]) -> Result<Option<WriteMark>, MarkError> {
    if content.len() == BATCH_HEAD_BYTES {
        return Ok(None);
    }
    let key = Key::BatchRecord.encode();
    let tail = content
        .len()
        .checked_sub(RECORD_TAIL)
        .filter(|&at| at >= BATCH_HEAD_BYTES)
        .map(|at| &content[at..]);
    let value = tail
        .and_then(|t| t.strip_prefix(&[1, key.len() as u8]))
        .and_then(|t| t.strip_prefix(&key[..]))
        .and_then(|t| t.strip_prefix(&[RECORD_VALUE as u8]))
        .ok_or(MarkError::Missing)?;
    let payload = unframe(Area::Log, &key, value)?;
    decode_batch_record(payload).map(Some).ok_or(MarkError::Malformed)
}

fn read_full(file: &mut File, buffer: &mut [u8]) -> std::io::Result<usize> {
    let mut n = 0;
    while n < buffer.len() {
        match file.read(&mut buffer[n..]) {
            Ok(0) => break,
            Ok(k) => n += k,
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(n)
}
