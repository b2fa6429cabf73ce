//! Formats message headers for human-readable output.

use super::output::printable;
use super::scheduled::Schedule;
use super::units::{show_duration_us, show_time_s};
use crate::client::StoredMessage;
use crate::client::model::instruction::{MARKER_REASON, TTL, span_us};
use crate::client::model::schedule::is_of_schedule;

/// Longer header values are truncated; `--jsonl` prints them in full.
const VALUE_CHARS_MAX: usize = 200;

/// Returns one note per header. TTL, schedule and delete marker headers are described in words, and all other headers
/// as `NAME: VALUE`.
fn describe(headers: &[(&str, &[u8])], append_time_us: u64) -> Vec<String> {
    let mut notes = Vec::new();
    let schedule = Schedule::from_headers(headers.iter().copied(), append_time_us);
    if let Some(schedule) = &schedule {
        let mut note = format!("scheduled for {}", show_time_s(schedule.next_us));
        note.extend(
            schedule
                .interval_us
                .map(|us| format!(", then every {}", show_duration_us(us))),
        );
        note.extend(
            schedule
                .target
                .iter()
                .map(|target| format!(", as {}", printable(target.as_bytes(), usize::MAX))),
        );
        notes.push(note);
    }
    for (name, value) in headers {
        let text = printable(value, VALUE_CHARS_MAX);
        if schedule.is_some() && is_of_schedule(name) {
            continue;
        }
        // The TTL of a scheduled message starts only at its delivery, so no expiry time is shown for it.
        let is_running_ttl = name.eq_ignore_ascii_case(TTL) && schedule.is_none();
        let ttl = if is_running_ttl { span_us(&text) } else { None };
        notes.push(match ttl {
            Some(ttl) => format!("expires {}", show_time_s(append_time_us.saturating_add(ttl))),
            None if name.eq_ignore_ascii_case(MARKER_REASON) => format!("delete marker: {}", text.to_lowercase()),
            None => format!("{}: {text}", printable(name.as_bytes(), VALUE_CHARS_MAX)),
        });
    }
    notes
}

/// Formats headers as bracketed notes to print before a payload, such as
/// `[scheduled for 2026-01-31T12:00:00Z] [source: tour] `. Returns an empty string if there are no headers.
pub(super) fn prefix<'a>(headers: impl Iterator<Item = (&'a str, &'a [u8])>, append_time_us: u64) -> String {
    let notes = describe(&headers.collect::<Vec<_>>(), append_time_us);
    notes.iter().map(|note| format!("[{note}] ")).collect()
}

pub(super) fn headers_of(message: &StoredMessage) -> impl Iterator<Item = (&str, &[u8])> {
    message.headers.iter().map(|(name, value)| (name.as_str(), &value[..]))
}

/// Like [`prefix`], but takes the headers and append time from a stored message.
pub(super) fn prefix_of(message: &StoredMessage) -> String {
    prefix(headers_of(message), message.append_time_us)
}
