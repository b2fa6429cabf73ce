//! The formats of tiered storage.
//!
//! A *segment* is an object that consists of *frames*, each with consecutive batches. A replica stores one *outline* in
//! place of a frame's batches. The outline is a [`StoredBatch`] that does not parse as a batch.
//!
//! | Term | Contents |
//! |---|---|
//! | Segment | About 8 MiB of batches. |
//! | Frame | One zstd frame with consecutive batches, or with one large batch. |
//! | Outline | The bytes `MO`, the frame's position and checksum, and the compressed skeletons of its batches. |
//! | Skeleton | A batch with the original sizes, subjects, keys and interpreted headers. Its other bytes are zeros. |
//!
//! A segment is named `tier/CLUSTER_ID/SHARD_ID/FIRST-END-HASH`, followed by `-GENERATION` unless that is 0.
//!
//! Names use the shard's ID, because mirrors share their stream's ID. The padded records of a skeleton have invalid
//! checksums. Code that overlooks an outline or a skeleton therefore causes an error, instead of a gap or a wrong
//! payload.

pub mod description;
mod segment;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

pub use self::segment::{Segment, SegmentBuilder, SegmentName};
use super::internal as pb;
use crate::model::batch::{BatchError, erased_batch};
use crate::model::limits::{BATCH_BODY_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::model::{Sequence, ShardId, StoredBatch};

/// The first bytes of an outline. On their own, they are the outline of deleted messages that have no object.
pub const MAGIC: &[u8] = b"MO";
/// Maximum decompressed size of a frame with several batches. A get downloads one frame.
pub const FRAME_BYTES: usize = 256 << 10;
pub const FRAME_BATCHES_MAX: usize = 1_024;
const _: () = assert!(FRAME_BYTES / 8 < BATCH_RECORDS_MAX);
/// The decompressed size at which a segment is full.
pub const SEGMENT_BYTES: usize = 8 << 20;
/// These two limits bound the work and the size of a segment's log entry.
const SEGMENT_BATCHES_MAX: usize = 16_384;
pub const SEGMENT_OUTLINE_BYTES_MAX: usize = 1 << 20;
/// The approximate size of an outline without its skeletons.
pub const OUTLINE_OVERHEAD_BYTES: usize = 160;
const ZSTD_LEVEL: i32 = 1;
const EXPANSIONS_MAX: usize = 32;

/// The batches of one frame, or their skeletons.
pub type Batches = Arc<[StoredBatch]>;

/// The outlines that were expanded last. A trim visits an outline once for each of its batches.
static EXPANSIONS: Mutex<VecDeque<(Bytes, Batches)>> = Mutex::new(VecDeque::new());

/// A frame or an outline is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    #[error("the record is not an outline")]
    NoOutline,
    #[error("the checksum is wrong")]
    Checksum,
    #[error("the batches do not cover the expected sequences")]
    Gap,
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error(transparent)]
    Compression(#[from] std::io::Error),
}

/// The folder of a location that contains the folders of the clusters.
pub const TIER_FOLDER: &str = "tier";

/// Returns the folder of a cluster within a location.
pub fn cluster_folder(cluster_id: &str) -> String {
    format!("{TIER_FOLDER}/{cluster_id}")
}

/// Returns the key of a shard's object within its cluster's folder.
pub fn object_key(shard: ShardId, name: &str) -> String {
    format!("{}/{name}", shard.get())
}

pub fn is_outline(record: &[u8]) -> bool {
    record.starts_with(MAGIC)
}

impl pb::Offloaded {
    pub fn contains(&self, sequence: Sequence) -> bool {
        (self.first..self.end).contains(&sequence.get())
    }
}

pub fn parse(record: &StoredBatch) -> Result<pb::Outline, FormatError> {
    let encoded = record.batch.strip_prefix(MAGIC).ok_or(FormatError::NoOutline)?;
    Ok(pb::Outline::decode(record.batch.slice_ref(encoded))?)
}

