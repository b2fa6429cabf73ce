//! Repairs a damaged page of the databases' own files from parity, without another replica.
//!
//! All replicas of a node share these files, so damage to one of them would otherwise affect the whole node. The
//! directory `parity/` has a file of [stripe records](stripe) for each of them. It is only an aid: it is not fsynced,
//! it lags by about a second, and it is recreated if it is missing.
//!
//! Parity takes 1.7% of the size of the protected files, and restores any one page in each stripe. Blob and payload
//! files have none, because their damage is confined to batches. A table is repaired when the scrubber or an error
//! names it, and all other files are repaired at startup.

mod stripe;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::background::StopSignal;
use crate::datadir::identity::{FORMAT_FILE, IDENTITY_FILE, TextFault, parse_format, sync_dir, unseal};
use crate::datadir::secrets::TOKEN_FILE;
use crate::error::Area;
use crate::log::wal_check::{HEADER, complete_len};
use crate::metric_names;
use stripe::{Check, PAGE_BYTES, RECORD_BYTES, Record, STRIPE_BYTES};

const PARITY_DIR: &str = "parity";
/// Stands for each byte of an unreadable page. It is not zero, because a page of zeros can be intact.
const UNREADABLE: u8 = 0xA5;
/// The small files that are replaced as a whole.
const REPLACED: [&str; 7] = [
    "FORMAT",
    "IDENTITY",
    "cluster",
    "clock-past",
    TOKEN_FILE,
    "log/CURRENT",
    "state/CURRENT",
];
/// Two versions of a replaced file differ in more bytes than this, because their checksums differ too.
const REPLACED_DAMAGE_MAX: usize = 4;
/// The pause after an update is this many times as long as the update took, which bounds the CPU time.
const PAUSE_FACTOR: u32 = 50;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of bytes that one update reads from each database: in the background, and when the store closes.
const UPDATE_BYTES: u64 = 64 << 20;
pub(crate) const CLOSE_BYTES: u64 = 512 << 20;

/// The parity of a data directory. Files are named by their paths in that directory.
#[derive(Debug)]
pub(crate) struct Parity {
    dir: PathBuf,
    /// The number of protected bytes of each file. Locked while any file is updated or repaired.
    covered: Mutex<BTreeMap<String, u64>>,
    /// The tables that have been repaired since the store was opened.
    repaired: Mutex<BTreeSet<String>>,
}

fn parity_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(PARITY_DIR).join(name.replace('/', "+"))
}

/// Deletes the parity of a table that is about to be changed in place.
pub(super) fn forget(table: &Path) -> io::Result<()> {
    let (Some(dir), Some(name)) = (table.ancestors().nth(2), table_in(&table.to_string_lossy())) else {
        return Ok(());
    };
    match fs::remove_file(parity_path(dir, &name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_dir(&dir.join(PARITY_DIR))),
    }
}

/// Returns the table whose path is in `text`.
fn table_in(text: &str) -> Option<String> {
    let mut parts = text.rsplit_once(".sst")?.0.rsplit('/').filter(|part| !part.is_empty());
    let (number, area) = (parts.next()?, parts.next()?);
    Some(format!("{area}/{number}.sst"))
}

