//! Batch validation and zero-copy iteration over records.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;

use super::kafka::KafkaBriefs;
use super::{
    BATCH_BYTES_MAX, BatchBuilder, BatchError, BatchHeader, CONTENT_BYTES_MIN, Codec, FLAG_KAFKA, FLAG_LONG_SUBJECT,
    HEADER_BYTES, KafkaBatch, MESSAGE_BYTES_MAX, RECORD_PREFIX_BYTES, RecordBrief, RecordError, RecordView,
    VERSION_LONG_SUBJECTS, batch_crc, has_long_subjects, record,
};
use crate::model::TimeUs;
use crate::model::subject::validate_subject;

/// A parsed batch. Holds the encoded bytes and the decompressed body.
#[derive(Debug, Clone)]
pub struct BatchView {
    encoded: Bytes,
    /// A [`KafkaBatch`] is converted when its records are first needed.
    body: OnceLock<Bytes>,
    header: BatchHeader,
}

impl BatchView {
    /// Parses and fully validates a batch. Use this for untrusted bytes.
    pub fn parse(encoded: Bytes) -> Result<Self, BatchError> {
        let header = BatchHeader::peek(&encoded)?;
        // Its summary could be forged.
        if header.is_kafka {
            return Err(BatchError::Flags { found: FLAG_KAFKA });
        }
        let crc = batch_crc(&encoded);
        if crc != header.crc {
            return Err(BatchError::Crc {
                declared: header.crc,
                found: crc,
            });
        }
        let view = Self::open(encoded, header)?;
        view.check_records()?;
        Ok(view)
    }

    /// Parses a batch that was validated earlier, skipping the CRC and subject checks.
    ///
    /// Corruption may surface as an error from this function or from an iterator, but never causes a panic or an
    /// out-of-bounds read.
    pub fn trusted(encoded: Bytes) -> Result<Self, BatchError> {
        let header = BatchHeader::peek(&encoded)?;
        Self::open(encoded, header)
    }

    fn open(encoded: Bytes, header: BatchHeader) -> Result<Self, BatchError> {
        let body = if header.is_kafka {
            OnceLock::new()
        } else {
            let decompressed = decompress(&encoded, &header)?;
            decompressed.unwrap_or_else(|| encoded.slice(HEADER_BYTES..)).into()
        };
        Ok(Self { encoded, body, header })
    }

