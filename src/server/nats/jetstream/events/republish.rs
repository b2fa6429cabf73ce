//! Sends the copy of a stored message to core subscribers, and to the stream that has the copy's subject.
//!
//! A copy is not stored in a stream that one of its `Nats-Stream` headers names, which ends cycles through several
//! streams.

use bytes::Bytes;

use super::store::BestEffort;
use crate::bus::{Message, Publisher};
use crate::jetstream::is_reserved;
use crate::jetstream::json::format_time;
use crate::model::instruction::TTL;
use crate::model::rollup::ROLLUP;
use crate::model::schedule::is_of_schedule;
use crate::service::StreamView;
use crate::service::events::{Republished, record_dropped};
use crate::wire::v1;
use crate::{Nats, headers};

const STREAM_HEADER: &str = "Nats-Stream";

pub(super) fn send(
    nats: &Nats,
    store: &BestEffort,
    stream: &StreamView,
    republished: &Republished,
    headers_only: bool,
    publisher: &mut Publisher,
) {
    let Republished {
        subject,
        stored,
        last_sequence,
    } = republished;
    let Some(original) = &stored.message else { return };
    let (block, payload) = headers::render(&stream.spec, stored);
    let mut block = block
        .with(STREAM_HEADER, &stream.spec.name)
        .with("Nats-Subject", &original.subject)
        .with_number("Nats-Sequence", stored.sequence)
        .with("Nats-Time-Stamp", format_time(stored.append_time_us))
        .with_number("Nats-Last-Sequence", *last_sequence);
    if headers_only {
        block = block.with_number("Nats-Msg-Size", payload.len() as u64);
    }
    let message = Message {
        namespace: &stream.spec.namespace,
        subject,
        headers: &block.finish(),
        payload: if headers_only { &[] } else { &payload[..] },
        ..Message::default()
    };
    nats.bus.publish(&message, publisher);
    if is_reserved(subject) {
        return;
    }
    let Some(target) = nats.service.stream_for_subject(message.namespace, subject) else {
        return;
    };
    // Each republishing stream adds its name, so the headers list the message's path.
    let names_target = |header: &v1::Header| header.name == STREAM_HEADER && header.value == target.spec.name;
    match headers::to_stored(subject, message.headers, Bytes::copy_from_slice(message.payload)) {
        Ok(copy) if copy.headers.iter().any(names_target) => record_dropped(stream, 1, "republishing forms a cycle"),
        Ok(mut copy) => {
            copy.key.clone_from(&original.key);
            copy.headers.retain(|header| applies_to(&target.spec, header));
            store.push(target, copy);
        }
        Err(error) => record_dropped(stream, 1, error),
    }
}

/// Returns `false` for an instruction that the destination stream rejects, or that affects other subjects than the
/// message's own. The right to republish covers only that subject.
fn applies_to(target: &v1::StreamSpec, header: &v1::Header) -> bool {
    if header.name.eq_ignore_ascii_case(ROLLUP) {
        target.allow_rollup && header.value == "subject"
    } else if header.name.eq_ignore_ascii_case(TTL) {
        target.allow_ttl
    } else {
        !is_of_schedule(&header.name)
    }
}
