//! Builds, names and decodes segments.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use prost::Message as _;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{
    FRAME_BATCHES_MAX, FRAME_BYTES, FormatError, MAGIC, OUTLINE_OVERHEAD_BYTES, SEGMENT_BATCHES_MAX, SEGMENT_BYTES,
    SEGMENT_OUTLINE_BYTES_MAX, compress, decode_frame, frame_batches, parse, skeletons, span, split_holes,
};
use crate::model::batch::BatchView;
use crate::model::{Sequence, StoredBatch};
use crate::wire::internal as pb;

/// The name of a segment: `FIRST-END-HASH`, followed by `-GENERATION` unless that is 0.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentName {
    pub sequences: Range<u64>,
    /// The generation of the command that adopts the segment.
    pub generation: u64,
    hash: u128,
}

impl SegmentName {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let first = parts.next()?.parse().ok()?;
        let end = parts.next()?.parse().ok()?;
        let name = Self {
            sequences: first..end,
            hash: u128::from_str_radix(parts.next()?, 16).ok()?,
            generation: parts.next().unwrap_or("0").parse().ok()?,
        };
        (name.to_string() == text).then_some(name)
    }

    /// Returns whether `content` is the intact segment with this name.
    pub fn matches(&self, content: &[u8]) -> bool {
        xxh3_128(content) == self.hash
    }

    /// Verifies and decodes a whole segment, without its outlines. A rewrite omits the frames that have no retained message.
    pub fn decode(&self, mut content: &[u8]) -> Result<Vec<pb::MirroredBatch>, FormatError> {
        if !self.matches(content) {
            return Err(FormatError::Checksum);
        }
        let mut batches = Vec::new();
        while !content.is_empty() {
            let length = zstd::zstd_safe::find_frame_compressed_size(content).map_err(|_| FormatError::Checksum)?;
            let (frame, rest) = content.split_at(length);
            batches.extend(frame_batches(frame)?);
            content = rest;
        }
        Ok(batches)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:020}-{:020}-{:032x}",
            self.sequences.start, self.sequences.end, self.hash
        )?;
        match self.generation {
            0 => Ok(()),
            generation => write!(f, "-{generation}"),
        }
    }
}

/// An object, with the outlines that replace its batches.
#[derive(Debug)]
#[non_exhaustive]
pub struct Segment {
    pub name: String,
    pub content: Bytes,
    pub outlines: Vec<pb::MirroredBatch>,
}

/// Builds a segment from consecutive batches, or from the frames of other segments. It omits all deleted messages.
#[derive(Debug, Default)]
pub struct SegmentBuilder {
    generation: u64,
    /// Whether to replace the padded tombstones in the skeletons of other segments.
    completes_tombstones: bool,
    content: Vec<u8>,
    /// The header of each frame's record, with its outline. A record without an outline is kept as it is.
    records: Vec<(StoredBatch, Option<pb::Outline>)>,
    frame: OpenFrame,
    totals: pb::ObjectTotals,
    batches: usize,
}

#[derive(Debug, Default)]
struct OpenFrame {
    batches: Vec<pb::MirroredBatch>,
    skeletons: Vec<StoredBatch>,
    bytes: usize,
    message_bytes: u64,
}

fn erased(batch: StoredBatch, holes: Vec<u32>, floor: Sequence) -> Result<pb::MirroredBatch, FormatError> {
    let mut batch = pb::MirroredBatch::new(batch, holes);
    batch.delete_below(floor.get());
    batch.erase_deleted()?;
    batch.make_native()?;
    Ok(batch)
}

/// Returns the compressed skeletons of the outline `record`, with the complete tombstones of its `batches`.
fn skeletons_with_tombstones(record: &StoredBatch, batches: &[pb::MirroredBatch]) -> Result<Bytes, FormatError> {
    let mut completed = Vec::new();
    for (skeleton, batch) in skeletons(record)?.iter().zip(batches) {
        let mut skeleton = pb::MirroredBatch::new(skeleton.clone(), Vec::new());
        let batch = BatchView::trusted(batch.batch.clone())?;
        skeleton.batch = BatchView::trusted(skeleton.batch)?.with_tombstones_of(&batch)?;
        completed.push(skeleton);
    }
    Ok(compress(completed)?.into())
}

fn expanded_bytes(view: &BatchView) -> usize {
    view.body_bytes().max(view.encoded().len())
}

impl SegmentBuilder {
    pub fn new(generation: u64) -> Self {
        Self {
            generation,
            totals: pb::ObjectTotals {
                has_whole_tombstones: true,
                ..pb::ObjectTotals::default()
            },
            ..Self::default()
        }
    }

    /// Makes [`push_frame`](Self::push_frame) replace padded tombstones. The segment's command must then rescan them.
    pub fn complete_tombstones(&mut self) {
        self.completes_tombstones = true;
    }

    pub fn is_full(&self) -> bool {
        self.totals.bytes >= SEGMENT_BYTES as u64
            || self.batches >= SEGMENT_BATCHES_MAX
            || self.totals.outline_bytes >= SEGMENT_OUTLINE_BYTES_MAX as u64
    }

