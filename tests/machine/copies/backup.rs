//! Backs up a copy with the real export, and restores it with the real plan of log entries.

use bytes::Bytes;
use futures_util::FutureExt as _;
use mainstem::broker::error::ReadError;
use mainstem::broker::export::{Part, read_excerpt};
use mainstem::control::view::StreamView;
use mainstem::machine::MirrorOutcome;
use mainstem::model::{Sequence, ShardId, StoredBatch};
use mainstem::service::copying::{Export, ExportSource, Planner, Step};
use mainstem::storage::{StorageError, StoredShard};
use mainstem_core::wire::internal::v1 as pb;
use mainstem_core::wire::v1::{BackupPiece, ExportShardRequest};

use crate::support::copies::Copy;
use crate::support::{SHARD, State};

/// Returns few items per read, so that a run has several pieces.
impl StoredShard for State {
    fn record(&self) -> Result<Option<Bytes>, StorageError> {
        Ok(self.shard.clone().map(Bytes::from))
    }

    fn consumer_after(&self, after: u64) -> Result<Option<u64>, StorageError> {
        Ok(self.consumers.keys().map(|(id, _)| *id).find(|id| *id > after))
    }

    fn consumer(&self, id: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let parts = self.consumers.range((id, 0)..=(id, u64::MAX));
        Ok(parts
            .map(|((_, part), record)| (*part, record.clone().into()))
            .collect())
    }

    fn id_blocks(&self) -> Result<Vec<(Sequence, Bytes)>, StorageError> {
        Ok(self.ids.iter().map(|(at, block)| (*at, block.clone().into())).collect())
    }

    fn id_blocks_from(
        &self,
        from: Sequence,
        each: &mut dyn FnMut(Sequence, &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let first = self.ids.range(..=from).next_back().map_or(from, |(at, _)| *at);
        self.ids.range(first..).all(|(at, block)| each(*at, block));
        Ok(())
    }

    fn deletions(&self, from: Sequence, _: usize, _: usize) -> Result<Vec<(Sequence, Vec<u32>)>, StorageError> {
        let page = self.holes.range(from..).take(3);
        Ok(page.map(|(base, offsets)| (*base, offsets.clone())).collect())
    }

    fn batches(&self, from: Sequence, _: usize) -> Result<Vec<(StoredBatch, Vec<u32>)>, StorageError> {
        let page = self.batches.values().filter(|batch| batch.end() > from).take(3);
        let holes = |base| self.holes.get(&base).cloned().unwrap_or_default();
        Ok(page.map(|batch| (batch.clone(), holes(batch.base))).collect())
    }
}

impl ExportSource for Copy {
    fn shard(&self) -> ShardId {
        SHARD
    }

    async fn pin(&self) -> Result<pb::ExportSnapshot, ReadError> {
        Ok(pb::ExportSnapshot::default())
    }

    async fn read(&self, _: pb::ExportSnapshot, part: Option<Part>) -> Result<pb::ShardExcerpt, ReadError> {
        read_excerpt(&*self.store.0.borrow(), part)
    }
}

/// The latest run of a shard's backup. It stands in for the client, and keeps each piece of messages as a segment.
#[derive(Default)]
pub struct Backup {
    segments: Vec<BackupPiece>,
    state: Vec<BackupPiece>,
    continuation: Bytes,
}

impl Backup {
    /// Adds a run, which is incremental if possible.
    pub fn run(&mut self, copy: &Copy, stream: &StreamView) {
        let mut request = ExportShardRequest {
            stream_id: stream.id.to_string(),
            continuation: self.continuation.clone(),
            ..Default::default()
        };
        self.state.clear();
        let done = loop {
            let response = Export::new(copy, stream, 1)
                .run(&request)
                .now_or_never()
                .unwrap()
                .unwrap();
            let range = response.piece.as_ref().and_then(|piece| piece.range);
            if response.start.is_some_and(|start| !start.incremental) || range.is_some_and(|range| range.starts_shard) {
                self.segments.clear();
            }
            match range {
                Some(_) => self.segments.extend(response.piece),
                None => self.state.extend(response.piece),
            }
            match response.done {
                Some(done) => break done,
                None => request.cursor = response.cursor,
            }
        };
        self.segments.retain(|piece| piece.range.unwrap().end > done.floor);
        self.continuation = done.continuation;
    }

    /// Fills a new shard in the order of `Restorer`.
    pub fn restore(&self, target: &mut Copy, stream: &StreamView) {
        upload(target, stream, &self.state, Some(0));
        upload(target, stream, &self.segments, None);
        let messages_end = target.machine.tail();
        upload(target, stream, &self.state, None);
        if target.machine.tail() > messages_end {
            upload(target, stream, &self.state, None);
        }
    }
}

fn upload(target: &mut Copy, stream: &StreamView, pieces: &[BackupPiece], until_us: Option<u64>) {
    for step in plan(target, stream, pieces.iter().map(|piece| &piece.data), until_us) {
        apply(target, step);
    }
}

pub fn plan<'a>(
    target: &Copy,
    stream: &StreamView,
    pieces: impl IntoIterator<Item = &'a Bytes>,
    until_us: Option<u64>,
) -> Vec<Step> {
    let at = target.positions();
    let mut planner = Planner::new(stream, 0, at.floor.get(), at.tail.get(), until_us);
    pieces.into_iter().for_each(|piece| planner.add(piece).unwrap());
    planner.steps
}

pub fn apply(target: &mut Copy, step: Step) {
    match step {
        Step::Consumers(changes) => target.import_consumers(changes),
        Step::Entry(entry) => loop {
            match target.mirror(&entry) {
                MirrorOutcome::Stored { more: true, .. } => {}
                MirrorOutcome::Stored { .. } => break,
                MirrorOutcome::Rejected(rejection) => panic!("the restore has an entry that {rejection}"),
            }
        },
    }
}
