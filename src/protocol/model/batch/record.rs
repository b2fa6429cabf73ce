//! Zero-copy decoding of a single record.

use std::str;

use super::{
    FLAG_EVENT_TIME, FLAG_HEADERS, FLAG_KEY, FLAG_LONG_SUBJECT, FLAG_MESSAGE_ID, FLAGS_VERSION_1, HEADERS_MAX,
    KEY_BYTES_MAX, RecordError,
};
use crate::model::TimeUs;
use crate::model::limits::SHORT_SUBJECT_BYTES_MAX;

/// A record of a batch, borrowed from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordView<'a> {
    /// The zero-based position in the batch.
    pub position: u32,
    /// The subject.
    pub subject: &'a str,
    /// The partition key.
    pub key: Option<&'a [u8]>,
    /// The deduplication ID.
    pub message_id: Option<&'a str>,
    /// The application-defined timestamp.
    pub event_time: Option<TimeUs>,
    /// Name and value pairs, in order; names may repeat.
    pub headers: Headers<'a>,
    /// The message body.
    pub payload: &'a [u8],
    /// The encoded record, including its length and CRC, for copying into another batch.
    pub raw: &'a [u8],
    /// The size of the record's content, which is the message size that limits apply to.
    pub size: u32,
}

impl<'a> RecordView<'a> {
    /// Returns the fields of a copy that has other headers.
    pub fn with_headers(&self, headers: &'a [(&'a str, &'a [u8])]) -> super::RecordFields<'a> {
        super::RecordFields {
            subject: self.subject,
            key: self.key,
            message_id: self.message_id,
            event_time: self.event_time,
            headers,
            payload: self.payload,
        }
    }
}

/// The fields of a record that the state machine needs. Cheaper to decode than a [`RecordView`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordBrief<'a> {
    /// The zero-based position in the batch.
    pub position: u32,
    /// The message size that limits apply to.
    pub size: u32,
    /// The subject as raw bytes. It was validated when the batch was published.
    pub subject: &'a [u8],
    /// The deduplication ID as raw bytes. It was validated when the batch was published.
    pub message_id: Option<&'a [u8]>,
}

/// The headers of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Headers<'a> {
    count: u16,
    bytes: &'a [u8],
}

impl<'a> Headers<'a> {
    /// Returns the number of headers.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the value of the first header with this name.
    pub fn get(self, name: &str) -> Option<&'a [u8]> {
        self.into_iter()
            .find(|(found, _)| *found == name)
            .map(|(_, value)| value)
    }
}

impl<'a> IntoIterator for Headers<'a> {
    type Item = (&'a str, &'a [u8]);
    type IntoIter = HeadersIter<'a>;

    fn into_iter(self) -> HeadersIter<'a> {
        HeadersIter { rest: self.bytes }
    }
}

/// An iterator over the names and values of headers.
#[derive(Debug, Clone)]
pub struct HeadersIter<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for HeadersIter<'a> {
    type Item = (&'a str, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        // The headers were validated when the record was decoded, so these calls fail only at the end.
        let name = take_short(&mut self.rest, "header").ok()?;
        let name = str::from_utf8(name).ok()?;
        let value = take_header_value(&mut self.rest).ok()?;
        Some((name, value))
    }
}

/// The fields of a record's content, in the order of the format.
pub(super) struct Content<'a> {
    pub subject: &'a [u8],
    pub key: Option<&'a [u8]>,
    pub message_id: Option<&'a [u8]>,
    pub event_time: Option<TimeUs>,
    pub headers: Headers<'a>,
    pub payload: &'a [u8],
}

#[inline]
fn take<'a>(rest: &mut &'a [u8], count: usize, field: &'static str) -> Result<&'a [u8], RecordError> {
    let (taken, after) = rest.split_at_checked(count).ok_or(RecordError::PastEnd { field })?;
    *rest = after;
    Ok(taken)
}

#[inline]
fn take_array<'a, const N: usize>(rest: &mut &'a [u8], field: &'static str) -> Result<&'a [u8; N], RecordError> {
    let (taken, after) = rest.split_first_chunk::<N>().ok_or(RecordError::PastEnd { field })?;
    *rest = after;
    Ok(taken)
}

/// Reads a field with a one-byte length prefix.
#[inline]
fn take_short<'a>(rest: &mut &'a [u8], field: &'static str) -> Result<&'a [u8], RecordError> {
    let [length] = *take_array::<1>(rest, field)?;
    take(rest, usize::from(length), field)
}

#[inline]
fn take_header_value<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], RecordError> {
    let length = u32::from_le_bytes(*take_array::<4>(rest, "header value")?);
    take(rest, length as usize, "header value")
}

