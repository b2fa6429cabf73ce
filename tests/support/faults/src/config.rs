//! The active faults and the counters. They are set from the environment and the control socket, and mostly read
//! without locks.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Whether unsynced writes are tracked.
pub static POWER: AtomicBool = AtomicBool::new(false);
/// Whether a file's fsync also makes all earlier directory changes durable, as on ext4 and XFS.
pub static NAMES_WITH_FILES: AtomicBool = AtomicBool::new(false);
/// Whether fsync succeeds without doing anything. Used to verify that tests detect data loss.
pub static SYNCS_LIE: AtomicBool = AtomicBool::new(false);
pub static SYNC_DELAY_US: AtomicU64 = AtomicU64::new(0);
pub static CLOCK_OFFSET_US: AtomicI64 = AtomicI64::new(0);

pub static SPACE_LIMITED: AtomicBool = AtomicBool::new(false);
/// Bytes that may still be written, while limited.
pub static SPACE_LEFT: AtomicI64 = AtomicI64::new(0);

/// Number of steps so far. A step is a write, the start or end of an fsync, or a directory change.
pub static STEPS: AtomicU64 = AtomicU64::new(0);
/// The step at which the power fails, or 0 for never.
pub static POWER_AT: AtomicU64 = AtomicU64::new(0);
pub static POWER_SEED: AtomicU64 = AtomicU64::new(0);

pub static WRITES: AtomicU64 = AtomicU64::new(0);
pub static WRITTEN_BYTES: AtomicU64 = AtomicU64::new(0);
pub static SYNCS: AtomicU64 = AtomicU64::new(0);
pub static DIR_SYNCS: AtomicU64 = AtomicU64::new(0);

/// Only fsyncs of files whose path contains this string are delayed.
pub fn sync_delay_path() -> MutexGuard<'static, String> {
    static PATH: Mutex<String> = Mutex::new(String::new());
    PATH.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn on(flag: &AtomicBool) -> bool {
    flag.load(Ordering::Relaxed)
}

/// Returns whether calls must be tracked under the global lock.
pub fn is_tracking() -> bool {
    on(&POWER) || on(&SPACE_LIMITED)
}

/// A rule that makes some calls fail.
#[derive(Clone, Debug)]
pub struct Rule {
    /// Number of matching calls that succeed first.
    pub pass: u64,
    /// Number of calls that fail after that.
    pub times: u64,
    pub errno: i32,
    /// Matches files whose path contains this string. Empty matches all files.
    pub path: String,
}

pub struct Rules {
    set: AtomicBool,
    rules: Mutex<Vec<Rule>>,
}

pub static FAIL_SYNCS: Rules = Rules::new();
pub static FAIL_WRITES: Rules = Rules::new();

impl Rules {
    const fn new() -> Self {
        Self {
            set: AtomicBool::new(false),
            rules: Mutex::new(Vec::new()),
        }
    }

    fn rules(&self) -> MutexGuard<'_, Vec<Rule>> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(&self, rule: Rule) {
        self.rules().push(rule);
        self.set.store(true, Ordering::Release);
    }

    pub fn clear(&self) {
        self.rules().clear();
        self.set.store(false, Ordering::Release);
    }

    /// Returns the error that this call must fail with, if any.
    pub fn hit(&self, path: impl FnOnce() -> Option<std::path::PathBuf>) -> Option<i32> {
        if !self.set.load(Ordering::Acquire) {
            return None;
        }
        let path = path().unwrap_or_default();
        let path = path.to_string_lossy();
        for rule in self
            .rules()
            .iter_mut()
            .filter(|r| r.times > 0 && path.contains(&r.path))
        {
            if rule.pass > 0 {
                rule.pass -= 1;
            } else {
                rule.times -= 1;
                return Some(rule.errno);
            }
        }
        None
    }
}

/// Takes up to `wanted` bytes from the space that is left; returns how many were granted.
pub fn take_space(wanted: u64) -> u64 {
    if !on(&SPACE_LIMITED) {
        return wanted;
    }
    let granted = SPACE_LEFT.load(Ordering::Relaxed).max(0).min(wanted as i64);
    SPACE_LEFT.fetch_sub(granted, Ordering::Relaxed);
    granted as u64
}

pub fn give_space(bytes: u64) {
    if on(&SPACE_LIMITED) {
        SPACE_LEFT.fetch_add(bytes as i64, Ordering::Relaxed);
    }
}