    /// Adds a batch without its `holes` and its messages below `floor`. Returns about the size of the other messages.
    pub fn push(&mut self, batch: StoredBatch, holes: Vec<u32>, floor: Sequence) -> Result<u64, FormatError> {
        let batch = erased(batch, holes, floor)?;
        let stored = batch.to_stored();
        let view = BatchView::trusted(batch.batch.clone())?;
        let bytes = expanded_bytes(&view);
        if self.frame.bytes + bytes > FRAME_BYTES {
            self.end_frame()?;
        }
        let mut message_bytes = view.message_bytes();
        if !stored.rejected.is_empty() {
            let rejected = view
                .briefs()
                .flatten()
                .filter(|brief| stored.sequence_of(brief.position).is_none());
            message_bytes -= rejected.map(|brief| u64::from(brief.size)).sum::<u64>();
        }
        self.frame.skeletons.push(StoredBatch {
            batch: view.skeleton()?,
            ..stored
        });
        self.totals.erased += batch.deleted.len() as u64;
        self.totals.bytes += bytes as u64;
        self.batches += 1;
        self.frame.batches.push(batch);
        self.frame.bytes += bytes;
        self.frame.message_bytes += message_bytes;
        if self.frame.bytes >= FRAME_BYTES || self.frame.batches.len() == FRAME_BATCHES_MAX {
            self.end_frame()?;
        }
        Ok(message_bytes)
    }

    /// Makes the next batch start a frame.
    pub fn end_frame(&mut self) -> Result<(), FormatError> {
        let frame = std::mem::take(&mut self.frame);
        let Some(last) = frame.skeletons.last() else {
            return Ok(());
        };
        let sequences = span(&frame.skeletons).ok_or(FormatError::Gap)?;
        let header = StoredBatch {
            base: sequences.start,
            append_time: last.append_time,
            term: last.term,
            record_count: sequences.end.since(sequences.start) as u32,
            rejected: Vec::new(),
            batch: Bytes::new(),
            producer: None,
        };
        let skeletons = frame.skeletons.into_iter();
        let skeletons = skeletons.map(|batch| pb::MirroredBatch::new(batch, Vec::new()));
        let outline = pb::Outline {
            message_bytes: frame.message_bytes,
            skeletons: compress(skeletons.collect())?.into(),
            ..pb::Outline::default()
        };
        self.add_frame(header, outline, &compress(frame.batches)?);
        Ok(())
    }

    /// Adds the frame of the outline `record` from the segment `source`, without its `holes` and its messages below `floor`.
    pub fn push_frame(
        &mut self,
        record: StoredBatch,
        holes: &[u32],
        floor: Sequence,
        source: &[u8],
    ) -> Result<(), FormatError> {
        let mut outline = parse(&record)?;
        let is_padded = !outline.totals.is_some_and(|totals| totals.has_whole_tombstones);
        let mut content = Vec::new();
        if (holes.len() as u64) < record.stored_count() {
            let frame = source.get(outline.offset as usize..(outline.offset + outline.length) as usize);
            let mut batches = Vec::new();
            for (batch, holes) in split_holes(&decode_frame(&record, frame.unwrap_or_default())?, holes) {
                let batch = erased(batch, holes, floor)?;
                self.totals.erased += batch.deleted.len() as u64;
                self.totals.bytes += expanded_bytes(&BatchView::trusted(batch.batch.clone())?) as u64;
                batches.push(batch);
            }
            if is_padded && self.completes_tombstones {
                outline.skeletons = skeletons_with_tombstones(&record, &batches)?;
            } else if is_padded {
                self.totals.has_whole_tombstones = false;
            }
            content = compress(batches)?;
        } else {
            self.totals.erased += record.stored_count();
        }
        if record.batch == MAGIC {
            self.records.push((record, None));
            return Ok(());
        }
        if floor > record.base {
            outline.erased_below = floor.get();
        }
        self.add_frame(record, outline, &content);
        Ok(())
    }

    fn add_frame(&mut self, header: StoredBatch, mut outline: pb::Outline, content: &[u8]) {
        outline.offset = self.content.len() as u64;
        outline.length = content.len() as u64;
        outline.checksum = xxh3_64(content);
        self.totals.outline_bytes += (outline.skeletons.len() + OUTLINE_OVERHEAD_BYTES) as u64;
        self.content.extend_from_slice(content);
        self.records.push((header, Some(outline)));
    }

    /// Returns `None` if nothing was added.
    pub fn finish(mut self) -> Result<Option<Segment>, FormatError> {
        self.end_frame()?;
        if self.records.is_empty() {
            return Ok(None);
        }
        let headers = Vec::from_iter(self.records.iter().map(|(header, _)| header.clone()));
        let sequences = span(&headers).ok_or(FormatError::Gap)?;
        let name = SegmentName {
            sequences: sequences.start.get()..sequences.end.get(),
            generation: self.generation,
            hash: xxh3_128(&self.content),
        };
        let name = name.to_string();
        let outlines = self.records.into_iter().map(|(mut record, outline)| {
            if let Some(mut outline) = outline {
                outline.object.clone_from(&name);
                outline.totals = Some(self.totals);
                record.batch = [MAGIC, &outline.encode_to_vec()].concat().into();
            }
            pb::MirroredBatch::new(record, Vec::new())
        });
        Ok(Some(Segment {
            outlines: outlines.collect(),
            content: self.content.into(),
            name,
        }))
    }
}
