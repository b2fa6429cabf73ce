//! Records the earliest time at which the last renewal of each contended lock is known to have been stored.
//!
//! A lease is measured from that moment on the monotonic clock, so no clocks are compared. Losing a record only delays a
//! takeover.

use std::collections::HashMap;
use std::time::Duration;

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
    /// Records that `entry` is at least `age` old. Returns the earliest time at which it is known to have existed.
    pub fn observe(&self, key: &Key, entry: &Entry, age: Duration) -> Instant {
        let (id, renewal) = (id_of(key), (entry.revision, entry.time_us));
        let since = Instant::now().checked_sub(age).unwrap_or_else(Instant::now);
        let mut records = self.0.lock();
        if let Some(known) = records.get_mut(&id).filter(|known| known.renewal == renewal) {
            known.since = known.since.min(since);
            return known.since;
        }
        if records.len() >= RECORDS_MAX {
            records.retain(|_, _| rand::random());
        }
        records.insert(id, Observation { renewal, since });
        since
    }

    pub fn forget(&self, key: &Key) {
        self.0.lock().remove(&id_of(key));
    }
}
