//! A stream that has the writer as a source receives each message once, also from a restore or a successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use mainstem::control::view::StreamView;
use mainstem::gateway::copying::{CopiedBelow, Distributor, Selection, last_origins, position_key};
use mainstem::machine::ItemOutcome;
use mainstem::model::{Sequence, StreamId};
use mainstem_core::wire::ancestor::Ancestor;
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::StreamSource;

use super::backup::Backup;
use super::shard::Contents;
use super::workload::Kind;
use super::world::{mirror_config, view_with_id, writer_config};
use crate::support::copies::Copy;

const ARCHIVE_ID: u128 = 2;
const RESTORED_ID: u128 = 3;
const SUCCESSOR_IDS: [u128; 2] = [4, 5];

/// A stream with one shard that copies one shard of another stream. It stands in for the task that reads a source.
pub struct Destination {
    stream: Arc<StreamView>,
    shard: Copy,
    is_successor: bool,
}

impl Destination {
    fn new(id: u128, is_successor: bool) -> Self {
        let stream = view_with_id(Kind::Stream.spec(), StreamId::new(id));
        Self {
            shard: Copy::unchecked(writer_config(&stream, 0, 0)),
            stream,
            is_successor,
        }
    }

    pub fn archive() -> Self {
        Self::new(ARCHIVE_ID, false)
    }

    fn snapshot(&self) -> Self {
        Self {
            stream: self.stream.clone(),
            shard: self.shard.snapshot(),
            is_successor: self.is_successor,
        }
    }

    fn position(&self, source: StreamId, epoch: u64) -> u64 {
        let key = key_of(source, epoch);
        let positions = self.shard.machine.source_positions();
        let found = positions.iter().find(|stamp| stamp.source == key);
        found.map_or(0, |stamp| stamp.upto)
    }

    fn store(&mut self, source: u64, (from, upto): (u64, u64), batch: bytes::Bytes) {
        let item = pb::PublishItem {
            batch,
            source: Some(pb::SourceStamp { source, from, upto }),
            ..Default::default()
        };
        let outcomes = self.shard.publish(1, vec![item]);
        assert!(!matches!(outcomes[..], [ItemOutcome::Rejected(_)]), "{outcomes:?}");
    }

    /// Copies up to `batches_max` batches of each writer epoch, and stops at the first epoch that is not complete.
    pub fn read(&mut self, id: StreamId, source: &Copy, batches_max: usize) {
        let (stream, settings) = (self.stream.clone(), StreamSource::default());
        let epochs = source.machine.epochs();
        for epoch in epochs.starts() {
            let next = [self.position(id, epoch.mark)];
            let end = epochs.end(epoch.mark).unwrap_or(source.machine.tail().get());
            let predecessor = self.is_successor.then_some((0, epoch.mark));
            let selection = Selection::new(&stream.spec, &settings, (0, 0), predecessor).unwrap();
            let mut distributor = Distributor::new(&stream, id.to_string(), &selection, &next);
            let batches = source
                .chunk(Sequence::new(next[0].max(epoch.start)), usize::MAX)
                .batches;
            let unread = Vec::from_iter(batches.iter().filter(|batch| batch.base < end));
            for batch in unread.iter().take(batches_max) {
                let origins = last_origins(batch).unwrap().into_keys();
                let copied = origins.map(|origin| (origin, vec![self.position(origin.stream, origin.epoch_mark)]));
                let floor = source.machine.floor().get();
                distributor.add(batch, floor, &CopiedBelow::from_iter(copied)).unwrap();
            }
            let upto = unread.get(batches_max).map_or(end, |batch| batch.base);
            let (batches, skipped) = distributor.finish(upto, 0);
            assert!(skipped.is_empty(), "{skipped:?}");
            for batch in batches {
                self.store(key_of(id, epoch.mark), (batch.from, batch.upto), batch.batch);
            }
            if upto < end {
                return;
            }
        }
    }

    /// Reads the rest of `source`, and checks that the destination has the `required` messages, and no message twice.
    fn check_rest(mut self, id: StreamId, source: &Copy, required: &Contents) {
        self.read(id, source, usize::MAX);
        let mut payloads = BTreeSet::new();
        for (sequence, content) in self.shard.contents() {
            assert!(payloads.insert(content.payload), "copy {sequence} is a duplicate");
        }
        for (sequence, content) in required {
            assert!(payloads.contains(&content.payload), "message {sequence} is not copied");
        }
    }

    /// Checks that the destination can continue in the writer, in its successor, and in the successor of that.
    pub fn check_successors(&self, mut id: StreamId, writer: &Copy, required: &Contents) {
        self.snapshot().check_rest(id, writer, required);
        let mut source = writer.snapshot();
        for successor_id in SUCCESSOR_IDS {
            let mut successor = Self::new(successor_id, true);
            successor.read(id, &source, usize::MAX);
            let messages = |copy: &Copy| Vec::from_iter(copy.contents().into_values());
            assert!(
                messages(&successor.shard) == messages(writer),
                "the successor has other messages"
            );
            (id, source) = (successor.stream.id, successor.shard);
            self.snapshot().check_rest(id, &source, required);
        }
    }

    /// Checks that the destination can continue in a restore of `backup`, which was taken from `writer`.
    pub fn check_restore(&self, stream: &StreamView, writer: &Copy, backup: &Backup, required: &Contents) {
        let view = view_with_id(stream.spec.clone(), StreamId::new(RESTORED_ID));
        let mut restored = Copy::unchecked(mirror_config(&view, 0));
        backup.restore(&mut restored, &view);
        let ancestor = Ancestor::find(view.id, &restored.machine.source_positions()).unwrap();
        let mut destination = self.snapshot();
        // A restore records only the last writer epoch, so a destination that has not reached it starts again.
        while destination.position(stream.id, ancestor.epoch_mark) == 0 {
            destination.read(stream.id, writer, 1);
        }
        let upto = destination
            .position(ancestor.stream, ancestor.epoch_mark)
            .min(ancestor.tail);
        for (mark, end) in restored.machine.epochs().restored_ends() {
            destination.store(key_of(view.id, mark), (0, upto.min(end)), Default::default());
        }
        destination.check_rest(view.id, &restored, required);
    }
}

fn key_of(source: StreamId, epoch: u64) -> u64 {
    position_key(&source.to_string(), 0, &StreamSource::default(), epoch)
}
