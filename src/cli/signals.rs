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
        let ignored = ignored();
        let watched = |kind: SignalKind| {
            let bit = 1 << (kind.as_raw_value() - 1);
            (ignored & bit == 0).then(|| signal(kind)).transpose()
        };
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

/// Returns the bit mask of signals that the process inherited as ignored, such as SIGINT in a script's background job.
/// These signals stay ignored.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0)
}
