//! Decompresses the records of a batch.

use std::borrow::Cow;
use std::cell::RefCell;
use std::io::Read;

use zstd::zstd_safe::{DCtx, ResetDirective, find_frame_compressed_size};

use super::{Input, RecordError, Result};

/// The start of the framing of snappy-java: a magic number and two version numbers.
pub(super) const XERIAL_HEADER: &[u8] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const XERIAL_MAGIC: &[u8] = XERIAL_HEADER.split_at(8).0;

const LZ4_MAGIC: [u8; 4] = 0x184D_2204_u32.to_le_bytes();
/// The flags of an LZ4 frame.
pub(super) const LZ4_HAS_SIZE: u8 = 1 << 3;
const LZ4_HAS_INDEPENDENT_BLOCKS: u8 = 1 << 5;

/// The compression ratio for which memory is reserved.
const EXPECTED_RATIO: usize = 8;

const UNDECODABLE: RecordError = RecordError::Malformed("the records cannot be decompressed");

thread_local! {
    /// Each thread reuses one context, because allocating its buffers costs more than a small batch does.
    static ZSTD: RefCell<DCtx<'static>> = RefCell::default();
}

/// The values are the attributes of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

/// The decompressed records of a batch.
#[derive(Debug)]
pub struct Body<'a> {
    bytes: Cow<'a, [u8]>,
    has_usual_framing: bool,
}

impl Body<'_> {
    /// Returns whether the records were in one frame of the kind that every client decompresses.
    pub(super) fn has_usual_framing(&self) -> bool {
        self.has_usual_framing
    }
}

impl std::ops::Deref for Body<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Compression {
    pub(super) fn of(attributes: i16) -> Result<Self> {
        Ok(match attributes & 7 {
            0 => Self::None,
            1 => Self::Gzip,
            2 => Self::Snappy,
            3 => Self::Lz4,
            4 => Self::Zstd,
            other => return Err(RecordError::Codec(other)),
        })
    }

    pub(super) fn decompress(self, stored: &[u8], bytes_max: usize) -> Result<Body<'_>> {
        let (mut rest, mut body) = (stored, Vec::new());
        let mut append = |decoder: &mut dyn Read| {
            body.reserve(bytes_max.min(stored.len() * EXPECTED_RATIO));
            let read = decoder.take((bytes_max + 1 - body.len()) as u64).read_to_end(&mut body);
            read.map_err(|_| UNDECODABLE)?;
            if body.len() > bytes_max {
                return Err(RecordError::TooLarge(bytes_max));
            }
            Ok(())
        };
        let has_usual_framing = match self {
            Self::None => {
                return Ok(Body {
                    bytes: stored.into(),
                    has_usual_framing: true,
                });
            }
            Self::Snappy => {
                body = unsnap(stored, bytes_max)?;
                stored.starts_with(XERIAL_HEADER) || !stored.starts_with(XERIAL_MAGIC)
            }
            Self::Gzip => {
                append(&mut flate2::bufread::GzDecoder::new(&mut rest))?;
                if !rest.is_empty() {
                    append(&mut flate2::bufread::MultiGzDecoder::new(rest))?;
                }
                rest.is_empty()
            }
            Self::Lz4 => {
                append(&mut lz4_flex::frame::FrameDecoder::new(&mut rest))?;
                rest.is_empty() && has_independent_blocks(stored)
            }
            Self::Zstd => {
                ZSTD.with_borrow_mut(|context| {
                    context.reset(ResetDirective::SessionOnly).map_err(|_| UNDECODABLE)?;
                    append(&mut zstd::Decoder::with_context(stored, context))
                })?;
                find_frame_compressed_size(stored) == Ok(stored.len())
            }
        };
        Ok(Body {
            bytes: body.into(),
            has_usual_framing,
        })
    }
}

/// Kafka's Java client rejects linked blocks, and the legacy format.
fn has_independent_blocks(frame: &[u8]) -> bool {
    let flags = frame.strip_prefix(&LZ4_MAGIC).and_then(<[u8]>::first);
    flags.is_some_and(|flags| flags & LZ4_HAS_INDEPENDENT_BLOCKS != 0)
}

fn unsnap(stored: &[u8], bytes_max: usize) -> Result<Vec<u8>> {
    let (mut input, mut body, is_framed) = (Input(stored), Vec::new(), stored.starts_with(XERIAL_MAGIC));
    if is_framed {
        input.take(XERIAL_HEADER.len())?;
    }
    while !input.0.is_empty() {
        let length = if is_framed { input.i32()? as usize } else { stored.len() };
        let (block, start) = (input.take(length)?, body.len());
        let end = start + snap::raw::decompress_len(block).map_err(|_| UNDECODABLE)?;
        if end > bytes_max {
            return Err(RecordError::TooLarge(bytes_max));
        }
        body.resize(end, 0);
        snap::raw::Decoder::new()
            .decompress(block, &mut body[start..])
            .map_err(|_| UNDECODABLE)?;
    }
    Ok(body)
}