/// Decodes the flags and subject, and returns them with the remaining bytes.
#[inline]
fn decode_start(content: &[u8]) -> Result<(u8, &[u8], &[u8]), RecordError> {
    let mut rest = content;
    let [flags] = *take_array::<1>(&mut rest, "flags")?;
    let subject = match flags & !FLAGS_VERSION_1 {
        0 => take_short(&mut rest, "subject")?,
        FLAG_LONG_SUBJECT => {
            let length = usize::from(u16::from_le_bytes(*take_array::<2>(&mut rest, "subject")?));
            if length <= SHORT_SUBJECT_BYTES_MAX {
                return Err(RecordError::Flags { found: flags });
            }
            take(&mut rest, length, "subject")?
        }
        _ => return Err(RecordError::Flags { found: flags }),
    };
    Ok((flags, subject, rest))
}

#[inline]
fn take_key<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], RecordError> {
    let length = usize::from(u16::from_le_bytes(*take_array::<2>(rest, "key")?));
    if length == 0 || length > KEY_BYTES_MAX {
        return Err(RecordError::Key { bytes: length });
    }
    take(rest, length, "key")
}

#[inline]
fn take_message_id<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], RecordError> {
    let id = take_short(rest, "message id")?;
    if id.is_empty() {
        return Err(RecordError::MessageId { bytes: 0 });
    }
    Ok(id)
}

/// Decodes only the subject and message ID, which are all that the state machine needs.
#[inline]
pub(super) fn decode_brief(content: &[u8]) -> Result<(&[u8], Option<&[u8]>), RecordError> {
    let (flags, subject, mut rest) = decode_start(content)?;
    if flags & FLAG_MESSAGE_ID == 0 {
        return Ok((subject, None));
    }
    if flags & FLAG_KEY != 0 {
        take_key(&mut rest)?;
    }
    Ok((subject, Some(take_message_id(&mut rest)?)))
}

/// Decodes only the event time.
#[inline]
pub(super) fn decode_event_time(content: &[u8]) -> Result<Option<TimeUs>, RecordError> {
    let (flags, _, mut rest) = decode_start(content)?;
    if flags & FLAG_EVENT_TIME == 0 {
        return Ok(None);
    }
    if flags & FLAG_KEY != 0 {
        take_key(&mut rest)?;
    }
    if flags & FLAG_MESSAGE_ID != 0 {
        take_message_id(&mut rest)?;
    }
    let time = take_array::<8>(&mut rest, "event time")?;
    Ok(Some(TimeUs::new(u64::from_le_bytes(*time))))
}

/// Decodes all fields. Validates lengths and the UTF-8 of header names, but leaves the subject and ID as bytes.
#[inline]
pub(super) fn decode(content: &[u8]) -> Result<Content<'_>, RecordError> {
    let (flags, subject, mut rest) = decode_start(content)?;
    let key = match flags & FLAG_KEY {
        0 => None,
        _ => Some(take_key(&mut rest)?),
    };
    let message_id = match flags & FLAG_MESSAGE_ID {
        0 => None,
        _ => Some(take_message_id(&mut rest)?),
    };
    let event_time = match flags & FLAG_EVENT_TIME {
        0 => None,
        _ => Some(TimeUs::new(u64::from_le_bytes(*take_array::<8>(
            &mut rest,
            "event time",
        )?))),
    };
    let headers = match flags & FLAG_HEADERS {
        0 => Headers::default(),
        _ => take_headers(&mut rest)?,
    };
    Ok(Content {
        subject,
        key,
        message_id,
        event_time,
        headers,
        payload: rest,
    })
}

fn take_headers<'a>(rest: &mut &'a [u8]) -> Result<Headers<'a>, RecordError> {
    let count = u16::from_le_bytes(*take_array::<2>(rest, "headers")?);
    if count == 0 || usize::from(count) > HEADERS_MAX {
        return Err(RecordError::HeaderCount {
            count: usize::from(count),
        });
    }
    let begin = *rest;
    for _ in 0..count {
        let name = take_short(rest, "header name")?;
        if name.is_empty() {
            return Err(RecordError::HeaderName { bytes: 0 });
        }
        str::from_utf8(name).map_err(|_| RecordError::NotUtf8 { field: "header name" })?;
        take_header_value(rest)?;
    }
    let bytes = &begin[..begin.len() - rest.len()];
    Ok(Headers { count, bytes })
}

/// Like [`decode`], but also converts the subject and ID to strings.
#[inline]
pub(super) fn view<'a>(position: u32, raw: &'a [u8], content: &'a [u8]) -> Result<RecordView<'a>, RecordError> {
    let fields = decode(content)?;
    let text = |bytes, field| str::from_utf8(bytes).map_err(|_| RecordError::NotUtf8 { field });
    Ok(RecordView {
        position,
        subject: text(fields.subject, "subject")?,
        key: fields.key,
        message_id: fields.message_id.map(|id| text(id, "message id")).transpose()?,
        event_time: fields.event_time,
        headers: fields.headers,
        payload: fields.payload,
        raw,
        size: content.len() as u32,
    })
}
