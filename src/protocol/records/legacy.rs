//! Decodes the message formats 0 and 1, which brokers wrote before Kafka 0.11 and keep until retention deletes them.

use std::borrow::Cow;

use super::compression::LZ4_HAS_SIZE;
use super::{Compression, Input, Record, RecordError, Result, TimestampType};

/// The start of the descriptor of an LZ4 frame.
const LZ4_FLAGS_AT: usize = 4;

/// One message. The value of a compressed message is a sequence of other messages.
pub struct Message<'a> {
    pub compression: Compression,
    format: u8,
    offset: i64,
    record: Record<'a>,
}

impl<'a> Message<'a> {
    /// Reads the next message, and verifies its checksum.
    pub fn read(input: &mut Input<'a>) -> Result<Self> {
        let offset = i64::from_be_bytes(input.array()?);
        let length = input.i32()?;
        let mut input = Input(input.take(length as usize)?);
        if u32::from_be_bytes(input.array()?) != crc32fast::hash(input.0) {
            return Err(RecordError::Checksum);
        }
        let [format, attributes] = input.array()?;
        let timestamp_ms = match format {
            0 => -1,
            1 => i64::from_be_bytes(input.array()?),
            _ => return Err(RecordError::Malformed("the message has an unknown format")),
        };
        let mut record = Record {
            timestamp_ms,
            ..Record::default()
        };
        if attributes & TimestampType::Append as u8 != 0 {
            record.timestamp_type = TimestampType::Append;
        }
        for field in [&mut record.key, &mut record.value] {
            let length = input.i32()?;
            *field = input.nullable(length.into())?;
        }
        input.end("a message has trailing bytes")?;
        Ok(Self {
            compression: Compression::of(attributes.into())?,
            format,
            offset,
            record,
        })
    }

    /// Calls `each` with every record and its offset. Decompresses at most `bytes_max` bytes.
    pub fn visit<E: From<RecordError>>(
        &self,
        bytes_max: usize,
        mut each: impl FnMut(i64, &Record<'_>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        if self.compression == Compression::None {
            return each(self.offset, &self.record);
        }
        let compressed = self.compressed();
        let body = self.compression.decompress(&compressed, bytes_max)?;
        let (mut input, mut messages) = (Input(&body), Vec::new());
        while !input.0.is_empty() {
            messages.push(Message::read(&mut input)?);
        }
        // The wrapper has the offset of its last message. In format 1, the inner offsets are relative.
        let base = match messages.last() {
            Some(last) if self.format > 0 => self.offset.saturating_sub(last.offset).max(0),
            _ => 0,
        };
        for mut message in messages {
            if message.compression != Compression::None {
                return Err(RecordError::Malformed("a compressed message contains another").into());
            }
            message.record.timestamp_type = self.record.timestamp_type;
            if self.record.timestamp_type == TimestampType::Append {
                message.record.timestamp_ms = self.record.timestamp_ms;
            }
            each(base.saturating_add(message.offset), &message.record)?;
        }
        Ok(())
    }

    /// Returns the value. In format 0, Kafka computes the header checksum of an LZ4 frame wrongly, so it is replaced.
    fn compressed(&self) -> Cow<'a, [u8]> {
        let mut value = Cow::Borrowed(self.record.value.unwrap_or_default());
        if (self.format, self.compression) == (0, Compression::Lz4)
            && let Some(flags) = value.get(LZ4_FLAGS_AT)
            && let checksum_at = LZ4_FLAGS_AT + if flags & LZ4_HAS_SIZE == 0 { 2 } else { 10 }
            && checksum_at < value.len()
        {
            let hash = twox_hash::XxHash32::oneshot(0, &value[LZ4_FLAGS_AT..checksum_at]);
            value.to_mut()[checksum_at] = (hash >> 8) as u8;
        }
        value
    }
}
