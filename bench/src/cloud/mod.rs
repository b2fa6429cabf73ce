//! The delays of the variant `@cloud`. They apply to any server program, including one that bypasses libc.

mod disk;
mod network;

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

pub use self::disk::SlowDisk;
pub use self::network::Relay;

/// The round trip between two nodes.
pub const ROUND_TRIP: Duration = Duration::from_millis(1);
/// A thread checks this often whether it must end.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until `fd` is readable, or until `due`. Unlike the runtime's timers, this is precise to microseconds.
fn is_readable(fd: BorrowedFd<'_>, due: Option<Instant>) -> bool {
    let left = due.map_or(STOP_CHECK_INTERVAL, |due| due.saturating_duration_since(Instant::now()));
    let timeout = libc::timespec {
        tv_sec: left.as_secs() as libc::time_t,
        tv_nsec: left.subsec_nanos().into(),
    };
    let mut poll = libc::pollfd {
        fd: fd.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: both pointers are valid for the duration of the call.
    #[allow(unsafe_code)]
    unsafe {
        libc::ppoll(&raw mut poll, 1, &raw const timeout, std::ptr::null()) > 0
    }
}
