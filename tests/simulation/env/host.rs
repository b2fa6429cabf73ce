//! The simulated operating system: clocks, randomness, event polling and fsync.
//!
//! The functions in this module replace libc's in the test binary. On a thread that has [entered](enter) a simulation:
//!
//! - Clocks return the simulated time.
//! - Random bytes, including the seeds of hash maps and of `rand`, derive from the simulation's seed.
//! - `epoll_wait` never blocks. It reports its timeout to the simulation instead.
//! - Each fsync is recorded, so that a power failure can discard the unsynced data.
//!
//! On other threads, such as RocksDB's, the functions behave normally but never wake a runtime. The simulation blocks
//! on every result that it needs from them (see `base::blocking`), so their timing has no effect. The server code
//! therefore runs deterministically without knowing about the simulation.
//!
//! `gettimeofday` and `time` must not be replaced. RocksDB compares their results between threads, and aborts an open
//! if the opening thread's clock is behind that of a task that its timer thread is running.
#![allow(unsafe_code)] // Overrides libc functions and makes raw system calls.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd as _;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use libc::{c_int, c_long, c_void};

use super::descriptors::{is_eventfd, is_wal, path_of};

/// Value of the monotonic clock at the start of a simulation.
const MONOTONIC_S: u64 = 1_000_000;
/// Value of the wall clock at the start of a simulation.
const WALL_S: u64 = 1_750_000_000;

/// The part of a file that is guaranteed to survive a power failure.
#[derive(Debug, Clone, Default)]
pub struct Synced {
    pub len: u64,
    /// Recorded only for small files.
    pub content: Option<Vec<u8>>,
}