    /// Returns the parts of a batch that keeps Kafka's encoding.
    #[doc(hidden)]
    pub fn kafka(&self) -> Option<KafkaBatch<'_>> {
        self.header.is_kafka.then(|| KafkaBatch::of(&self.encoded))?
    }

    fn check_records(&self) -> Result<(), BatchError> {
        let mut last_subject: &[u8] = b"";
        let (declares_long, mut found_long) = (has_long_subjects(&self.encoded), false);
        for raw in self.raws() {
            let (position, raw) = raw?;
            let fail = |error| BatchError::Record { position, error };
            let content = &raw[RECORD_PREFIX_BYTES..];
            let declared = u32::from_le_bytes([raw[4], raw[5], raw[6], raw[7]]);
            let found = crc32fast::hash(content);
            if declared != found {
                return Err(fail(RecordError::Crc { declared, found }));
            }
            if content[0] & FLAG_LONG_SUBJECT != 0 {
                if !declares_long {
                    return Err(fail(RecordError::Flags { found: content[0] }));
                }
                found_long = true;
            }
            let fields = record::decode(content).map_err(fail)?;
            // Consecutive records often share a subject, which then needs to be validated only once.
            if fields.subject != last_subject {
                let subject =
                    std::str::from_utf8(fields.subject).map_err(|_| fail(RecordError::NotUtf8 { field: "subject" }))?;
                validate_subject(subject).map_err(|error| fail(error.into()))?;
                last_subject = fields.subject;
            } else if fields.subject.is_empty() {
                return Err(fail(RecordError::Subject(crate::model::subject::SubjectError::Empty)));
            }
            if let Some(id) = fields.message_id
                && std::str::from_utf8(id).is_err()
            {
                return Err(fail(RecordError::NotUtf8 { field: "message id" }));
            }
        }
        // A batch must have the lowest possible version, so that older clients can read as much as possible.
        if declares_long && !found_long {
            return Err(BatchError::Version {
                found: VERSION_LONG_SUBJECTS,
            });
        }
        Ok(())
    }

    /// Returns the encoded batch.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the number of records.
    pub fn len(&self) -> u32 {
        self.header.count
    }

    /// Always returns `false`, because a batch has at least one record.
    pub fn is_empty(&self) -> bool {
        self.header.count == 0
    }

    /// Returns the compression codec.
    pub fn codec(&self) -> Codec {
        self.header.codec
    }

    /// Returns the size of the decompressed body.
    pub fn body_bytes(&self) -> usize {
        self.header.body_bytes as usize
    }

    /// Returns the total size of the messages.
    pub fn message_bytes(&self) -> u64 {
        self.header.message_bytes()
    }

    /// Iterates over the records in order. Iteration stops after the first error, and yields no errors if the batch
    /// came from [`BatchView::parse`].
    pub fn records(&self) -> Records<'_> {
        Records { raws: self.raws() }
    }

    /// Iterates over the records starting at `position`.
    pub fn records_from(&self, position: u32) -> Records<'_> {
        let mut raws = self.raws();
        while raws.position < position.min(raws.count) {
            let before = raws.clone();
            if !matches!(raws.next(), Some(Ok(_))) {
                // Let the returned iterator report the error.
                return Records { raws: before };
            }
        }
        Records { raws }
    }

    /// Iterates over the [`RecordBrief`] of each record, in order.
    pub fn briefs(&self) -> Briefs<'_> {
        Briefs(match self.kafka() {
            Some(kafka) => BriefSource::Summary(kafka.briefs()),
            None => BriefSource::Records(self.raws()),
        })
    }

    /// Returns the highest event time, and whether some record has none. Stops at an invalid record.
    #[doc(hidden)]
    pub fn highest_event_time(&self) -> (Option<TimeUs>, bool) {
        if let Some(kafka) = self.kafka() {
            return (Some(kafka.highest_time), false);
        }
        self.raws()
            .map_while(|raw| record::decode_event_time(&raw.ok()?.1[RECORD_PREFIX_BYTES..]).ok())
            .fold((None, false), |(highest, has_none), time| {
                (highest.max(time), has_none || time.is_none())
            })
    }

    fn raws(&self) -> RawRecords<'_> {
        // After a failed conversion, the iterator reports the missing records.
        let convert = || decompress(&self.encoded, &self.header).ok().flatten();
        RawRecords {
            rest: self.body.get_or_init(|| convert().unwrap_or_default()),
            position: 0,
            count: self.header.count,
        }
    }

    /// Builds a batch from the records at these ascending positions, for filtered or partial reads. The records are
    /// copied unchanged, including their CRCs.
    ///
    /// Returns `None` if `positions` is empty. Fails if the records exceed the maximum batch size, which is possible if
    /// this batch is compressed. Use the length of [`RecordView::raw`] to stay below the limit.
    pub fn select(&self, positions: impl IntoIterator<Item = u32>, codec: Codec) -> Result<Option<Bytes>, BatchError> {
        let mut chosen = BatchBuilder::new();
        let mut raws = self.raws();
        let mut next = 0;
        for wanted in positions {
            let fewer = BatchError::Fewer {
                declared: wanted,
                found: self.header.count,
            };
            let skip = wanted.checked_sub(next).ok_or(fewer.clone())?;
            let (_, raw) = raws.nth(skip as usize).ok_or(fewer)??;
            next = wanted + 1;
            if chosen.bytes() + raw.len() > BATCH_BYTES_MAX {
                return Err(BatchError::TooLarge {
                    bytes: chosen.bytes() + raw.len(),
                });
            }
            chosen.push_raw(raw);
        }
        Ok(chosen.build(codec))
    }

    /// Returns an uncompressed copy in which the records at these ascending positions are replaced by placeholders.
    /// Returns `None` if the copy would exceed `bytes_max`.
    pub fn erase(
        &self,
        positions: impl IntoIterator<Item = u32>,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, BatchError> {
        self.erase_as(positions, bytes_max, Codec::None)
    }

    /// Like [`erase`](Self::erase), but compresses the copy. `bytes_max` limits its size before compression.
    #[doc(hidden)]
    pub fn erase_as(
        &self,
        positions: impl IntoIterator<Item = u32>,
        bytes_max: usize,
        codec: Codec,
    ) -> Result<Option<Bytes>, BatchError> {
        let mut positions = positions.into_iter().peekable();
        let mut rest = BatchBuilder::new();
        for raw in self.raws() {
            let (position, raw) = raw?;
            match positions.next_if_eq(&position) {
                Some(_) => rest.push_placeholder(),
                None => rest.push_raw(raw),
            }
            if rest.bytes() > bytes_max {
                return Ok(None);
            }
        }
        Ok(rest.build(codec))
    }

    /// Returns an uncompressed copy with replaced payloads, one per record. `None` keeps a record's payload.
    pub fn with_payloads<'p>(&self, payloads: impl IntoIterator<Item = Option<&'p [u8]>>) -> Result<Bytes, BatchError> {
        let mut changed = BatchBuilder::new();
        for (record, payload) in self.records().zip(payloads) {
            let record = record?;
            match payload {
                Some(payload) => changed.push_with_payload(record.raw, record.payload.len(), payload),
                None => changed.push_raw(record.raw),
            }
        }
        self.finish_copy(changed)
    }

    /// Returns an uncompressed copy with replaced subjects, one per record. `None` keeps a record's subject.
    pub fn with_subjects<'s>(&self, subjects: impl IntoIterator<Item = Option<&'s str>>) -> Result<Bytes, BatchError> {
        let mut changed = BatchBuilder::new();
        for (raw, subject) in self.raws().zip(subjects) {
            let (_, raw) = raw?;
            match subject {
                Some(subject) => changed.push_with_subject(raw, subject),
                None => changed.push_raw(raw),
            }
        }
        self.finish_copy(changed)
    }

    /// Builds a modified copy, checking that it has as many records as this batch.
    fn finish_copy(&self, mut changed: BatchBuilder) -> Result<Bytes, BatchError> {
        let (bytes, found, declared) = (changed.bytes(), changed.len(), self.len());
        if bytes > BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge { bytes });
        }
        let built = if found == declared {
            changed.build(Codec::None)
        } else {
            None
        };
        built.ok_or(BatchError::Fewer { declared, found })
    }

    /// Splits the batch before each of these ascending positions.
    pub fn divide(&self, ends: impl IntoIterator<Item = u32>) -> Result<Vec<Bytes>, BatchError> {
        let mut ends = ends.into_iter().peekable();
        let mut part = BatchBuilder::new();
        let mut parts = Vec::new();
        for raw in self.raws() {
            let (position, raw) = raw?;
            if ends.next_if_eq(&position).is_some() {
                parts.extend(part.build(self.codec()));
            }
            part.push_raw(raw);
        }
        parts.extend(part.build(self.codec()));
        Ok(parts)
    }
}