impl Parity {
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            covered: Mutex::default(),
            repaired: Mutex::default(),
        }
    }

    /// Lists the append-only files of a database, newest first.
    fn list(&self, area: Area) -> Vec<String> {
        let entries = fs::read_dir(self.dir.join(area.as_str()))
            .into_iter()
            .flatten()
            .flatten();
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.ends_with(".sst") || name.ends_with(".log") || name.starts_with("MANIFEST-"))
            .map(|name| format!("{}/{name}", area.as_str()))
            .collect();
        names.sort_unstable_by(|a, b| b.cmp(a));
        names
    }

    /// Repairs all files but the tables, before the databases are opened. Damage at the end of a WAL or a manifest could
    /// otherwise be mistaken for a torn write, and truncated.
    pub fn repair_at_start(&self) {
        // The directory of a newer release is rejected unchanged.
        let format = fs::read_to_string(self.dir.join(FORMAT_FILE));
        if format.is_ok_and(|text| matches!(parse_format(&text), Err(TextFault::Newer(_)))) {
            return;
        }
        // RocksDB may reuse the name of a file that it had not recorded before a crash.
        self.remove_unused();
        self.repair_replaced(IDENTITY_FILE);
        if self.differences(IDENTITY_FILE) != Some(0) {
            // The parity belongs to another copy of the directory, or an earlier release has run since. It would
            // overwrite intact files that have the same names.
            let _ = fs::remove_dir_all(self.dir.join(PARITY_DIR));
            return;
        }
        REPLACED.into_iter().for_each(|name| self.repair_replaced(name));
        for name in [Area::Log, Area::State].into_iter().flat_map(|area| self.list(area)) {
            if !name.ends_with(".sst") {
                self.repair(&name);
            }
        }
    }

    /// Repairs a few bytes of a replaced file. A larger difference could mean that the parity is of an earlier version.
    fn repair_replaced(&self, name: &str) {
        if !self.is_valid(name) && self.differences(name).is_some_and(|bytes| bytes <= REPLACED_DAMAGE_MAX) {
            self.repair(name);
        }
    }

    /// Counts the bytes in which a replaced file differs from its parity, if it has the same length.
    fn differences(&self, name: &str) -> Option<usize> {
        let record = read_record(&File::open(parity_path(&self.dir, name)).ok()?, 0)?;
        let current = fs::read(self.dir.join(name)).ok()?;
        let mut restored = current.clone();
        let is_comparable = current.len() == record.covered() && record.restore(&mut restored) != Check::Unrepairable;
        is_comparable.then(|| current.iter().zip(restored).filter(|(now, then)| *now != then).count())
    }

    /// Returns whether a replaced file passes its own check. Its parity cannot tell, because it may be outdated.
    fn is_valid(&self, name: &str) -> bool {
        if name == TOKEN_FILE {
            // The token has no checksum, but another random one differs in far more bytes.
            return !matches!(self.differences(name), Some(1..=REPLACED_DAMAGE_MAX));
        }
        let path = self.dir.join(name);
        fs::read_to_string(&path).is_ok_and(|text| {
            if name.ends_with("CURRENT") {
                let manifest = text.strip_suffix('\n').filter(|name| name.starts_with("MANIFEST-"));
                manifest.is_some_and(|manifest| path.with_file_name(manifest).is_file())
            } else {
                unseal(&text).is_ok()
            }
        })
    }

    /// Repairs the table that an error message names. Returns whether the table has been repaired, now or earlier.
    pub fn repair_table(&self, error: &str) -> bool {
        let Some(name) = table_in(error) else { return false };
        let mut repaired = self.repaired.lock();
        if self.repair(&name) {
            repaired.insert(name.clone());
        }
        repaired.contains(&name)
    }

    pub fn repaired_tables(&self) -> usize {
        self.repaired.lock().len()
    }

    /// Returns whether the file was damaged, and now matches its parity.
    fn repair(&self, name: &str) -> bool {
        let _updating = self.covered.lock();
        let repair = || -> io::Result<bool> {
            let (parity, file) = (
                File::open(parity_path(&self.dir, name))?,
                File::open(self.dir.join(name))?,
            );
            let (mut restored, mut unrepairable) = (false, false);
            for number in 0..parity.metadata()?.len() / RECORD_BYTES as u64 {
                match self.check(name, &parity, number, &mut read_damaged_stripe(&file, number)?)? {
                    Check::Intact => {}
                    Check::Restored(_) => restored = true,
                    Check::Unrepairable => unrepairable = true,
                }
            }
            Ok(restored && !unrepairable)
        };
        repair().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(file = name, %error, "cannot compare a file with its parity");
            }
            false
        })
    }

    /// Compares a stripe with its record, and restores a damaged page in `stripe` and in the file.
    fn check(&self, name: &str, parity: &File, number: u64, stripe: &mut [u8]) -> io::Result<Check> {
        let check = read_record(parity, number).map_or(Check::Intact, |record| record.restore(stripe));
        if let Check::Restored(page) = &check {
            let at = number * STRIPE_BYTES as u64 + page.start as u64;
            let file = File::options().read(true).write(true).open(self.dir.join(name))?;
            // The page may instead belong to a file that an operator has put there. A full disk must not stop the repair.
            let (mut replaced, aside) = (vec![0; page.len()], self.dir.join(crate::store::ASIDE_DIR));
            let _ = (file
                .read_exact_at(&mut replaced, at)
                .and_then(|()| fs::create_dir_all(&aside)))
            .and_then(|()| fs::write(aside.join(format!("page-{}-{at}", name.replace('/', "+"))), replaced));
            file.write_all_at(&stripe[page.clone()], at)?;
            file.sync_data()?;
            let area = if name.starts_with("state/") {
                Area::State
            } else {
                Area::Log
            };
            metrics::counter!(metric_names::DAMAGE_FOUND, "area" => area.as_str()).increment(1);
            tracing::warn!(file = name, at, "repaired a damaged page from parity; check the disk");
        }
        Ok(check)
    }

    /// Updates the parity until the store is closed.
    pub fn run(&self, stop: &StopSignal) {
        let mut took = Duration::ZERO;
        while !stop.wait((took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)) {
            let started = Instant::now();
            self.update(UPDATE_BYTES);
            took = started.elapsed();
        }
    }

    /// Protects up to `bytes_max` new bytes of each database. Failures only leave files unprotected.
    pub fn update(&self, bytes_max: u64) {
        let report = |name: &str, result: io::Result<()>| match result {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::debug!(file = name, %error, "cannot update the parity");
            }
            Ok(()) | Err(_) => {}
        };
        self.remove_unused();
        match fs::create_dir(self.dir.join(PARITY_DIR)) {
            Ok(()) => self.covered.lock().clear(),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return report(PARITY_DIR, Err(error)),
        }
        for name in REPLACED.into_iter().filter(|name| self.is_valid(name)) {
            report(name, self.replace(name));
        }
        for area in [Area::Log, Area::State] {
            let mut budget = bytes_max;
            let mut unprotected = 0;
            for name in self.list(area) {
                report(&name, self.extend(&name, &mut budget));
                unprotected += self.unprotected_bytes(&name).unwrap_or(0);
            }
            metrics::gauge!(metric_names::UNPROTECTED_BYTES, "area" => area.as_str()).set(unprotected as f64);
        }
    }

    fn unprotected_bytes(&self, name: &str) -> io::Result<u64> {
        let path = self.dir.join(name);
        let covered = self.covered.lock().get(name).copied();
        // After a restart, a file can have parity that no update has read yet.
        let recorded = || fs::metadata(parity_path(&self.dir, name)).map_or(0, |parity| parity.len());
        let covered = covered.unwrap_or_else(|| recorded() / RECORD_BYTES as u64 * STRIPE_BYTES as u64);
        let mut bytes = fs::metadata(&path)?.len();
        if name.ends_with(".log") && covered < bytes && is_unwritten(&File::open(&path)?, covered) {
            bytes = covered;
        }
        Ok(bytes.saturating_sub(covered))
    }

    fn replace(&self, name: &str) -> io::Result<()> {
        let _updating = self.covered.lock();
        let record = Record::of(&read_stripe(&File::open(self.dir.join(name))?, 0)?);
        let path = parity_path(&self.dir, name);
        if fs::read(&path).is_ok_and(|stored| stored == record.as_bytes()) {
            return Ok(());
        }
        fs::write(path, record.as_bytes())
    }

    /// Protects the bytes that have been appended to a file.
    fn extend(&self, name: &str, budget: &mut u64) -> io::Result<()> {
        let (path, mut all) = (self.dir.join(name), self.covered.lock());
        let bytes = fs::metadata(&path)?.len();
        if *budget == 0 || all.get(name).copied().unwrap_or(0) == bytes {
            return Ok(());
        }
        let (file, mut options) = (File::open(path)?, File::options());
        let is_wal = name.ends_with(".log");
        if is_wal && all.get(name).is_some_and(|at| is_unwritten(&file, *at)) {
            return Ok(());
        }
        let parity = options
            .read(true)
            .write(true)
            .create(true)
            .open(parity_path(&self.dir, name))?;
        let last = (parity.metadata()?.len() / RECORD_BYTES as u64).saturating_sub(1);
        let mut covered = last * STRIPE_BYTES as u64 + read_record(&parity, last).map_or(0, |r| r.covered() as u64);
        if covered > bytes {
            // A torn write has been truncated.
            parity.set_len(0)?;
            covered = 0;
        }
        while covered < bytes && *budget > 0 {
            let number = covered / STRIPE_BYTES as u64;
            let mut stripe = read_stripe(&file, number)?;
            // The new record must not include damage to the bytes that the old one covers.
            self.check(name, &parity, number, &mut stripe)?;
            if is_wal {
                // Parity for the zeros ahead of RocksDB would restore them over later records.
                stripe.truncate(complete_len(&stripe));
            }
            if number * STRIPE_BYTES as u64 + stripe.len() as u64 <= covered {
                break;
            }
            parity.write_all_at(Record::of(&stripe).as_bytes(), number * RECORD_BYTES as u64)?;
            covered = number * STRIPE_BYTES as u64 + stripe.len() as u64;
            *budget = budget.saturating_sub(STRIPE_BYTES as u64);
            if stripe.len() < STRIPE_BYTES {
                break;
            }
        }
        all.insert(name.to_owned(), covered);
        Ok(())
    }

    /// Deletes the parity of the files that no longer exist.
    fn remove_unused(&self) {
        for entry in fs::read_dir(self.dir.join(PARITY_DIR)).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().replace('+', "/");
            if self.dir.join(&name).try_exists().is_ok_and(|exists| !exists) {
                self.covered.lock().remove(&name);
                // The next update tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Returns whether a WAL has zeros instead of a record at `at`. The padding before a record is shorter than its header.
fn is_unwritten(wal: &File, at: u64) -> bool {
    let mut next = [0; 2 * HEADER];
    wal.read_exact_at(&mut next, at).is_ok() && next == [0; 2 * HEADER]
}

fn read_stripe(file: &File, number: u64) -> io::Result<Vec<u8>> {
    let at = number * STRIPE_BYTES as u64;
    let mut stripe = vec![0; file.metadata()?.len().saturating_sub(at).min(STRIPE_BYTES as u64) as usize];
    file.read_exact_at(&mut stripe, at)?;
    Ok(stripe)
}

/// Like [`read_stripe`], but fills the pages that the disk cannot read, so that the parity restores them.
fn read_damaged_stripe(file: &File, number: u64) -> io::Result<Vec<u8>> {
    read_stripe(file, number).or_else(|_| {
        let start = number * STRIPE_BYTES as u64;
        let mut stripe = vec![0; file.metadata()?.len().saturating_sub(start).min(STRIPE_BYTES as u64) as usize];
        for (at, page) in (start..).step_by(PAGE_BYTES).zip(stripe.chunks_mut(PAGE_BYTES)) {
            if file.read_exact_at(page, at).is_err() {
                page.fill(UNREADABLE);
            }
        }
        Ok(stripe)
    })
}

fn read_record(parity: &File, number: u64) -> Option<Record> {
    let mut record = vec![0; RECORD_BYTES];
    parity.read_exact_at(&mut record, number * RECORD_BYTES as u64).ok()?;
    Record::parse(record)
}
