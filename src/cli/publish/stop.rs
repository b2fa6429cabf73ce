//! Conditions that stop an import early: a signal, or a timeout while the stream is at its limit of remembered message
//! IDs.

use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::ledger::Ledger;
use crate::client::model::micros;
use crate::client::{ClientError, Publisher};
use crate::failure::{Exit, Failure};
use crate::signals::{Signals, StopSignal};
use crate::units::show_duration_us;

/// Time to wait for outstanding acks after a signal.
pub(super) const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) enum StopCause {
    Interrupted,
    Terminated,
    /// No message was stored for longer than `--retry-for`, because the stream's message ID limit is reached.
    Stuck(ClientError, Duration),
}

impl StopCause {
    pub(super) fn timeout(&self) -> Duration {
        match self {
            StopCause::Interrupted | StopCause::Terminated => FINAL_ACK_TIMEOUT,
            StopCause::Stuck(..) => Duration::ZERO,
        }
    }

    pub(super) fn failure(self) -> Failure {
        match self {
            StopCause::Interrupted => Failure::new(Exit::Interrupted, "stopped by SIGINT"),
            StopCause::Terminated => Failure::new(Exit::Terminated, "stopped by SIGTERM"),
            StopCause::Stuck(reason, bound) => Failure::from(reason).context(format!(
                "no progress within --retry-for {}",
                show_duration_us(micros(bound))
            )),
        }
    }
}

/// Watches for the conditions that stop an import.
#[derive(Debug)]
pub(super) struct StopWatcher {
    signals: Signals,
    /// Maximum time without progress while the stream's message ID limit is reached. The publisher itself would wait
    /// indefinitely.
    ids_bound: Option<Duration>,
}

impl StopWatcher {
    pub(super) fn watch(ids_bound: Option<Duration>) -> std::io::Result<Self> {
        Ok(StopWatcher {
            signals: Signals::watch()?,
            ids_bound: ids_bound.filter(|bound| !bound.is_zero()),
        })
    }

    /// Waits until the import must stop.
    pub(super) async fn next(&mut self, ledger: &Ledger, publisher: &Publisher) -> StopCause {
        tokio::select! {
            ask = self.signals.next() => match ask {
                StopSignal::Interrupt => StopCause::Interrupted,
                StopSignal::Terminate => StopCause::Terminated,
            },
            cause = stuck(self.ids_bound, ledger, publisher) => cause,
        }
    }

    /// Waits for the next signal.
    pub(super) async fn signal(&mut self) {
        self.signals.next().await;
    }
}

async fn stuck(bound: Option<Duration>, ledger: &Ledger, publisher: &Publisher) -> StopCause {
    let Some(bound) = bound else { return pending().await };
    let (mut since, mut before) = (Instant::now(), 0);
    loop {
        tokio::time::sleep(POLL_INTERVAL.min(bound)).await;
        let acked = ledger.acked.load(Ordering::Relaxed);
        match ledger.ids_full() {
            Some(reason) if acked == before && acked < publisher.taken() => {
                if since.elapsed() >= bound {
                    return StopCause::Stuck(reason, bound);
                }
            }
            Some(_) | None => (since, before) = (Instant::now(), acked),
        }
    }
}
