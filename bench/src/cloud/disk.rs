//! Replaces the fsyncs of a process with a fixed delay, through a seccomp filter.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::process::Command;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use super::is_readable;

/// Dropping this kills a process that ends with the thread that started it.
pub struct SlowDisk {
    _in_use: Arc<()>,
}

impl SlowDisk {
    /// Starts a process whose fsyncs each take `delay`, and write nothing. Returns its ID.
    pub fn start(mut command: Command, delay: Duration) -> io::Result<(u32, Self)> {
        let in_use = Arc::new(());
        let (owner, (started, result)) = (Arc::downgrade(&in_use), mpsc::channel());
        // A filter applies to the thread that installs it, and to its children.
        std::thread::spawn(move || match intercept_fsyncs() {
            Ok(calls) => {
                let _ = started.send(command.spawn().map(|child| child.id()));
                delay_calls(&calls, delay, &owner);
            }
            Err(error) => drop(started.send(Err(error))),
        });
        Ok((result.recv().map_err(io::Error::other)??, Self { _in_use: in_use }))
    }
}

/// Returns a descriptor that receives the fsyncs of the calling thread and its children.
fn intercept_fsyncs() -> io::Result<OwnedFd> {
    let rule = |code: u32, k: u32, jt: u8| libc::sock_filter {
        code: code as u16,
        jt,
        jf: 0,
        k,
    };
    let jump_if_equal = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    let mut rules = [
        // The number of the system call is at offset 0.
        rule(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        rule(jump_if_equal, libc::SYS_fsync as u32, 2),
        rule(jump_if_equal, libc::SYS_fdatasync as u32, 1),
        rule(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW, 0),
        rule(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_USER_NOTIF, 0),
    ];
    let program = libc::sock_fprog {
        len: rules.len() as u16,
        filter: rules.as_mut_ptr(),
    };
    // Without the second flag, a signal would restart the delay.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: `program` is valid during the call, which returns a new descriptor.
    #[allow(unsafe_code)]
    unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
        match libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            flags,
            &raw const program,
        ) {
            ..0 => Err(io::Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd as i32)),
        }
    }
}

fn delay_calls(calls: &OwnedFd, delay: Duration, owner: &Weak<()>) {
    let mut held = VecDeque::<(Instant, u64)>::new();
    while owner.strong_count() > 0 {
        if is_readable(calls.as_fd(), held.front().map(|(due, _)| *due)) {
            held.extend(receive(calls).map(|id| (Instant::now() + delay, id)));
        }
        let due = held.partition_point(|(due, _)| *due <= Instant::now());
        held.drain(..due).for_each(|(_, id)| succeed(calls, id));
    }
}

/// Returns the ID of the next call, unless its process has been killed.
fn receive(calls: &OwnedFd) -> Option<u64> {
    // SAFETY: the structure consists of integers, and is valid during the call.
    #[allow(unsafe_code)]
    unsafe {
        let mut call: libc::seccomp_notif = std::mem::zeroed();
        (libc::ioctl(calls.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) == 0).then_some(call.id)
    }
}

fn succeed(calls: &OwnedFd, id: u64) {
    let mut response = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: 0,
        flags: 0,
    };
    // SAFETY: the structure is valid during the call.
    #[allow(unsafe_code)]
    unsafe {
        libc::ioctl(calls.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response);
    }
}
