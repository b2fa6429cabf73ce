//! The latest applied status of each of a shard's consumers, indexed by ID and by name.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::machine::{ConsumerStatus, ShardMachine};

#[derive(Debug, Default)]
pub(crate) struct ConsumerStatuses {
    by_id: BTreeMap<u64, Arc<ConsumerStatus>>,
    ids: BTreeMap<String, u64>,
}

impl ConsumerStatuses {
    pub fn of(machine: &ShardMachine) -> Self {
        let mut statuses = Self::default();
        machine
            .consumers()
            .for_each(|(_, state)| statuses.insert(state.status()));
        statuses
    }

    pub fn get(&self, id: u64) -> Option<Arc<ConsumerStatus>> {
        self.by_id.get(&id).cloned()
    }

    pub fn all(&self) -> Vec<Arc<ConsumerStatus>> {
        self.by_id.values().cloned().collect()
    }

    pub fn by_name(&self, from: Bound<&str>, max: usize) -> Vec<Arc<ConsumerStatus>> {
        let ids = self.ids.range::<str, _>((from, Bound::Unbounded));
        ids.filter_map(|(_, id)| self.get(*id)).take(max).collect()
    }

    /// Refreshes the status of the consumers that were created, changed or removed by a log entry.
    pub fn update(&mut self, machine: &ShardMachine, changed: &[u64]) {
        for id in changed {
            match machine.consumer(*id) {
                Some(state) => self.insert(state.status()),
                None => self.remove(*id),
            }
        }
    }

    fn insert(&mut self, status: ConsumerStatus) {
        let id = status.consumer.id;
        if !self.by_id.contains_key(&id) {
            self.ids.insert(status.name().to_owned(), id);
        }
        self.by_id.insert(id, Arc::new(status));
    }

    fn remove(&mut self, id: u64) {
        // The same entry may have given the name to a new consumer.
        if let Some(status) = self.by_id.remove(&id)
            && self.ids.get(status.name()) == Some(&id)
        {
            self.ids.remove(status.name());
        }
    }
}
