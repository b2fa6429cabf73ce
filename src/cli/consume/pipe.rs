//! Detects when the next command of a pipeline has read the output.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::FileTypeExt as _;
use std::time::{Duration, Instant};

/// A pipe has no event for becoming empty. A fast reader is awaited without sleeping for this long.
const SPIN_TIMEOUT: Duration = Duration::from_micros(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(20);

/// The standard output, if it is a pipe.
pub(super) struct Pipe(File);

impl Pipe {
    pub(super) fn of_stdout() -> io::Result<Option<Self>> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(file.metadata()?.file_type().is_fifo().then_some(Self(file)))
    }

    /// Waits until everything that was written has been read. Fails if the reader closes the pipe before that.
    pub(super) async fn drained(&self) -> io::Result<()> {
        let started = Instant::now();
        loop {
            // In this order, because the reader may read the rest and then exit.
            let is_closed = self.is_closed()?;
            if rustix::io::ioctl_fionread(&self.0)? == 0 {
                return Ok(());
            }
            if is_closed {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            if started.elapsed() < SPIN_TIMEOUT {
                std::thread::yield_now();
            } else {
                tokio::time::sleep((started.elapsed() / 8).min(POLL_INTERVAL_MAX)).await;
            }
        }
    }

    #[allow(unsafe_code)]
    fn is_closed(&self) -> io::Result<bool> {
        let mut pipe = libc::pollfd {
            fd: self.0.as_raw_fd(),
            events: 0,
            revents: 0,
        };
        // SAFETY: the pointer refers to one `pollfd`, and the call does not wait.
        if unsafe { libc::poll(&raw mut pipe, 1, 0) } == -1 {
            let error = io::Error::last_os_error();
            if error.kind() != io::ErrorKind::Interrupted {
                return Err(error);
            }
        }
        Ok(pipe.revents & libc::POLLERR != 0)
    }
}
