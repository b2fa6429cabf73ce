//! A shard that is recovered from the tier has every offloaded message, and none that was deleted before the last sweep.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstem::service::copying::{Recovered, Recovery, encode_piece};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::outline::SegmentName;
use mainstem_core::wire::outline::description::DeletedRuns;
use mainstem_core::wire::v1::StreamSpec;

use super::backup::{apply, plan};
use super::world::view_of;
use crate::support::copies::Copy;
use crate::support::replica::Replica;

/// A shard's description and swept state.
pub struct Recoverable {
    description: pb::ShardDescription,
    state: pb::SweptState,
    deleted: BTreeSet<u64>,
}

impl Recoverable {
    /// Returns the state that a sweep writes.
    pub fn of(replica: &Replica) -> Self {
        let shard = replica.shard();
        let mut deleted = BTreeSet::from_iter(1..shard.floor().get());
        for (base, offsets) in &replica.store.0.borrow().holes {
            deleted.extend(offsets.iter().map(|offset| base.get() + u64::from(*offset)));
        }
        let mut state = pb::SweptState {
            floor: shard.floor().get(),
            first: shard.offloaded().first,
            end: shard.offloaded().end,
            ..Default::default()
        };
        let mut runs = DeletedRuns::default();
        assert!(deleted.range(state.floor..).all(|sequence| runs.push(*sequence)));
        runs.store_in(&mut state);
        Self {
            description: pb::ShardDescription::default(),
            state,
            deleted,
        }
    }

    /// Updates the description, as an upload does.
    pub fn describe(&mut self, replica: &Replica) {
        self.description.floor = replica.shard().floor().get();
    }

    /// `retained` has the sequence, size and bytes of the shard's messages, of which those in `offloaded` must be restored.
    pub fn check(
        &self,
        objects: &BTreeMap<String, Bytes>,
        retained: &[(u64, u32, Vec<u8>)],
        offloaded: pb::Offloaded,
        context: &str,
    ) {
        let stream = view_of(StreamSpec {
            name: "s".into(),
            subjects: vec!["s.>".into()],
            shards: 1,
            ..Default::default()
        });
        let mut target = Copy::new(pb::ShardConfig {
            limits: Some(Default::default()),
            follows: true,
            ..Default::default()
        });
        // Each segment is a new call, and each call is repeated.
        let mut call = |convert: &dyn Fn(&mut Recovery) -> Recovered| {
            for _ in 0..2 {
                let at = target.positions();
                let last_us = at.last_time.map_or(1, |time| time.get());
                let pieces = convert(&mut Recovery::new(
                    &self.description,
                    &self.state,
                    at.floor.get()..at.tail.get(),
                    last_us,
                ));
                assert!(
                    pieces.is_complete
                        && pieces
                            .missing
                            .iter()
                            .all(|gap| gap.start >= offloaded.end || gap.end <= offloaded.first),
                    "{context}: {:?}",
                    pieces.missing
                );
                let pieces = Vec::from_iter(
                    pieces
                        .contents
                        .into_iter()
                        .map(|content| encode_piece(&stream, 0, content)),
                );
                plan(&target, &stream, &pieces, None)
                    .into_iter()
                    .for_each(|step| apply(&mut target, step));
            }
        };
        for (name, content) in objects {
            let name = SegmentName::parse(name).unwrap();
            call(&|recovery| recovery.add(&name, name.decode(content).unwrap()).unwrap());
        }
        call(&|recovery| recovery.finish(self.state.end));
        let restored = target.store.retained_as(target.positions().floor, |sequence, record| {
            (sequence, record.raw.to_vec())
        });
        let restored = BTreeMap::from_iter(restored);
        for (sequence, _, bytes) in retained {
            let found = restored.get(sequence);
            assert!(
                found.map_or(!(offloaded.first..offloaded.end).contains(sequence), |found| found
                    == bytes),
                "{context}: message {sequence}"
            );
        }
        assert_eq!(
            restored.keys().find(|sequence| self.deleted.contains(sequence)),
            None,
            "{context}"
        );
    }
}
