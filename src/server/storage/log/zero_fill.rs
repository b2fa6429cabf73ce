//! Fills the WAL with zeros ahead of RocksDB, so that the fsync of a small write changes no file system metadata.
//!
//! RocksDB writes at its own file offset, and the zeros are appended through a second descriptor. They therefore never
//! overwrite a record, even if RocksDB has just switched to another file. Readers of a WAL must ignore trailing zeros.
//!
//! The scrubber and the parity end at the last record, and the next start truncates the zeros. If the disk loses the
//! last writes, the scrubber therefore detects that only after the next write.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::Ordering;

use super::LogDb;
use super::wal_check::{HEADER, wal_files};

const FILL_BYTES: usize = 256 << 10;
/// Larger writes would lose more time to the zeros than they save.
const SMALL_WRITE_BYTES_MAX: usize = 8 << 10;
/// Number of consecutive small writes after which more are expected.
const SMALL_WRITES_MIN: u64 = 16;

impl LogDb {
    /// Allows zeros in the WAL until the store is closed. Releases before cluster version 5 can report them as damage.
    pub fn enable_zero_fill(&self) {
        self.0.fills_wal.store(true, Ordering::Relaxed);
    }
}

#[derive(Default)]
pub(super) struct ZeroFill {
    /// An estimate of the zeros that are left.
    ahead: usize,
    small_writes: u64,
}

impl ZeroFill {
    /// Prepares for a write of `bytes`, whose fsync also covers the new zeros.
    pub fn before_write(&mut self, dir: &Path, bytes: usize) {
        self.small_writes = if bytes <= SMALL_WRITE_BYTES_MAX {
            self.small_writes + 1
        } else {
            0
        };
        if self.ahead < bytes && self.small_writes >= SMALL_WRITES_MIN {
            self.ahead += FILL_BYTES;
            if let Err(error) = append_zeros(dir) {
                tracing::debug!(%error, "cannot fill the write-ahead log with zeros");
            }
        }
        self.ahead = self.ahead.saturating_sub(HEADER + bytes);
    }
}

fn append_zeros(dir: &Path) -> io::Result<()> {
    let newest = wal_files(dir)?.pop().ok_or(io::ErrorKind::NotFound)?;
    File::options()
        .append(true)
        .open(newest)?
        .write_all(&vec![0; FILL_BYTES])
}

const PAGE: [u8; 4096] = [0; _];

/// Returns the length of a file without its trailing zeros.
pub(crate) fn written_len(path: &Path) -> io::Result<u64> {
    let (file, mut buffer) = (File::open(path)?, PAGE);
    let mut end = file.metadata()?.len();
    while end > 0 {
        let page = &mut buffer[..end.min(PAGE.len() as u64) as usize];
        end -= page.len() as u64;
        file.read_exact_at(page, end)?;
        if *page != PAGE
            && let Some(last) = page.iter().rposition(|byte| *byte != 0)
        {
            return Ok(end + last as u64 + 1);
        }
    }
    Ok(0)
}
