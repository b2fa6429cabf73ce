//! Detects reads that hang, and releases the requests that wait for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;
use tokio::task::JoinError;

use crate::Groups;
use crate::base::blocking::run_blocking;
use crate::model::GroupId;

/// Counts the reads in progress in two generations, so that a hung read is found even while others are served from caches.
#[derive(Debug, Default)]
pub struct DiskReads {
    generation: AtomicUsize,
    pending: [AtomicUsize; 2],
    /// Notified at every check while the node has a stalled replica.
    pub(super) stalled: Notify,
}

struct PendingRead<'a>(&'a AtomicUsize);

impl Drop for PendingRead<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DiskReads {
    /// Runs `read`, which must take at most about a second on a working disk.
    pub fn track<T>(&self, read: impl FnOnce() -> T) -> T {
        let pending = PendingRead(&self.pending[self.generation.load(Ordering::Relaxed)]);
        pending.0.fetch_add(1, Ordering::Relaxed);
        read()
    }

    /// Starts a new generation. Returns `false` instead if a read from before the current generation is still pending.
    pub(super) fn advance(&self) -> bool {
        let previous = 1 - self.generation.load(Ordering::Relaxed);
        let is_drained = self.pending[previous].load(Ordering::Relaxed) == 0;
        if is_drained {
            self.generation.store(previous, Ordering::Relaxed);
        }
        is_drained
    }
}

/// A read of the local disk did not return.
#[derive(Debug, thiserror::Error)]
pub enum DiskReadError {
    #[error("the disk of this node is stalled")]
    Stalled,
    #[error(transparent)]
    Panicked(#[from] JoinError),
}

impl Groups {
    pub fn disk_reads(&self) -> &Arc<DiskReads> {
        &self.directory().disk_reads
    }

    /// Runs a [tracked](DiskReads::track) read of a group's data on the blocking pool.
    pub async fn read_disk<T: Send + 'static>(
        &self,
        group: GroupId,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, DiskReadError> {
        let reads = self.disk_reads().clone();
        Ok(self
            .await_disk(group, run_blocking(move || reads.track(read)))
            .await??)
    }

    /// Waits for `read`, unless the group's replica is taken out of service first because the disk is stalled.
    pub async fn await_disk<T>(&self, group: GroupId, read: impl Future<Output = T>) -> Result<T, DiskReadError> {
        let mut read = std::pin::pin!(read);
        loop {
            tokio::select! {
                biased;
                done = &mut read => return Ok(done),
                () = self.disk_reads().stalled.notified() => {}
            }
            if !self.is_serving(group) {
                return Err(DiskReadError::Stalled);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completed_reads_do_not_hide_a_hung_read() {
        let reads = DiskReads::default();
        reads.track(|| {
            assert!(reads.advance());
            reads.track(|| ());
            assert!(!reads.advance());
        });
        assert!(reads.advance());
    }
}
