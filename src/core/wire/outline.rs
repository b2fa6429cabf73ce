//! The formats of tiered storage. See `docs/internals/tiering.md`.
//!
//! A *segment* is an object that consists of *frames*, each with consecutive batches. A replica stores one *outline* in
//! place of a frame's batches. The outline is a [`StoredBatch`] that does not parse as a batch.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::internal as pb;
use crate::model::batch::{BatchError, BatchView, erased_batch};
use crate::model::limits::{BATCH_BODY_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::model::{Sequence, StoredBatch};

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
const SEGMENT_OUTLINE_BYTES_MAX: usize = 1 << 20;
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

/// Returns about the size of a batch, or of the batches that an outline stands for.
pub fn expanded_bytes(record: &StoredBatch) -> usize {
    parse(record).map_or(record.batch.len(), |outline| {
        FRAME_BYTES.max(outline.message_bytes as usize)
    })
}

/// Returns the [skeletons](BatchView::skeleton) of an outline's batches.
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

fn compress(batches: impl IntoIterator<Item = StoredBatch>) -> Result<Vec<u8>, FormatError> {
    let batches = batches
        .into_iter()
        .map(|batch| pb::MirroredBatch::new(batch, Vec::new()))
        .collect();
    Ok(zstd::bulk::compress(
        &pb::Frame { batches }.encode_to_vec(),
        ZSTD_LEVEL,
    )?)
}

fn decompress(record: &StoredBatch, frame: &[u8]) -> Result<Batches, FormatError> {
    let size = zstd::zstd_safe::get_frame_content_size(frame)
        .ok()
        .flatten()
        .unwrap_or(0);
    let plain = zstd::bulk::decompress(frame, BATCH_BODY_BYTES_MAX.min(size as usize))?;
    let frame = pb::Frame::decode(Bytes::from(plain))?;
    let batches: Batches = frame.batches.iter().map(pb::MirroredBatch::to_stored).collect();
    if span(&batches) != Some(record.base..record.end()) {
        return Err(FormatError::Gap);
    }
    Ok(batches)
}

/// Returns the sequences of `batches`, unless there are none or they are not consecutive.
pub fn span(batches: &[StoredBatch]) -> Option<Range<Sequence>> {
    let is_dense = batches.windows(2).all(|pair| pair[0].end() == pair[1].base);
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

/// An object, with the outlines that replace its batches.
#[derive(Debug)]
#[non_exhaustive]
pub struct Segment {
    pub name: String,
    pub content: Bytes,
    pub outlines: Vec<pb::MirroredBatch>,
}

impl Segment {
    /// Returns the sequences of the segment with this name, or `None` if it is not the name of a segment.
    pub fn sequences(name: &str) -> Option<Range<u64>> {
        let (first, rest) = name.split_once('-')?;
        let (end, hash) = rest.split_once('-')?;
        let sequences = first.parse().ok()?..end.parse().ok()?;
        (Self::name(&sequences, u128::from_str_radix(hash, 16).ok()?) == name).then_some(sequences)
    }

    fn name(sequences: &Range<u64>, hash: u128) -> String {
        format!("{:020}-{:020}-{hash:032x}", sequences.start, sequences.end)
    }
}

/// Divides consecutive batches into frames.
#[derive(Debug, Default)]
pub struct SegmentBuilder {
    content: Vec<u8>,
    headers: Vec<StoredBatch>,
    outlines: Vec<pb::Outline>,
    frame: OpenFrame,
    bytes: usize,
    batches: usize,
    outline_bytes: usize,
}

#[derive(Debug, Default)]
struct OpenFrame {
    batches: Vec<StoredBatch>,
    skeletons: Vec<StoredBatch>,
    bytes: usize,
    message_bytes: u64,
}

impl SegmentBuilder {
    pub fn is_full(&self) -> bool {
        self.bytes >= SEGMENT_BYTES
            || self.batches >= SEGMENT_BATCHES_MAX
            || self.outline_bytes >= SEGMENT_OUTLINE_BYTES_MAX
    }

    /// Adds a batch, and returns the size of its messages.
    pub fn push(&mut self, batch: StoredBatch) -> Result<u64, FormatError> {
        let view = BatchView::trusted(batch.batch.clone())?;
        let bytes = view.body_bytes().max(batch.batch.len());
        if self.frame.bytes + bytes > FRAME_BYTES {
            self.end_frame()?;
        }
        let mut message_bytes = view.message_bytes();
        if !batch.rejected.is_empty() {
            let rejected = view
                .briefs()
                .flatten()
                .filter(|brief| batch.sequence_of(brief.position).is_none());
            message_bytes -= rejected.map(|brief| u64::from(brief.size)).sum::<u64>();
        }
        self.frame.skeletons.push(StoredBatch {
            batch: view.skeleton()?,
            ..batch.clone()
        });
        self.frame.batches.push(batch);
        self.frame.bytes += bytes;
        self.frame.message_bytes += message_bytes;
        self.bytes += bytes;
        self.batches += 1;
        if self.frame.bytes >= FRAME_BYTES || self.frame.batches.len() == FRAME_BATCHES_MAX {
            self.end_frame()?;
        }
        Ok(message_bytes)
    }

    /// Makes the next batch start a frame.
    pub fn end_frame(&mut self) -> Result<(), FormatError> {
        let frame = std::mem::take(&mut self.frame);
        let Some(last) = frame.batches.last() else {
            return Ok(());
        };
        let sequences = span(&frame.batches).ok_or(FormatError::Gap)?;
        self.headers.push(StoredBatch {
            base: sequences.start,
            append_time: last.append_time,
            term: last.term,
            record_count: sequences.end.since(sequences.start) as u32,
            rejected: Vec::new(),
            batch: Bytes::new(),
            producer: None,
        });
        let (content, skeletons) = (compress(frame.batches)?, compress(frame.skeletons)?);
        self.outline_bytes += skeletons.len();
        self.outlines.push(pb::Outline {
            object: String::new(),
            offset: self.content.len() as u64,
            length: content.len() as u64,
            checksum: xxh3_64(&content),
            message_bytes: frame.message_bytes,
            skeletons: skeletons.into(),
        });
        self.content.extend_from_slice(&content);
        Ok(())
    }

    /// Returns `None` if no batch was added.
    pub fn finish(mut self) -> Result<Option<Segment>, FormatError> {
        self.end_frame()?;
        if self.headers.is_empty() {
            return Ok(None);
        }
        let sequences = span(&self.headers).ok_or(FormatError::Gap)?;
        let name = Segment::name(&(sequences.start.get()..sequences.end.get()), xxh3_128(&self.content));
        let outlines = self
            .headers
            .into_iter()
            .zip(self.outlines)
            .map(|(mut record, mut outline)| {
                outline.object.clone_from(&name);
                record.batch = [MAGIC, &outline.encode_to_vec()].concat().into();
                pb::MirroredBatch::new(record, Vec::new())
            });
        let outlines = outlines.collect();
        Ok(Some(Segment {
            name,
            content: self.content.into(),
            outlines,
        }))
    }
}
