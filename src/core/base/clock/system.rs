//! The clocks of the operating system.

use super::TimeSource;

pub(super) struct System;

impl System {
    // The monotonic clock in `std` stops during system suspend, so the wall clock would appear to jump on resume. `std`
    // has no wrapper for `CLOCK_BOOTTIME`, which keeps running. rustix bypasses libc, where the fault-injection library
    // shifts the clocks.
    #[allow(unsafe_code)]
    fn read(clock: libc::clockid_t) -> u64 {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is a valid timespec for the call to fill.
        let code = unsafe { libc::clock_gettime(clock, &raw mut time) };
        if code != 0 {
            return 0;
        }
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
        seconds.saturating_mul(1_000_000).saturating_add(nanos / 1_000)
    }
}

impl TimeSource for System {
    fn wall_us(&self) -> u64 {
        Self::read(libc::CLOCK_REALTIME)
    }

    #[cfg(target_os = "linux")]
    fn monotonic_us(&self) -> u64 {
        Self::read(libc::CLOCK_BOOTTIME)
    }

    #[cfg(not(target_os = "linux"))]
    fn monotonic_us(&self) -> u64 {
        Self::read(libc::CLOCK_MONOTONIC)
    }
}
