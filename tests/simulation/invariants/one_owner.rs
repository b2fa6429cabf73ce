//! A replica id belongs permanently to the store on which it first ran. After its data is deleted, it never runs again.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::ReplicaId;

use super::{Verdict, violation};

const NAME: &str = "a replica id has one owner";

#[derive(Default)]
pub struct OneOwner {
    owners: BTreeMap<ReplicaId, u128>,
    gone: BTreeSet<ReplicaId>,
}

impl OneOwner {
    /// Checks that a replica may run on this store.
    pub fn runs(&mut self, replica: ReplicaId, store: u128) -> Verdict {
        if self.gone.contains(&replica) {
            return Err(violation(
                NAME,
                format!("{replica} was removed, and runs again on {store:032x}"),
            ));
        }
        let first = *self.owners.entry(replica).or_insert(store);
        if first == store {
            return Ok(());
        }
        Err(violation(
            NAME,
            format!("{replica} ran on store {first:032x} and runs on {store:032x}"),
        ))
    }

    /// Records that a replica's data, including its votes and acknowledgements, was deleted.
    pub fn record_deleted(&mut self, replica: ReplicaId) {
        self.gone.insert(replica);
    }
}

#[test]
fn replica_id_reuse_is_caught() {
    let (a, b) = (ReplicaId::new(701), ReplicaId::new(702));
    let mut owners = OneOwner::default();
    assert_eq!(owners.runs(a, 1), Ok(()));
    assert_eq!(owners.runs(a, 1), Ok(()));
    assert_eq!(owners.runs(b, 1), Ok(()));
    assert!(owners.runs(a, 2).is_err(), "on another store");
    owners.record_deleted(b);
    assert!(owners.runs(b, 1).is_err(), "after it was removed");
}
