//! The background tasks that keep the clock file and the store's alarms up to date.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::base::blocking::run_blocking;
use crate::base::clock::Corrections;
use crate::base::{AlarmKind, Alarms, Clock};
use crate::storage::{ClockFile, Store, load_past, store_past};

/// Interval between checks of the store's health.
pub(super) const STORE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the current time is written to the clock file.
const CLOCK_FILE_INTERVAL: Duration = Duration::from_secs(10);

/// Writes the current time to the clock file, and returns a task that keeps the file up to date. The next start
/// compares the wall clock with that time, to detect a clock that is far off.
pub(super) fn start_clock_file(
    store: &Store,
    clock: Clock,
    token: CancellationToken,
) -> std::io::Result<impl Future<Output = ()> + Send + 'static> {
    let dir = store.options().dir.clone();
    let mut file = ClockFile::open(&dir)?;
    let mut written = load_past(&dir);
    let mut record = move |time_us: u64, past: Corrections| -> std::io::Result<()> {
        file.record(time_us)?;
        if past != written {
            store_past(&dir, &past)?;
            written = past;
        }
        Ok(())
    };
    record(clock.now_us(), clock.corrections())?;
    Ok(async move {
        let mut tick = tokio::time::interval(CLOCK_FILE_INTERVAL);
        let mut states = clock.watch();
        loop {
            tokio::select! {
                () = token.cancelled() => break,
                _ = tick.tick() => {}
                _ = states.changed() => {}
            }
            let (time_us, past) = (clock.now_us(), clock.corrections());
            let recorded = run_blocking(move || {
                let result = record(time_us, past);
                (record, result)
            });
            match recorded.await {
                Ok((back, result)) => {
                    record = back;
                    if let Err(error) = result {
                        tracing::warn!(%error, "cannot write the clock file");
                    }
                }
                // The runtime is shutting down.
                Err(_) => return,
            }
        }
        let _ = record(clock.now_us(), clock.corrections());
    })
}

/// Raises and clears the alarms about the store.
pub(super) async fn watch_store(store: Arc<Store>, alarms: Alarms, token: CancellationToken) {
    let mut poisoned = store.poisoned();
    let mut tick = tokio::time::interval(STORE_CHECK_INTERVAL);
    loop {
        tokio::select! {
            () = token.cancelled() => return,
            _ = tick.tick() => {}
            _ = poisoned.changed() => {}
        }
        if let Some(poison) = poisoned.borrow_and_update().as_ref() {
            alarms.raise(AlarmKind::Poisoned, poison.to_string());
        }
        if let Some(damage) = store.first_damage() {
            alarms.raise(AlarmKind::Damaged, damage.what);
        }
        let space = store.space();
        if space.low {
            alarms.raise(
                AlarmKind::DiskLow,
                format!(
                    "{} bytes are free, but {} are required: publishes to shards that this node leads are rejected \
                     until space is freed",
                    space.free, space.needed
                ),
            );
        } else {
            alarms.clear(AlarmKind::DiskLow);
        }
    }
}
