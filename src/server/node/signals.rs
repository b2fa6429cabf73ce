//! Signal handling. SIGTERM, SIGINT and SIGQUIT stop a node, starting with a drain. SIGHUP reloads its certificates.
//! Other signals are ignored.

use std::fs::File;
use std::future::pending;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Time to wait after SIGHUP before checking again whether the terminal has closed. A shell sends SIGHUP shortly before
/// its terminal disappears.
const TERMINAL_CLOSE_DELAY: Duration = Duration::from_secs(1);

/// Signals that the node ignores, although they terminate a process by default. SIGHUP must be first, because
/// [`ignore_others`] reports whether the first signal was already ignored.
const IGNORED: [i32; 9] = [
    libc::SIGHUP,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGVTALRM,
    libc::SIGIO,
    libc::SIGPWR,
    // If this signal is ignored, a write that exceeds the file size limit returns an error.
    libc::SIGXFSZ,
    libc::SIGXCPU,
];

/// Ignores the signals in [`IGNORED`]. Call this first; a handler that is installed later still receives its signal.
/// Returns whether SIGHUP was already ignored, as under `nohup`, in which case the process should outlive its terminal.
// There is no safe wrapper in `std`.
#[allow(unsafe_code)]
pub fn ignore_others() -> bool {
    // SAFETY: `SIG_IGN` installs no handler, and the call takes no pointers.
    let before = IGNORED.map(|number| unsafe { libc::signal(number, libc::SIG_IGN) });
    before[0] == libc::SIG_IGN
}

/// Listens for the signals that stop the process.
pub struct StopSignals {
    signals: [Signal; 3],
    terminal: Option<Terminal>,
}

impl StopSignals {
    /// Installs the handlers. If `with_terminal` is set, closing the controlling terminal also counts as a signal.
    pub fn watch(with_terminal: bool) -> std::io::Result<Self> {
        let signals = [
            signal(SignalKind::terminate())?,
            signal(SignalKind::interrupt())?,
            signal(SignalKind::quit())?,
        ];
        let terminal = if with_terminal && has_terminal() {
            Some(Terminal {
                hangups: signal(SignalKind::hangup())?,
            })
        } else {
            None
        };
        Ok(Self { signals, terminal })
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) {
        let [term, int, quit] = &mut self.signals;
        let closed = async {
            match &mut self.terminal {
                Some(terminal) => terminal.closed().await,
                None => pending().await,
            }
        };
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
            _ = quit.recv() => {}
            () = closed => {}
        }
    }
}

struct Terminal {
    hangups: Signal,
}

impl Terminal {
    async fn closed(&mut self) {
        while self.hangups.recv().await.is_some() {
            if has_terminal() {
                tokio::time::sleep(TERMINAL_CLOSE_DELAY).await;
            }
            if !has_terminal() {
                return;
            }
        }
        pending().await
    }
}

/// Returns whether the process has an open controlling terminal.
fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}