thread_local! {
    static INSIDE: Cell<bool> = const { Cell::new(false) };
    static NOW_NS: Cell<u64> = const { Cell::new(0) };
    /// Offset of the running node's wall clock, in milliseconds.
    static WALL_OFFSET_MS: Cell<i64> = const { Cell::new(0) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    /// Set when a runtime would block. Holds the time of its next timer, if it has one.
    static IDLE: Cell<Option<Option<u64>>> = const { Cell::new(None) };
    static SLICE: RefCell<Option<Waker>> = const { RefCell::new(None) };
    /// Keyed by path. Strings are much cheaper to compare than `PathBuf`s.
    static SYNCED: RefCell<BTreeMap<OsString, Synced>> = const { RefCell::new(BTreeMap::new()) };
    /// Number of WAL fsyncs so far.
    static SYNCS: Cell<u64> = const { Cell::new(0) };
    /// One in N WAL fsyncs is skipped. 0 disables this.
    static SKIP_ONE_IN: Cell<u64> = const { Cell::new(0) };
    /// Whether the next WAL fsync fails.
    static FAIL_NEXT: Cell<bool> = const { Cell::new(false) };
    /// For each file with a failed fsync, the offset from which its data is readable but not durable.
    static UNSTORED: RefCell<BTreeMap<PathBuf, u64>> = const { RefCell::new(BTreeMap::new()) };
    /// Whether rewriting such data has no effect. Used by a planted bug.
    static IGNORE_REWRITES: Cell<bool> = const { Cell::new(false) };
    /// Number of random bytes generated so far.
    static DRAWN: Cell<u64> = const { Cell::new(0) };
}

/// Whether this process runs a simulation.
static SIMULATES: AtomicBool = AtomicBool::new(false);

/// SplitMix64.
pub fn mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// Makes the current thread the simulation thread. The thread must be new.
pub fn enter(seed: u64) {
    RANDOM.set(seed ^ 0x005E_ED0F_0571_0000);
    NOW_NS.set(0);
    INSIDE.set(true);
    SIMULATES.store(true, Ordering::Relaxed);
    mainstem::base::blocking::run_in_place_on_this_thread();
}

/// Returns whether the current thread is the simulation thread.
pub fn is_inside() -> bool {
    INSIDE.get()
}

/// Makes the kernel kill this process after `seconds` of CPU time. Simulated timeouts cannot end a busy loop, because
/// the simulated time stands still while a node runs.
pub fn limit_cpu_time(seconds: u64) {
    let limit = libc::rlimit {
        rlim_cur: seconds,
        rlim_max: seconds,
    };
    // SAFETY: `limit` is a valid local. The call fails only if a lower limit is already in effect.
    unsafe { libc::setrlimit(libc::RLIMIT_CPU, &raw const limit) };
}

/// Sets the simulated time, in nanoseconds since the start.
pub fn set_now(now_ns: u64) {
    NOW_NS.set(now_ns);
}

/// Returns the simulated time, in nanoseconds since the start.
pub fn now() -> u64 {
    NOW_NS.get()
}

/// Sets the error of the wall clock, for the node that runs next.
pub fn set_wall_offset_ms(offset: i64) {
    WALL_OFFSET_MS.set(offset);
}

/// Makes the simulated disk skip one in `n` WAL fsyncs.
pub fn skip_one_sync_in(n: u64) {
    SKIP_ONE_IN.set(n);
}

/// Sets whether the next WAL fsync fails, and returns whether a failure was still pending.
///
/// As on Linux, the affected data stays readable until a power failure, and a later fsync persists it only if it is
/// rewritten.
pub fn fail_next_sync(fails: bool) -> bool {
    FAIL_NEXT.replace(fails)
}

/// Plants a bug in which data from a failed fsync is not rewritten.
pub fn ignore_rewrites() {
    IGNORE_REWRITES.set(true);
}

/// Removes and returns the files under `dir` that end in data from a failed fsync, with the offset of that data.
pub fn take_unstored(dir: &Path) -> Vec<(PathBuf, u64)> {
    UNSTORED.with_borrow_mut(|all| {
        let here: Vec<PathBuf> = all.keys().filter(|path| path.starts_with(dir)).cloned().collect();
        here.iter().filter_map(|path| all.remove_entry(path)).collect()
    })
}

/// Returns the number of random bytes generated so far.
pub fn drawn() -> u64 {
    DRAWN.get()
}

/// Returns the number of WAL fsyncs so far.
pub fn syncs() -> u64 {
    SYNCS.get()
}

/// Returns the synced part of a file, which is empty if the file was never synced.
pub fn synced(path: &Path) -> Synced {
    SYNCED.with_borrow(|all| all.get(path.as_os_str()).cloned().unwrap_or_default())
}

/// Records the synced part of a file.
pub fn record_synced(path: &Path, synced: Synced) {
    SYNCED.with_borrow_mut(|all| drop(all.insert(path.into(), synced)));
}

/// Completes when all tasks of the runtime are blocked. Yields the time of the next timer in nanoseconds, if there is
/// one.
pub struct UntilIdle;

impl Future for UntilIdle {
    type Output = Option<u64>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<u64>> {
        match IDLE.take() {
            Some(until) => {
                SLICE.set(None);
                Poll::Ready(until)
            }
            None => {
                SLICE.set(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}

fn put_time(out: *mut libc::timespec, seconds: u64, nanos: u64) {
    // SAFETY: the caller of `clock_gettime` passes a valid pointer.
    unsafe {
        (*out).tv_sec = seconds as libc::time_t;
        (*out).tv_nsec = nanos as c_long;
    }
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, out: *mut libc::timespec) -> c_int {
    let base = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => WALL_S,
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_MONOTONIC_RAW | libc::CLOCK_BOOTTIME => {
            MONOTONIC_S
        }
        _ => 0,
    };
    if base == 0 || !INSIDE.get() {
        // SAFETY: forwards the caller's arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock as c_long, out) } as c_int;
    }
    let offset_ms = if base == WALL_S { WALL_OFFSET_MS.get() } else { 0 };
    let now = (base * 1_000_000_000 + NOW_NS.get()).saturating_add_signed(offset_ms * 1_000_000);
    put_time(out, now / 1_000_000_000, now % 1_000_000_000);
    0
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: libc::c_uint) -> isize {
    if !INSIDE.get() {
        // SAFETY: forwards the caller's arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    }
    DRAWN.set(DRAWN.get() + len as u64);
    let mut state = RANDOM.get();
    for at in 0..len {
        let byte = (mix(&mut state) >> 32) as u8;
        // SAFETY: the caller passes a buffer of `len` bytes.
        unsafe { buffer.cast::<u8>().add(at).write(byte) };
    }
    RANDOM.set(state);
    len as isize
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn epoll_wait(epoll: c_int, events: *mut libc::epoll_event, max: c_int, timeout: c_int) -> c_int {
    if !INSIDE.get() {
        let [epoll, max, timeout] = [epoll, max, timeout].map(c_long::from);
        // SAFETY: forwards the caller's arguments to the system call.
        return unsafe { libc::syscall(libc::SYS_epoll_wait, epoll, events, max, timeout) } as c_int;
    }
    // SAFETY: the caller passes space for `max` events.
    let ready = super::sockets::take_events(unsafe { std::slice::from_raw_parts_mut(events, max as usize) });
    if ready > 0 || timeout == 0 {
        return ready as c_int;
    }
    // The runtime is idle until the timeout, so return control to the simulation.
    let until = u64::try_from(timeout).ok().map(|ms| NOW_NS.get() + ms * 1_000_000);
    IDLE.set(Some(until));
    let slice = SLICE.with_borrow(Clone::clone);
    if let Some(waker) = slice {
        waker.wake();
    }
    0
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, data: *const c_void, len: usize) -> isize {
    // A runtime is woken by an 8-byte write to an eventfd. Discard those writes: a simulated runtime never blocks, and
    // checks its task queues before it becomes idle.
    if len == 8 && SIMULATES.load(Ordering::Relaxed) && is_eventfd(fd) {
        return 8;
    }
    // SAFETY: forwards the caller's arguments to the system call.
    unsafe { libc::syscall(libc::SYS_write, c_long::from(fd), data, len) as isize }
}

/// Skips the preallocation of files. The stores are in memory, where it would clear megabytes at every start of a node.
///
/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fallocate(fd: c_int, mode: c_int, at: libc::off_t, len: libc::off_t) -> c_int {
    if mode == libc::FALLOC_FL_KEEP_SIZE && SIMULATES.load(Ordering::Relaxed) {
        return 0;
    }
    // SAFETY: forwards the caller's arguments to the system call.
    unsafe { libc::syscall(libc::SYS_fallocate, c_long::from(fd), c_long::from(mode), at, len) as c_int }
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(fd: c_int, data: *const c_void, len: usize, at: i64) -> isize {
    if INSIDE.get() && !IGNORE_REWRITES.get() && UNSTORED.with_borrow(|all| !all.is_empty()) {
        record_rewrite(fd, at as u64, len as u64);
    }
    // SAFETY: forwards the caller's arguments to the system call.
    unsafe { libc::syscall(libc::SYS_pwrite64, c_long::from(fd), data, len, at) as isize }
}

fn record_rewrite(fd: c_int, at: u64, len: u64) {
    let Ok(path) = path_of(fd) else { return };
    let end = std::fs::metadata(&path).map_or(0, |m| m.len());
    UNSTORED.with_borrow_mut(|all| match all.get_mut(&*path) {
        Some(from) if at <= *from && at + len >= end => drop(all.remove(&*path)),
        Some(from) if at <= *from => *from = (*from).max(at + len),
        Some(_) | None => {}
    });
}

/// Records an fsync. Returns `false` if it fails.
fn record_sync(fd: c_int) -> bool {
    let Ok(path) = path_of(fd) else {
        return true;
    };
    let is_wal = is_wal(&path);
    if is_wal && SKIP_ONE_IN.get() > 0 {
        let mut state = RANDOM.get();
        let skipped = mix(&mut state).is_multiple_of(SKIP_ONE_IN.get());
        RANDOM.set(state);
        if skipped {
            return true;
        }
    }
    if is_wal && FAIL_NEXT.take() {
        UNSTORED.with_borrow_mut(|all| all.insert(path.to_path_buf(), synced(&path).len));
        return false;
    }
    SYNCS.set(SYNCS.get() + u64::from(is_wal));
    let is_witness = path.file_name().is_some_and(|n| n.as_bytes() == b"witness");
    if is_wal || is_witness {
        // SAFETY: the descriptor is open during the fsync, and `ManuallyDrop` leaves it open.
        let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd) });
        // RocksDB's file offset excludes the zeros that the store appends ahead of it.
        let offset = std::io::Seek::stream_position(&mut &*file)
            .ok()
            .filter(|offset| *offset > 0);
        let len = offset.unwrap_or_else(|| file.metadata().map_or(0, |m| m.len()));
        let len = UNSTORED.with_borrow(|all| all.get(&*path).map_or(len, |from| len.min(*from)));
        let content = is_witness.then(|| std::fs::read(&path).unwrap_or_default());
        record_synced(&path, Synced { len, content });
    }
    true
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    if !INSIDE.get() {
        // SAFETY: forwards the caller's argument to the system call.
        return unsafe { libc::syscall(libc::SYS_fdatasync, c_long::from(fd)) } as c_int;
    }
    sync_result(record_sync(fd))
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    if !INSIDE.get() {
        // SAFETY: forwards the caller's argument to the system call.
        return unsafe { libc::syscall(libc::SYS_fsync, c_long::from(fd)) } as c_int;
    }
    sync_result(record_sync(fd))
}

fn sync_result(synced: bool) -> c_int {
    if synced { 0 } else { super::sockets::fail(libc::EIO) }
}

/// Fails, so that a node that would restart its process exits instead. The simulation then starts it again.
///
/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn execvp(file: *const libc::c_char, argv: *const *const libc::c_char) -> c_int {
    if INSIDE.get() {
        return super::sockets::fail(libc::ENOSYS);
    }
    unsafe extern "C" {
        static environ: *const *const libc::c_char;
    }
    // SAFETY: forwards the caller's arguments, and the environment of the process.
    unsafe { libc::execvpe(file, argv.cast(), environ.cast()) }
}

/// Overwrites a file from its beginning.
pub fn overwrite(path: &Path, content: &[u8]) -> std::io::Result<()> {
    std::fs::OpenOptions::new()
        .write(true)
        .open(path)?
        .write_all_at(content, 0)
}

/// Reports a constant 16 GiB of free space. The real amount depends on other processes, and would affect log purges
/// and the size of node reports.
///
/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn statvfs(_path: *const libc::c_char, out: *mut libc::statvfs) -> c_int {
    // SAFETY: the caller passes a valid pointer, and the structure consists of integers.
    let out = unsafe {
        out.write_bytes(0, 1);
        &mut *out
    };
    (out.f_bsize, out.f_frsize) = (4096, 4096);
    (out.f_blocks, out.f_bfree, out.f_bavail) = (4 << 20, 4 << 20, 4 << 20);
    0
}
