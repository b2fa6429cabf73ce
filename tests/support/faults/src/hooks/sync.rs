//! Hooks for `fsync` and related calls.

use std::sync::atomic::Ordering::Relaxed;

use libc::{c_int, c_uint, off_t, timespec};

use crate::fds::{self, Kind};
use crate::{config, paths, real, world};

fn is_delayed(fd: c_int) -> bool {
    let part = config::sync_delay_path().clone();
    part.is_empty() || paths::of_fd(fd).is_some_and(|path| path.to_string_lossy().contains(&part))
}

fn delay(fd: c_int) {
    let us = config::SYNC_DELAY_US.load(Relaxed);
    if us > 0 && is_delayed(fd) {
        let time = timespec {
            tv_sec: (us / 1_000_000) as i64,
            tv_nsec: (us % 1_000_000 * 1000) as i64,
        };
        // SAFETY: `time` outlives the call. It does not matter if the sleep is interrupted.
        unsafe { real::clock_nanosleep(libc::CLOCK_MONOTONIC, 0, &time, std::ptr::null_mut()) };
    }
}

fn intercept_sync(fd: c_int, sync: impl FnOnce() -> c_int) -> c_int {
    let kind = fds::get(fd);
    if kind.is_none() {
        if paths::watched().is_none() {
            delay(fd);
        }
        return sync();
    }
    let counter = if kind == Some(Kind::File) {
        &config::SYNCS
    } else {
        &config::DIR_SYNCS
    };
    counter.fetch_add(1, Relaxed);
    let power = config::on(&config::POWER);
    let lies = config::on(&config::SYNCS_LIE);
    let mut file = None;
    let mut names = 0;
    let mut dir = None;
    if power {
        // Writes made during the fsync are not covered by it.
        let mut world = world::lock();
        match kind {
            Some(Kind::File) => file = world.begin_sync(fd),
            _ => {
                dir = paths::of_fd(fd);
                names = world.names.begin_sync();
            }
        }
        world.step();
    }
    delay(fd);
    let failure = config::FAIL_SYNCS.hit(|| paths::of_fd(fd));
    let r = match failure {
        Some(_) => -1,
        None if lies => 0,
        None => sync(),
    };
    let errno = failure.unwrap_or_else(real::errno);
    if power && !lies {
        let mut world = world::lock();
        if let Some(ticket) = file {
            world.end_sync(ticket, r == 0);
        } else if let (Some(dir), 0) = (dir, r) {
            let all = config::on(&config::NAMES_WITH_FILES);
            world.names_durable((!all).then_some(dir.as_path()), names);
        }
        // Also allow a power failure after the data is durable but before the caller knows.
        world.step();
    }
    real::set_errno(errno);
    r
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    // SAFETY: takes a number only; likewise below.
    intercept_sync(fd, || unsafe { real::fsync(fd) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    intercept_sync(fd, || unsafe { real::fdatasync(fd) })
}

/// Makes nothing durable, because this call neither writes metadata nor flushes the disk cache.
#[unsafe(no_mangle)]
unsafe extern "C" fn sync_file_range(fd: c_int, at: off_t, n: off_t, flags: c_uint) -> c_int {
    unsafe { real::sync_file_range(fd, at, n, flags) }
}
