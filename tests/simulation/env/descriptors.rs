//! Identifies the file behind a descriptor.
//!
//! A simulation wakes a runtime or fsyncs a WAL in almost every step, and a lookup in `/proc` costs more than the rest
//! of such a step. The paths of these descriptors are therefore cached until they are closed.
#![allow(unsafe_code)] // Overrides a libc function and makes a raw system call.

use std::path::Path;
use std::sync::Arc;

use libc::{c_int, c_long};
use parking_lot::Mutex;

const EVENTFD: &str = "anon_inode:[eventfd]";

/// Cached paths by descriptor. Higher descriptors are not cached.
static PATHS: [Mutex<Option<Arc<Path>>>; 1024] = [const { Mutex::new(None) }; _];

fn slot(fd: c_int) -> Option<&'static Mutex<Option<Arc<Path>>>> {
    PATHS.get(usize::try_from(fd).ok()?)
}

/// Returns the path of an open file.
pub fn path_of(fd: c_int) -> std::io::Result<Arc<Path>> {
    if let Some(path) = slot(fd).and_then(|slot| slot.lock().clone()) {
        return Ok(path);
    }
    let path: Arc<Path> = std::fs::read_link(format!("/proc/self/fd/{fd}"))?.into();
    // Other files may be renamed while they are open.
    if (is_wal(&path) || path.as_os_str() == EVENTFD)
        && let Some(slot) = slot(fd)
    {
        *slot.lock() = Some(path.clone());
    }
    Ok(path)
}

pub fn is_wal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

pub fn is_eventfd(fd: c_int) -> bool {
    path_of(fd).is_ok_and(|path| path.as_os_str() == EVENTFD)
}

/// # Safety
/// Same contract as the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn close(fd: c_int) -> c_int {
    if let Some(slot) = slot(fd) {
        *slot.lock() = None;
    }
    super::sockets::forget(fd);
    // SAFETY: forwards the caller's argument to the system call.
    unsafe { libc::syscall(libc::SYS_close, c_long::from(fd)) as c_int }
}

#[test]
fn reused_descriptor_has_the_path_of_its_new_file() {
    use std::os::fd::AsRawFd as _;
    let dir = tempfile::tempdir().unwrap();
    for number in 0..10 {
        let name = format!("{number}.log");
        let file = std::fs::File::create(dir.path().join(&name)).unwrap();
        assert!(path_of(file.as_raw_fd()).unwrap().ends_with(name));
    }
}
