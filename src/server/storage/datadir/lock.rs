//! The lock that restricts a data directory to one process.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::OpenError;

/// The lock file. It contains the holder's process ID as text.
pub const LOCK_FILE: &str = "LOCK";

/// Maximum time to wait for the lock. Waiting is needed because a child process that the previous holder has just
/// forked keeps the lock until it calls `exec`.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The lock on a data directory. Held for as long as either database is open.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

impl DirLock {
    /// Acquires the lock, or returns an error that names the process holding it.
    pub fn take(dir: &Path) -> Result<DirLock, OpenError> {
        let io = |what, e: std::io::Error| OpenError::Io {
            dir: dir.to_path_buf(),
            what,
            detail: e.to_string(),
        };
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(LOCK_FILE))
            .map_err(|e| io("opening the lock file", e))?;
        let started = Instant::now();
        let locked = loop {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => std::thread::sleep(RETRY_DELAY),
                locked => break locked,
            }
        };
        match locked {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut pid = String::new();
                // The PID is only used in the error message, so a failed read does not matter.
                let _ = file.read_to_string(&mut pid);
                let pid = pid.trim();
                return Err(OpenError::Locked {
                    dir: dir.to_path_buf(),
                    pid: if pid.is_empty() { "unknown".into() } else { pid.into() },
                });
            }
            Err(TryLockError::Error(e)) => return Err(io("locking the directory", e)),
        }
        file.set_len(0)
            .and_then(|()| file.rewind())
            .and_then(|()| writeln!(file, "{}", std::process::id()))
            .map_err(|e| io("writing the lock file", e))?;
        Ok(DirLock { _file: file })
    }
}
