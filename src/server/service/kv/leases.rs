//! Records when this node first saw the last renewal of each contended lock.
//!
//! A lease is measured from that moment on the monotonic clock, so no clocks are compared. The record lets several short
//! calls outlast one lease. Losing a record only delays a takeover.

use std::collections::HashMap;

use mainstem_protocol::kv::Entry;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Key;
use crate::broker::namespace_or_default;

/// Maximum number of records. They occupy less than 1 MiB.
const RECORDS_MAX: usize = 10_000;

struct Observation {
    /// The revision and its time. A revision alone can repeat after a restore.
    renewal: (u64, u64),
    since: Instant,
}

#[derive(Default)]
pub(super) struct ObservedLeases(Mutex<HashMap<u128, Observation>>);

fn id_of(key: &Key) -> u128 {
    key.hash_with(namespace_or_default(&key.bucket.namespace))
}

impl ObservedLeases {
    /// Returns when this node first saw `entry`.
    pub fn observe(&self, key: &Key, entry: &Entry) -> Instant {
        let (id, renewal) = (id_of(key), (entry.revision, entry.time_us));
        let mut records = self.0.lock();
        if let Some(known) = records.get(&id).filter(|known| known.renewal == renewal) {
            return known.since;
        }
        if records.len() >= RECORDS_MAX {
            records.retain(|_, _| rand::random());
        }
        let since = Instant::now();
        records.insert(id, Observation { renewal, since });
        since
    }

    pub fn forget(&self, key: &Key) {
        self.0.lock().remove(&id_of(key));
    }
}