/// Builds a batch from the records for which `wanted(position, subject)` is `true`, copying only those records.
///
/// Returns empty bytes if no record matches, and `None` if the matches exceed half the size of the batch. Like
/// [`BatchView::trusted`], this is for bytes that were validated earlier.
pub fn select_few(encoded: &[u8], mut wanted: impl FnMut(u32, &[u8]) -> bool) -> Result<Option<Bytes>, BatchError> {
    let header = BatchHeader::peek(encoded)?;
    if let Some(kafka) = KafkaBatch::of(encoded) {
        // All records have one subject, so a selection would need a conversion and save little.
        let has_match = (0..header.count).any(|position| wanted(position, kafka.subject.as_bytes()));
        return Ok((!has_match).then(Bytes::new));
    }
    let decompressed = decompress(encoded, &header)?;
    let raws = RawRecords {
        rest: decompressed.as_deref().unwrap_or(&encoded[HEADER_BYTES..]),
        position: 0,
        count: header.count,
    };
    let mut chosen = BatchBuilder::new();
    for raw in raws {
        let (position, raw) = raw?;
        if wanted(position, subject_of(position, raw)?) {
            if chosen.bytes() + raw.len() > encoded.len() / 2 {
                return Ok(None);
            }
            chosen.push_raw(raw);
        }
    }
    Ok(Some(chosen.build(Codec::None).unwrap_or_default()))
}

