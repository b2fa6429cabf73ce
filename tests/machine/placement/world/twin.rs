//! A second catalog replica that applies the same commands and restarts periodically.

use mainstem::machine::{MetaMachine, MetaOutcome};
use mainstem_core::wire::internal::v1 as pb;

use crate::support::Store;
use crate::support::catalog::load;

#[derive(Default)]
pub struct Twin {
    machine: MetaMachine,
    store: Store,
    applied: u64,
}

impl Twin {
    /// Applies a command that the first replica has applied, and checks that the outcome and the writes are equal.
    pub fn follow(&mut self, command: &pb::MetaCommand, outcome: &MetaOutcome, first: &Store) {
        self.applied += 1;
        if self.applied.is_multiple_of(7) {
            self.machine = load(&self.store);
        }
        let found = self.machine.apply(&mut self.store, command).unwrap();
        assert_eq!(found, *outcome);
        assert_eq!(self.store.0.borrow().writes, first.0.borrow().writes);
        self.store.0.borrow_mut().writes.clear();
    }
}
