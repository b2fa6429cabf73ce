//! Handling of SIGINT and SIGTERM.

use std::future::pending;

use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopSignal {
    Interrupt,
    Terminate,
}

/// Listens for SIGINT and SIGTERM, except for a signal that was ignored when the process started.
#[derive(Debug)]
pub(super) struct Signals {
    interrupts: Option<Signal>,
    terminations: Option<Signal>,
}

impl Signals {
    pub(super) fn watch() -> std::io::Result<Self> {
        let watched = |kind| (!is_ignored(kind)).then(|| signal(kind)).transpose();
        Ok(Self {
            interrupts: watched(SignalKind::interrupt())?,
            terminations: watched(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> StopSignal {
        tokio::select! {
            () = receive(&mut self.interrupts) => StopSignal::Interrupt,
            () = receive(&mut self.terminations) => StopSignal::Terminate,
        }
    }
}

async fn receive(signal: &mut Option<Signal>) {
    let Some(signal) = signal else { return pending().await };
    if signal.recv().await.is_none() {
        pending().await
    }
}

/// Returns whether the process inherited a signal as ignored, such as SIGINT in a script's background job.
#[allow(unsafe_code)]
fn is_ignored(kind: SignalKind) -> bool {
    // SAFETY: all zeros is a valid `sigaction`. Without a new action, the call only writes the current one to `action`.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(kind.as_raw_value(), std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Sends a signal to the process group that a child leads. A group that no longer exists is ignored.
pub(crate) fn signal_group(child: Option<u32>, signal: rustix::process::Signal) {
    if let Some(group) = child.and_then(|id| rustix::process::Pid::from_raw(id.try_into().ok()?)) {
        let _ = rustix::process::kill_process_group(group, signal);
    }
}