/// Returns the generation in which an outline was written, or 0 if it has no object.
pub fn generation(record: &StoredBatch) -> u64 {
    let name = parse(record)
        .ok()
        .and_then(|outline| SegmentName::parse(&outline.object));
    name.map_or(0, |name| name.generation)
}

/// Returns about the size of a batch, or of the batches that an outline stands for.
pub fn expanded_bytes(record: &StoredBatch) -> usize {
    parse(record).map_or(record.batch.len(), |outline| {
        FRAME_BYTES.max(outline.message_bytes as usize)
    })
}

/// Returns the [skeletons](crate::model::BatchView::skeleton) of an outline's batches.
pub fn skeletons(record: &StoredBatch) -> Result<Batches, FormatError> {
    if record.batch == MAGIC {
        let batch = erased_batch(record.record_count).ok_or(FormatError::Gap)?;
        return Ok(Arc::new([StoredBatch {
            batch,
            ..record.clone()
        }]));
    }
    if let Some((_, known)) = EXPANSIONS.lock().iter().find(|(key, _)| *key == record.batch) {
        return Ok(known.clone());
    }
    let batches = decompress(record, &parse(record)?.skeletons)?;
    // A single batch can be large, and is not visited repeatedly.
    if batches.len() > 1 {
        let mut recent = EXPANSIONS.lock();
        recent.push_front((Bytes::copy_from_slice(&record.batch), batches.clone()));
        recent.truncate(EXPANSIONS_MAX);
    }
    Ok(batches)
}

/// Verifies and decodes the frame to which an outline refers.
pub fn decode_frame(record: &StoredBatch, frame: &[u8]) -> Result<Batches, FormatError> {
    if xxh3_64(frame) != parse(record)?.checksum {
        return Err(FormatError::Checksum);
    }
    decompress(record, frame)
}

fn compress(batches: Vec<pb::MirroredBatch>) -> Result<Vec<u8>, FormatError> {
    let plain = pb::Frame { batches }.encode_to_vec();
    Ok(zstd::bulk::compress(&plain, ZSTD_LEVEL)?)
}

fn frame_batches(frame: &[u8]) -> Result<Vec<pb::MirroredBatch>, FormatError> {
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
    let plain = zstd::bulk::decompress(frame, BATCH_BODY_BYTES_MAX.min(size.unwrap_or(0) as usize))?;
    Ok(pb::Frame::decode(Bytes::from(plain))?.batches)
}

fn decompress(record: &StoredBatch, frame: &[u8]) -> Result<Batches, FormatError> {
    let batches: Batches = frame_batches(frame)?.iter().map(pb::MirroredBatch::to_stored).collect();
    if span(&batches) != Some(record.base..record.end()) {
        return Err(FormatError::Gap);
    }
    Ok(batches)
}

/// Returns the sequences of `batches`, unless there are none or they are not consecutive.
pub fn span(batches: &[StoredBatch]) -> Option<Range<Sequence>> {
    let is_dense = batches.array_windows().all(|[one, next]| one.end() == next.base);
    is_dense.then_some(batches.first()?.base..batches.last()?.end())
}

/// Converts the holes of batches to offsets within their outline. Batches outside the outline are ignored.
pub fn join_holes(record: &StoredBatch, holes: Vec<(Sequence, Vec<u32>)>) -> Vec<u32> {
    let inside = holes
        .into_iter()
        .filter(|(base, _)| (record.base..record.end()).contains(base));
    inside
        .flat_map(|(base, offsets)| {
            offsets
                .into_iter()
                .map(move |offset| base.since(record.base) as u32 + offset)
        })
        .collect()
}

/// Reverses [`join_holes`], given all batches of the outline.
pub fn split_holes(batches: &[StoredBatch], mut holes: &[u32]) -> Vec<(StoredBatch, Vec<u32>)> {
    let split = batches.iter().map(|batch| {
        let [first, end] = [batch.base, batch.end()].map(|at| at.since(batches[0].base) as u32);
        let (own, rest) = holes.split_at(holes.partition_point(|offset| *offset < end));
        holes = rest;
        (batch.clone(), own.iter().map(|offset| offset - first).collect())
    });
    split.collect()
}
