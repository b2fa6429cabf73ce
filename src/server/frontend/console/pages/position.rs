//! Parses the positions in a stream that users type.

use std::time::UNIX_EPOCH;

use crate::model::date;
use crate::wire::v1::{self, start_position::At};

pub const EXPECTED: &str =
    "expected `beginning`, `end`, a sequence, a time such as `2026-12-24 18:00`, or an age such as `15m`";

pub fn parse(text: &str) -> Option<At> {
    let ago = || {
        let age = humantime::parse_duration(text.trim_end_matches(" ago")).ok()?;
        u64::try_from(UNIX_EPOCH.elapsed().ok()?.saturating_sub(age).as_micros()).ok()
    };
    match (text, text.replace(',', "").parse()) {
        ("beginning", _) => Some(At::Beginning(v1::Beginning {})),
        ("end" | "new", _) => Some(At::New(v1::New {})),
        (_, Ok(sequence)) => Some(At::Sequence(sequence)),
        (_, Err(_)) => date::parse_lenient_us(text.trim_end_matches(" UTC"))
            .or_else(ago)
            .map(At::TimeUs),
    }
}
