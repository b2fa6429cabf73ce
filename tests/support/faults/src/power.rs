//! Simulates a power failure: decides what is lost, freezes all other threads, reverts the files, and kills the
//! process.
//!
//! All allocation happens before the other threads are frozen, because one of them may hold the allocator's lock. The
//! global lock is held throughout, so no watched write can start. An fsync in progress never returns, so it cannot lead
//! to an acknowledgement.

use std::ffi::CString;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU32, Ordering};

use libc::{c_int, c_long};

use crate::journal::Fix;
use crate::names::Undo;
use crate::rng::Rng;
use crate::world::{WorldGuard, stat_fd};
use crate::{paths, real};

enum Step {
    Write(c_int, u64, Vec<u8>),
    Size(c_int, u64),
    Rename(CString, CString),
    Unlink(CString),
    MakeDir(CString),
}

pub fn fail(world: WorldGuard, seed: u64, step: u64) -> ! {
    let mut rng = Rng::new(seed);
    let mut steps = Vec::new();
    let mut report = format!("faults: power failure, seed {seed}, step {step}\n");
    for t in world.files.values().filter(|t| t.shadow >= 0 && !t.journal.is_clean()) {
        let size = stat_fd(t.shadow).map_or(0, |s| s.st_size as u64);
        let o = t.journal.power_failure(size, &mut rng);
        let _ = writeln!(
            report,
            "faults:   {}: {}, {} of {} blocks lost, {size} bytes before, {} after",
            t.path.display(),
            o.what,
            o.blocks_lost,
            o.blocks,
            o.size
        );
        for fix in o.fixes {
            steps.push(match fix {
                Fix::Write(at, bytes) => Step::Write(t.shadow, at, bytes),
                Fix::Size(n) => Step::Size(t.shadow, n),
            });
        }
    }
    // The outcome of earlier failed fsyncs is now final, so delete their records.
    let failures = world.files.values().filter_map(|t| t.failures.as_ref());
    steps.extend(failures.map(|file| Step::Unlink(paths::c(file))));
    let (undo, dirs) = world.names.power_failure(&mut rng);
    for (dir, lost, of) in dirs {
        let _ = writeln!(report, "faults:   {}: {lost} of {of} names lost", dir.display());
    }
    for (i, u) in undo.iter().enumerate() {
        let _ = writeln!(report, "faults:     {u:?}");
        steps.push(match u {
            Undo::Rename(from, to) => Step::Rename(paths::c(from), paths::c(to)),
            Undo::Unlink(path) => Step::Unlink(paths::c(path)),
            Undo::MakeDir(path) => Step::MakeDir(paths::c(path)),
            Undo::MoveAway(path) => Step::Rename(
                paths::c(path),
                paths::c(&world.side.join(format!("never-was-{seed}-{i}"))),
            ),
        });
    }
    stop_others();
    // SAFETY: buffers and paths are ours and live; the process ends here.
    unsafe {
        for step in &steps {
            match step {
                Step::Write(fd, at, bytes) => {
                    let mut done = 0;
                    while done < bytes.len() {
                        let rest = &bytes[done..];
                        match real::pwrite(*fd, rest.as_ptr().cast(), rest.len(), (*at as usize + done) as i64) {
                            n if n > 0 => done += n as usize,
                            _ => break,
                        }
                    }
                }
                Step::Size(fd, n) => drop(real::ftruncate(*fd, *n as i64)),
                Step::Rename(from, to) => {
                    real::renameat2(libc::AT_FDCWD, from.as_ptr(), libc::AT_FDCWD, to.as_ptr(), 0);
                }
                Step::Unlink(path) => drop(real::unlinkat(libc::AT_FDCWD, path.as_ptr(), 0)),
                Step::MakeDir(path) => drop(real::mkdirat(libc::AT_FDCWD, path.as_ptr(), 0o755)),
            }
        }
        real::write(2, report.as_ptr().cast(), report.len());
        loop {
            libc::kill(libc::getpid(), libc::SIGKILL);
        }
    }
}

static STOPPED: AtomicU32 = AtomicU32::new(0);

extern "C" fn freeze_thread(_: c_int) {
    STOPPED.fetch_add(1, Ordering::SeqCst);
    loop {
        // SAFETY: takes no arguments.
        unsafe { libc::pause() };
    }
}

/// Permanently freezes every other thread of the process. Does not allocate.
fn stop_others() {
    const THREADS: usize = 4096;
    let signal = libc::SIGRTMAX() - 1;
    let mut signalled = [0i32; THREADS];
    let mut count = 0;
    // SAFETY: plain system calls on our own buffers; the directory entries are read within the length returned.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = freeze_thread as *const () as usize;
        libc::sigfillset(&mut action.sa_mask);
        libc::sigaction(signal, &action, std::ptr::null_mut());
        let (pid, me) = (libc::getpid(), libc::gettid());
        // A thread may spawn another during the scan, so repeat until no new thread is found.
        for _ in 0..8 {
            let before = count;
            let dir = real::openat(
                libc::AT_FDCWD,
                c"/proc/self/task".as_ptr(),
                libc::O_RDONLY | libc::O_DIRECTORY,
                0,
            );
            let mut buf = [0u64; 2048];
            loop {
                let bytes = std::mem::size_of_val(&buf);
                let n = real::syscall(
                    libc::SYS_getdents64,
                    dir as usize,
                    buf.as_mut_ptr() as usize,
                    bytes,
                    0,
                    0,
                    0,
                );
                if n <= 0 {
                    break;
                }
                let mut at = 0;
                while (at as c_long) < n {
                    let entry = buf.as_ptr().cast::<u8>().add(at);
                    let length = entry.add(16).cast::<u16>().read_unaligned();
                    let tid = number(entry.add(19));
                    at += length as usize;
                    if tid > 0 && tid != me && count < THREADS && !signalled[..count].contains(&tid) {
                        signalled[count] = tid;
                        count += 1;
                        real::syscall(libc::SYS_tgkill, pid as usize, tid as usize, signal as usize, 0, 0, 0);
                    }
                }
            }
            real::close(dir);
            // Wait only briefly, because the allocator's threads block all signals. They write no files.
            for _ in 0..50 {
                if STOPPED.load(Ordering::SeqCst) as usize >= count {
                    break;
                }
                let ms = libc::timespec {
                    tv_sec: 0,
                    tv_nsec: 1_000_000,
                };
                real::clock_nanosleep(libc::CLOCK_MONOTONIC, 0, &ms, std::ptr::null_mut());
            }
            if count == before {
                break;
            }
        }
    }
}

/// # Safety
/// `text` is NUL-terminated.
unsafe fn number(mut text: *const u8) -> i32 {
    let mut n = 0i32;
    // SAFETY: guaranteed by the caller.
    unsafe {
        while (*text).is_ascii_digit() {
            n = n * 10 + i32::from(*text - b'0');
            text = text.add(1);
        }
    }
    n
}
