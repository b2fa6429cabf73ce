//! The frame around every stored value: a version byte, a CRC-32, and the payload.
//!
//! The CRC covers the key as well as the version and payload, so a value is never accepted under the wrong key.

use crate::error::{Area, StorageError};
use crate::keys::Key;

/// The version byte of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// The value is complete.
    Inline = 1,
    /// The value points to a payload file. Valid only for log entries and batches, and never sent to another node.
    External = 2,
}

/// Size of the header (version and CRC) that precedes the payload of a stored value.
pub const FRAME_BYTES: usize = 5;

/// The value that stands for batches that were lost with a table block. It is followed by a record if a possibly
/// outdated version of the batch has survived.
pub const MARKER: &[u8] = b"\0lost";

/// Builds a stored value with its version and CRC header. The `payload` closure appends the payload to the buffer.
pub fn frame(key: &[u8], payload_bytes: usize, payload: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::with_capacity(FRAME_BYTES + payload_bytes);
    frame_into(&mut out, key, payload);
    out
}

/// Like [`frame`], but reuses a buffer.
pub fn frame_into(out: &mut Vec<u8>, key: &[u8], payload: impl FnOnce(&mut Vec<u8>)) {
    frame_as(Layout::Inline, out, key, payload);
}

/// Like [`frame_into`], with an explicit layout.
pub fn frame_as(layout: Layout, out: &mut Vec<u8>, key: &[u8], payload: impl FnOnce(&mut Vec<u8>)) {
    out.clear();
    out.push(layout as u8);
    out.extend_from_slice(&[0; 4]);
    payload(out);
    let crc = checksum(key, layout as u8, &out[FRAME_BYTES..]);
    out[1..FRAME_BYTES].copy_from_slice(&crc.to_le_bytes());
}

fn checksum(key: &[u8], version: u8, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(&[version]);
    hasher.update(payload);
    hasher.finalize()
}

/// Verifies the version and CRC of a stored value, and returns its payload.
pub fn unframe<'v>(area: Area, key: &[u8], value: &'v [u8]) -> Result<&'v [u8], StorageError> {
    match unframe_any(area, key, value)? {
        (Layout::Inline, payload) => Ok(payload),
        (Layout::External, _) => Err(corrupt(area, key, "unexpected pointer")),
    }
}

/// Like [`unframe`], but accepts either layout.
pub fn unframe_any<'v>(area: Area, key: &[u8], value: &'v [u8]) -> Result<(Layout, &'v [u8]), StorageError> {
    let Some((head, payload)) = value.split_at_checked(FRAME_BYTES) else {
        return Err(corrupt(
            area,
            key,
            format!("the value is only {} bytes long", value.len()),
        ));
    };
    let layout = match head[0] {
        1 => Layout::Inline,
        2 => Layout::External,
        _ if head == MARKER => return Err(corrupt(area, key, "it was in a damaged table block or snapshot")),
        unknown => return Err(corrupt(area, key, format!("unknown frame version {unknown}"))),
    };
    let stored = u32::from_le_bytes([head[1], head[2], head[3], head[4]]);
    let computed = checksum(key, head[0], payload);
    if stored != computed {
        return Err(corrupt(
            area,
            key,
            format!("CRC {computed:08x} instead of {stored:08x}"),
        ));
    }
    Ok((layout, payload))
}

/// Builds a corruption error for the given key.
pub fn corrupt(area: Area, key: &[u8], detail: impl Into<String>) -> StorageError {
    let detail = detail.into();
    match Key::decode(key) {
        Some(known) => StorageError::Corrupt {
            area,
            kind: known.kind(),
            key: known.to_string(),
            detail,
        },
        None => StorageError::Corrupt {
            area,
            kind: "unknown key",
            key: key.escape_ascii().to_string(),
            detail,
        },
    }
}

/// Appends a LEB128 number.
pub fn put_varint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push((n as u8 & 0x7F) | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Consumes a LEB128 number from the front of `bytes`.
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut n = 0u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        if shift == 63 && byte > 1 {
            return None;
        }
        n |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(n);
        }
    }
    None
}

/// Consumes a little-endian `u64` from the front of `bytes`.
pub fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    let (head, rest) = bytes.split_first_chunk::<8>()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*head))
}

/// Consumes a little-endian `u32` from the front of `bytes`.
pub fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    let (head, rest) = bytes.split_first_chunk::<4>()?;
    *bytes = rest;
    Some(u32::from_le_bytes(*head))
}
