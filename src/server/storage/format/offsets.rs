//! Compact encoding of sorted lists of message offsets. It is used for subject index entries ("postings"), and for the
//! lists of a batch's deleted and rejected records.
//!
//! A list is one format byte followed by varints. The encoder picks the shorter of formats 0 and 1.
//!
//! - Format 0 (gaps): for each offset, the number of offsets skipped since the previous one, or since zero.
//! - Format 1 (runs): pairs of gap and run length minus one. A stream with a single subject has one run per batch.
//! - Format 2 (subject index entries, from feature level 3): the three fields of a [`Location`], then a list in format
//!   0 or 1.

use super::record::{put_varint, take_varint};
use crate::machine::port::Location;
use crate::model::Sequence;

const GAPS: u8 = 0;
const RUNS: u8 = 1;
const LOCATED: u8 = 2;

/// Encodes the offsets of a subject index entry, together with the position and size of the last message in it.
pub fn encode_located(out: &mut Vec<u8>, list: &[u32], location: Location) {
    out.push(LOCATED);
    for number in [location.batch_offset, location.batch_messages, location.size] {
        put_varint(out, u64::from(number));
    }
    encode(out, list);
}

/// Like [`decode`], but also returns the location, if present.
pub fn decode_located(bytes: &[u8], max: usize) -> Option<(Vec<u32>, Option<Location>)> {
    let Some(mut rest) = bytes.strip_prefix(&[LOCATED]) else {
        return Some((decode_list(bytes, max)?, None));
    };
    let mut number = || u32::try_from(take_varint(&mut rest)?).ok();
    let location = Location {
        batch_offset: number()?,
        batch_messages: number()?,
        size: number()?,
    };
    Some((decode_list(rest, max)?, Some(location)))
}

/// Appends the encoding of a sorted list to `out`.
pub fn encode(out: &mut Vec<u8>, list: &[u32]) {
    let runs = count_runs(list);
    if runs * 2 < list.len() {
        out.push(RUNS);
        let mut next = 0u64;
        let mut i = 0;
        while i < list.len() {
            let start = i;
            while i + 1 < list.len() && u64::from(list[i + 1]) == u64::from(list[i]) + 1 {
                i += 1;
            }
            put_varint(out, u64::from(list[start]) - next);
            put_varint(out, (i - start) as u64);
            next = u64::from(list[i]) + 1;
            i += 1;
        }
    } else {
        out.push(GAPS);
        let mut next = 0u64;
        for &n in list {
            put_varint(out, u64::from(n) - next);
            next = u64::from(n) + 1;
        }
    }
}

fn count_runs(list: &[u32]) -> usize {
    let breaks = list
        .array_windows()
        .filter(|&&[one, next]| u64::from(next) != u64::from(one) + 1)
        .count();
    breaks + usize::from(!list.is_empty())
}

/// Decodes a list that occupies all of `bytes`. Returns `None` if it is invalid or has more than `max` offsets.
pub fn decode(bytes: &[u8], max: usize) -> Option<Vec<u32>> {
    decode_located(bytes, max).map(|(list, _)| list)
}

fn decode_list(mut bytes: &[u8], max: usize) -> Option<Vec<u32>> {
    let (&form, rest) = bytes.split_first()?;
    bytes = rest;
    // Fast path for single-byte gaps. These are typical of a batch's deleted records, which are decoded every time a
    // key is overwritten.
    if form == GAPS && bytes.len() <= max.min(OFFSETS_MAX) && bytes.is_ascii() {
        let mut list = vec![0; bytes.len()];
        let mut next = 0;
        for (number, gap) in list.iter_mut().zip(bytes) {
            *number = next + u32::from(*gap);
            next = *number + 1;
        }
        return Some(list);
    }
    let mut list = Vec::with_capacity(bytes.len().min(max));
    let mut next = 0u64;
    while !bytes.is_empty() {
        let gap = take_varint(&mut bytes)?;
        let run = match form {
            GAPS => 0,
            RUNS => take_varint(&mut bytes)?,
            _ => return None,
        };
        let first = next.checked_add(gap)?;
        let end = first.checked_add(run)?;
        if end > u64::from(u32::MAX) || run >= max as u64 || list.len() + run as usize + 1 > max {
            return None;
        }
        list.extend(first as u32..=end as u32);
        next = end + 1;
    }
    Some(list)
}

/// Returns the sequence that follows the last message in `list`, whose offsets are relative to the sequence `base`.
pub fn end(base: Sequence, list: &[u32]) -> Sequence {
    list.last().map_or(base, |last| base.plus(u64::from(*last) + 1))
}

/// Maximum length of a list. Exceeds the record limit of a batch (`docs/reference/batch.md`) to allow for future
/// formats.
pub const OFFSETS_MAX: usize = 1 << 20;
