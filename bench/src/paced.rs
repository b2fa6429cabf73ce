//! Loads at a fixed rate, and a control for stalls of the disk that all servers share.

use std::io::Write as _;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures_util::future::BoxFuture;
use hdrhistogram::Histogram;

use crate::compare::RunResult;
use crate::lab::{Lab, millis};

const CONTROL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts a call, given its number.
pub type Call = Box<dyn FnMut(u64) -> BoxFuture<'static, Result<()>> + Send>;

/// Starts `per_second` calls, and returns their latencies after the warm-up, in microseconds. A latency starts at the planned
/// time, so it includes any delay from backpressure.
pub async fn at_rate(lab: &Lab, per_second: u32, mut call: Call) -> Result<Histogram<u64>> {
    let (warmup, duration, runtime) = (lab.warmup, lab.warmup + lab.measure, tokio::runtime::Handle::current());
    // The runtime's timers fire up to 2 ms late, which would count as latency.
    let calls = tokio::task::spawn_blocking(move || {
        let start = Instant::now();
        let planned = (0..).map(|number| (number, Duration::from_secs(number) / per_second));
        let started = planned.take_while(|(_, due)| *due < duration).map(|(number, due)| {
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            let call = call(number);
            runtime.spawn(async move { call.await.map(|()| (due, start.elapsed() - due)) })
        });
        Vec::from_iter(started)
    });
    let mut times = Histogram::new(3)?;
    for call in calls.await? {
        let (due, latency) = call.await??;
        if due >= warmup {
            times.record(u64::try_from(latency.as_micros())?)?;
        }
    }
    Ok(times)
}

/// Fsyncs a file of its own. If that stalls too, the servers did not cause a high latency.
pub struct DiskControl {
    in_use: Arc<()>,
    longest: JoinHandle<std::io::Result<Duration>>,
}

impl DiskControl {
    /// Returns `None` if the servers' fsyncs do not reach the disk.
    pub fn start(lab: &Lab) -> Result<Option<Self>> {
        if lab.fsync().is_some() {
            return Ok(None);
        }
        let (mut file, in_use) = (tempfile::tempfile_in(lab.scratch())?, Arc::new(()));
        let owner = Arc::downgrade(&in_use);
        let longest = std::thread::spawn(move || {
            let mut longest = Duration::ZERO;
            while owner.strong_count() > 0 {
                let begin = Instant::now();
                file.write_all(&[0; 512])?;
                file.sync_data()?;
                longest = longest.max(begin.elapsed());
                std::thread::sleep(CONTROL_INTERVAL);
            }
            Ok(longest)
        });
        Ok(Some(Self { in_use, longest }))
    }

    /// Adds the longest fsync to a result, as the extra value `disk-stall`.
    pub fn finish(self, result: &mut RunResult) -> Result<()> {
        drop(self.in_use);
        let longest = self.longest.join().map_err(|_| anyhow!("the control has panicked"))??;
        result.extra.insert("disk-stall", millis(longest));
        Ok(())
    }
}