/// Iterates over the position and encoding of each record in `part`, a slice of an uncompressed body that holds exactly
/// the records at `positions`.
#[doc(hidden)]
pub fn encoded_records(part: &[u8], positions: Range<u32>) -> impl Iterator<Item = Result<(u32, &[u8]), BatchError>> {
    RawRecords {
        rest: part,
        position: positions.start,
        count: positions.end,
    }
}

impl BatchBuilder {
    /// Copies the records of `part` for which `wanted(position, subject)` is `true`. See [`encoded_records`].
    #[doc(hidden)]
    pub fn push_selected(
        &mut self,
        part: &[u8],
        positions: Range<u32>,
        mut wanted: impl FnMut(u32, &[u8]) -> bool,
    ) -> Result<(), BatchError> {
        for raw in encoded_records(part, positions) {
            let (position, raw) = raw?;
            if wanted(position, subject_of(position, raw)?) {
                self.push_raw(raw);
            }
        }
        Ok(())
    }
}

#[inline]
fn subject_of(position: u32, raw: &[u8]) -> Result<&[u8], BatchError> {
    let brief = record::decode_brief(&raw[RECORD_PREFIX_BYTES..]);
    Ok(brief.map_err(|error| BatchError::Record { position, error })?.0)
}

/// Iterates over the encoded records (length, CRC and content). Checks only the lengths and the record count.
#[derive(Debug, Clone)]
struct RawRecords<'a> {
    rest: &'a [u8],
    position: u32,
    count: u32,
}

impl<'a> RawRecords<'a> {
    #[cold]
    fn stop(&mut self, error: BatchError) -> Option<Result<(u32, &'a [u8]), BatchError>> {
        self.rest = &[];
        self.position = self.count;
        Some(Err(error))
    }
}

impl<'a> Iterator for RawRecords<'a> {
    type Item = Result<(u32, &'a [u8]), BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let position = self.position;
        if position == self.count {
            if self.rest.is_empty() {
                return None;
            }
            let (bytes, count) = (self.rest.len(), self.count);
            return self.stop(BatchError::LeftOver { bytes, count });
        }
        let Some((length, _)) = self.rest.split_first_chunk::<4>() else {
            let (declared, found) = (self.count, position);
            return self.stop(match self.rest {
                [] => BatchError::Fewer { declared, found },
                _ => BatchError::Record {
                    position,
                    error: RecordError::PastEnd { field: "length" },
                },
            });
        };
        let length = u32::from_le_bytes(*length) as usize;
        if !(CONTENT_BYTES_MIN..=MESSAGE_BYTES_MAX).contains(&length) {
            let error = match length {
                0..CONTENT_BYTES_MIN => RecordError::PastEnd { field: "subject" },
                _ => RecordError::TooLarge { bytes: length },
            };
            return self.stop(BatchError::Record { position, error });
        }
        let Some((raw, rest)) = self.rest.split_at_checked(RECORD_PREFIX_BYTES + length) else {
            return self.stop(BatchError::Record {
                position,
                error: RecordError::PastEnd { field: "content" },
            });
        };
        self.rest = rest;
        self.position += 1;
        Some(Ok((position, raw)))
    }
}

