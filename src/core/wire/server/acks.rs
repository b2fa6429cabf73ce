//! Decodes session frames with a list of acks, which may be far longer than the limit on a request's values.
//!
//! Such a list is decoded one ack at a time. Consecutive acks become one range, and the number of ranges is limited.

use bytes::Bytes;
use prost::encoding::{self, DecodeContext};
use tonic::{Code, Status};

use crate::model::limits::REQUEST_VALUES_MAX;
use crate::wire::codec::{self, TOO_MANY_VALUES, malformed};
use crate::wire::v1::consume_session_request::Frame;
use crate::wire::v1::{Ack, ConsumeAcks, ConsumeSessionRequest};

/// Maximum number of ranges in a list. That many acks fill the largest request, and take 144 MiB in memory.
const RANGES_MAX: usize = 1 << 21;

/// The number of the field `acks` in `ConsumeSessionRequest`.
const FRAME_FIELD: u32 = 3;
/// The number of the field `acks` in `ConsumeAcks`.
const LIST_FIELD: u32 = 1;

pub(super) fn decode_frame(encoded: Bytes) -> Result<ConsumeSessionRequest, Status> {
    match codec::decode_limited(encoded.clone()) {
        Err(status) if status.code() == Code::OutOfRange => {}
        result => return result,
    }
    // Protobuf merges the occurrences of a message field as if they were concatenated.
    let mut frame = Vec::new();
    let rest = split_field(encoded, FRAME_FIELD, |part| {
        frame.extend_from_slice(&part);
        Ok(())
    })?;
    if codec::decode_limited::<ConsumeSessionRequest>(rest)?.frame.is_some() {
        return Err(codec::too_many_values());
    }
    let (acks, rest) = split_acks(frame.into())?;
    let frame = Frame::Acks(ConsumeAcks {
        acks,
        ..codec::decode_limited(rest)?
    });
    Ok(ConsumeSessionRequest { frame: Some(frame) })
}

/// Returns the acks of a `ConsumeAcks`, and the message without them.
fn split_acks(message: Bytes) -> Result<(Vec<Ack>, Bytes), Status> {
    // Growing the list would need several times its size. Capacity that stays unused is never paged in.
    let mut ranges: Vec<Ack> = Vec::with_capacity(RANGES_MAX.min(message.len() / 2));
    let mut without_sequence = 0;
    let rest = split_field(message, LIST_FIELD, |encoded| {
        let ack: Ack = codec::decode(encoded)?;
        // An empty ack takes only two bytes, and is invalid. It is not exempt from the limit on values.
        without_sequence += usize::from(ack.sequence == 0);
        if without_sequence > REQUEST_VALUES_MAX {
            return Err(codec::too_many_values());
        }
        if let Some(last) = ranges.last_mut().filter(|last| continues(last, &ack)) {
            last.count = last.count.max(1).saturating_add(ack.count.max(1));
        } else if ranges.len() < RANGES_MAX {
            ranges.push(ack);
        } else {
            let message = format!("{TOO_MANY_VALUES}; send at most {RANGES_MAX} ranges of acks at a time");
            return Err(Status::out_of_range(message));
        }
        Ok(())
    })?;
    ranges.shrink_to_fit();
    Ok((ranges, rest))
}

/// Returns whether `next` starts where `range` ends, and is the same in every other respect.
fn continues(range: &Ack, next: &Ack) -> bool {
    let Ack {
        shard,
        sequence,
        count: _,
        kind,
        delay_us,
        session,
        attempt,
        ref reason,
    } = *next;
    range.sequence.checked_add(range.count.max(1)) == Some(sequence)
        && (range.shard, range.kind, range.delay_us) == (shard, kind, delay_us)
        && (range.session, range.attempt, &range.reason) == (session, attempt, reason)
}

/// Passes each value of a length-delimited field to `visit`. Returns the message without that field.
fn split_field(
    mut message: Bytes,
    field: u32,
    mut visit: impl FnMut(Bytes) -> Result<(), Status>,
) -> Result<Bytes, Status> {
    let whole = message.clone();
    let mut rest = Vec::new();
    while !message.is_empty() {
        let start = whole.len() - message.len();
        let (number, wire_type) = encoding::decode_key(&mut message).map_err(malformed)?;
        if number == field {
            let mut value = Bytes::new();
            encoding::bytes::merge(wire_type, &mut value, &mut message, DecodeContext::default()).map_err(malformed)?;
            visit(value)?;
        } else {
            encoding::skip_field(wire_type, number, &mut message, DecodeContext::default()).map_err(malformed)?;
            rest.extend_from_slice(&whole[start..whole.len() - message.len()]);
        }
    }
    Ok(rest.into())
}
