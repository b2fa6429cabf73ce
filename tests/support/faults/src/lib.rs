//! An `LD_PRELOAD` library for Linux that injects power failures, clock jumps, and slow, failing or full disks. It
//! works on the unmodified server binary, including RocksDB's C++ code.
//!
//! ```text
//! LD_PRELOAD=libmainstem_faults.so MAINSTEM_FAULTS_DIR=/data MAINSTEM_FAULTS_POWER=1 program …
//! ```
//!
//! | variable | meaning |
//! |---|---|
//! | `MAINSTEM_FAULTS_DIR` | the directory to watch; if unset, only fsync delays (for all files) and the clock are simulated |
//! | `MAINSTEM_FAULTS_POWER` | `1`: track unsynced writes, which is required for power failures |
//! | `MAINSTEM_FAULTS_SIDE` | directory on the same file system for files whose removal is not durable yet; defaults to the watched directory with the extension `.faults` |
//! | `MAINSTEM_FAULTS_SOCKET` | path of the control socket, outside the watched directory |
//! | `MAINSTEM_FAULTS_SYNC_MS` | delay added to each fsync, in milliseconds (may be fractional) |
//! | `MAINSTEM_FAULTS_RUN` | commands to run at startup, separated by `;` |
//!
//! Each command returns one line, `ok …` or `error …`:
//!
//! | command | effect |
//! |---|---|
//! | `power-fail [SEED]` | randomly loses, tears or keeps unsynced writes, reverts unsynced directory changes, and kills the process with SIGKILL; there is no response |
//! | `power-fail-after STEPS [SEED]` | the same after STEPS steps; a step is a write, the start or end of an fsync, or a directory change |
//! | `sync-delay-us US [PATH]` | delays each fsync, optionally only for files whose path contains PATH |
//! | `fail-sync [NTH [TIMES [ERRNO [PATH]]]]`, `fail-write …` | fails TIMES fsyncs (or writes) with EIO or ENOSPC, starting with the NTH from now, for files whose path contains PATH; `off` clears the rules. With `MAINSTEM_FAULTS_POWER`, a failed fsync behaves as on Linux: the data stays readable until the power fails, even for later processes, but becomes durable only if it is written and fsynced again |
//! | `space BYTES`, `space unlimited` | limits the free space, as reported by `statvfs`; deleting files frees space |
//! | `clock-offset-us US` | offsets the wall clock, but not the monotonic clock |
//! | `syncs-lie on`, `off` | makes fsync succeed without doing anything, to verify that a test detects data loss |
//! | `names strict`, `names with-files` | directory entries become durable only by an fsync of the directory (POSIX), or also by an fsync of any file (ext4, XFS) |
//! | `audit` | checks that every file's size matches the intercepted writes |
//! | `stats` | prints counters |
//!
//! The simulation is invalid if a file is changed in a way that the library cannot intercept, such as a shared writable
//! mapping, a raw system call, or `fopen` for writing. The library aborts the process when it detects such a call, and
//! `audit` finds the remaining cases.
#![allow(unsafe_code)]
// The hooks are left out of the unit tests, which would otherwise run under them.
#![cfg_attr(test, allow(dead_code))]

mod config;
mod control;
mod fds;
#[cfg(not(test))]
mod hooks;
mod journal;
mod names;
mod paths;
mod power;
mod real;
mod rng;
mod world;

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

/// Aborts the process, because an operation would bypass the library.
fn violation(what: &str, path: &Path) -> ! {
    let text = format!("faults: {what} {}: aborting\n", path.display());
    // SAFETY: the buffer's length is given.
    unsafe {
        real::write(2, text.as_ptr().cast(), text.len());
        libc::abort()
    }
}

#[cfg_attr(not(test), used, unsafe(link_section = ".init_array"))]
#[cfg_attr(test, allow(dead_code))]
static START: extern "C" fn() = start;

extern "C" fn start() {
    let var = |name: &str| std::env::var(format!("MAINSTEM_FAULTS_{name}")).ok();
    let fatal = |what: String| -> ! { violation(&what, Path::new("")) };
    if let Some(dir) = var("DIR") {
        paths::watch(&dir);
    }
    if let Some(ms) = var("SYNC_MS") {
        match ms.parse::<f64>() {
            Ok(ms) => config::SYNC_DELAY_US.store((ms * 1000.0) as u64, Relaxed),
            Err(_) => fatal(format!("MAINSTEM_FAULTS_SYNC_MS is not a number: {ms}")),
        }
    }
    if let (Some(dir), Some("1")) = (paths::watched(), var("POWER").as_deref()) {
        let side = var("SIDE").map_or_else(|| dir.with_extension("faults"), Into::into);
        if let Err(e) = std::fs::create_dir_all(&side) {
            fatal(format!("cannot create {}: {e}", side.display()));
        }
        let mut world = world::lock();
        // Delete the files that an earlier run kept, except for its records of failed fsyncs.
        let old = std::fs::read_dir(&side).into_iter().flatten().flatten();
        for old in old.filter(|old| !old.file_name().to_string_lossy().starts_with(world::FAILED)) {
            let old = paths::c(&old.path());
            // SAFETY: the path is a C string.
            unsafe { real::unlinkat(libc::AT_FDCWD, old.as_ptr(), 0) };
        }
        world.side = side;
        world.audit(true);
        world.take_failures();
        drop(world);
        config::POWER.store(true, Relaxed);
    }
    for line in var("RUN")
        .iter()
        .flat_map(|l| l.split(';'))
        .filter(|l| !l.trim().is_empty())
    {
        if let Err(e) = control::run(line) {
            fatal(format!("MAINSTEM_FAULTS_RUN: {e}"));
        }
    }
    if let Some(socket) = var("SOCKET")
        && let Err(e) = control::listen(&socket)
    {
        fatal(format!("cannot listen on {socket}: {e}"));
    }
}