/// The records of a batch.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    raws: RawRecords<'a>,
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<RecordView<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (position, raw) = match self.raws.next()? {
            Ok(found) => found,
            Err(error) => return Some(Err(error)),
        };
        match record::view(position, raw, &raw[RECORD_PREFIX_BYTES..]) {
            Ok(view) => Some(Ok(view)),
            Err(error) => {
                self.raws.rest = &[];
                self.raws.position = self.raws.count;
                Some(Err(BatchError::Record { position, error }))
            }
        }
    }
}

/// An iterator over the [`RecordBrief`]s of a batch.
#[derive(Debug, Clone)]
pub struct Briefs<'a>(BriefSource<'a>);

#[derive(Debug, Clone)]
enum BriefSource<'a> {
    Records(RawRecords<'a>),
    Summary(KafkaBriefs<'a>),
}

impl<'a> Iterator for Briefs<'a> {
    type Item = Result<RecordBrief<'a>, BatchError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let raws = match &mut self.0 {
            BriefSource::Records(raws) => raws,
            BriefSource::Summary(briefs) => return briefs.next(),
        };
        let (position, raw) = match raws.next()? {
            Ok(found) => found,
            Err(error) => return Some(Err(error)),
        };
        let content = &raw[RECORD_PREFIX_BYTES..];
        match record::decode_brief(content) {
            Ok((subject, message_id)) => Some(Ok(RecordBrief {
                position,
                size: content.len() as u32,
                subject,
                message_id,
            })),
            Err(error) => {
                (raws.rest, raws.position) = (&[], raws.count);
                Some(Err(BatchError::Record { position, error }))
            }
        }
    }
}

/// Decompresses the body of a batch. Returns `None` if it is not compressed.
fn decompress(encoded: &[u8], header: &BatchHeader) -> Result<Option<Bytes>, BatchError> {
    if header.is_kafka {
        let kafka = KafkaBatch::of(encoded).ok_or(BatchError::Flags { found: FLAG_KAFKA })?;
        return Ok(Some(kafka.to_native(Codec::None)?.slice(HEADER_BYTES..)));
    }
    match header.codec {
        Codec::None => Ok(None),
        Codec::Lz4 => decompress_lz4(&encoded[HEADER_BYTES..], header.body_bytes).map(Some),
        Codec::Zstd => decompress_zstd(&encoded[HEADER_BYTES..], header.body_bytes).map(Some),
    }
}

fn decompress_lz4(stored: &[u8], body_bytes: u32) -> Result<Bytes, BatchError> {
    let mut body = vec![0; body_bytes as usize];
    let bytes = lz4_flex::block::decompress_into(stored, &mut body).map_err(|error| BatchError::Decompress {
        codec: Codec::Lz4,
        detail: error.to_string(),
    })?;
    exact(body, bytes, body_bytes)
}

thread_local! {
    /// A zstd decompression context. It takes about 150 KiB, so each thread reuses one.
    static ZSTD: RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { RefCell::new(None) };
}

fn decompress_zstd(stored: &[u8], body_bytes: u32) -> Result<Bytes, BatchError> {
    let fail = |detail: String| BatchError::Decompress {
        codec: Codec::Zstd,
        detail,
    };
    // The body must be exactly one frame.
    match zstd::zstd_safe::find_frame_compressed_size(stored) {
        Ok(bytes) if bytes == stored.len() => {}
        Ok(bytes) => {
            return Err(fail(format!("{} bytes after the frame", stored.len() - bytes)));
        }
        Err(_) => return Err(fail("the body is not a single complete frame".into())),
    }
    let mut body = vec![0; body_bytes as usize];
    let bytes = ZSTD
        .with_borrow_mut(|context| {
            let context = match context {
                Some(context) => context,
                None => context.insert(zstd::bulk::Decompressor::new()?),
            };
            context.decompress_to_buffer(stored, body.as_mut_slice())
        })
        .map_err(|error: std::io::Error| fail(error.to_string()))?;
    exact(body, bytes, body_bytes)
}

fn exact(body: Vec<u8>, found: usize, declared: u32) -> Result<Bytes, BatchError> {
    if found != declared as usize {
        return Err(BatchError::DecompressedLength { declared, found });
    }
    Ok(Bytes::from(body))
}
