//! Parses and formats points in time and start positions.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;

use super::duration;
use crate::client::model::{date, micros};
use crate::client::{Client, Start};
use crate::failure::Failure;

/// The first moment after the year 9999, in microseconds since the Unix epoch.
const YEAR_10000_US: u64 = 253_402_300_800_000_000;

/// An absolute or relative time from the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    /// An absolute time, in microseconds since the Unix epoch.
    At(u64),
    Ago(Duration),
}

impl Moment {
    /// Resolves to microseconds since the Unix epoch. A relative time uses the server's clock, which also timestamps
    /// the messages.
    pub(crate) async fn time_us(self, client: &Client) -> Result<u64, Failure> {
        Ok(match self {
            Moment::At(us) => us,
            Moment::Ago(ago) => {
                let now = client.server_info().await?.time_us;
                now.saturating_sub(micros(ago))
            }
        })
    }
}

/// Parses `2026-01-31`, `2026-01-31T12:00`, `2026-01-31 12:00:00.5+05:30`, `@1769860800` (Unix time), `10m` or
/// `10m ago`. A time without an offset is UTC.
pub(crate) fn moment(text: &str) -> Result<Moment, String> {
    let text = text.trim();
    let ago = text.strip_suffix("ago").unwrap_or(text).trim_end();
    if text == "now" {
        return Ok(Moment::Ago(Duration::ZERO));
    }
    if let Ok(ago) = duration(ago.strip_prefix('-').unwrap_or(ago)) {
        return Ok(Moment::Ago(ago));
    }
    let known = match text.strip_prefix('@') {
        Some(number) => epoch_us(number),
        None => date::parse_lenient_us(text),
    };
    known.map(Moment::At).ok_or_else(|| {
        format!(
            "`{text}` is not a time; examples: 2026-01-31, 2026-01-31T12:00:00Z, 2026-01-31T12:00+05:30, \
             @1769860800, or 10m for ten minutes ago"
        )
    })
}

/// Parses a Unix time in seconds. Numbers that would mean the year 5138 or later are read as milli-, micro- or
/// nanoseconds.
fn epoch_us(number: &str) -> Option<u64> {
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(whole) || !is_digits(part) {
        return None;
    }
    let whole: u64 = whole.parse().ok()?;
    Some(match whole {
        0..100_000_000_000 => whole * 1_000_000 + format!("{part:0<6}")[..6].parse::<u64>().ok()?,
        100_000_000_000..100_000_000_000_000 => whole * 1_000,
        100_000_000_000_000..100_000_000_000_000_000 => whole,
        100_000_000_000_000_000.. => whole / 1_000,
    })
}

/// A start position from the command line. Relative times are not resolved yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Begin {
    Start(Start),
    Moment(Moment),
}

impl Begin {
    pub(crate) async fn start(self, client: &Client) -> Result<Start, Failure> {
        match self {
            Begin::Start(start) => Ok(start),
            Begin::Moment(moment) => moment.time_us(client).await.map(Start::TimeUs),
        }
    }
}

/// Prefix that marks a `--from` value as a page cursor.
const CURSOR: &str = "cursor:";

/// Formats a page's cursor so that [`begin`] can parse it.
pub(crate) fn show_cursor(cursor: &[u8]) -> String {
    format!("{CURSOR}{}", BASE64.encode(cursor))
}

/// Parses `beginning`, `new`, a sequence, `last-N`, a [`moment`], or the output of [`show_cursor`].
pub(crate) fn begin(text: &str) -> Result<Begin, String> {
    let text = text.trim();
    let start = match text {
        "beginning" | "first" | "all" => Start::Beginning,
        "new" => Start::New,
        "last" => Start::Last(1),
        _ => {
            if let Some(n) = text.strip_prefix("last-") {
                let n = n.parse();
                if text == "last-per-subject" {
                    return Err("last-per-subject is supported only by `mainstem consumer create`".to_owned());
                }
                n.map(Start::Last)
                    .map_err(|_| format!("expected a number as in last-10, got `{text}`"))?
            } else if let Some(cursor) = text.strip_prefix(CURSOR) {
                let cursor = BASE64.decode(cursor).ok().filter(|cursor| !cursor.is_empty());
                let cursor = cursor.ok_or("the cursor is incomplete; copy the whole value")?;
                Start::Cursor(cursor.into())
            } else if !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()) {
                match text.parse() {
                    Ok(0) => return Err("sequences start at 1".to_owned()),
                    Ok(sequence) => Start::Sequence(sequence),
                    Err(_) => return Err(format!("`{text}` is larger than any sequence")),
                }
            } else if let Ok(position) = super::position(text) {
                match position.shard {
                    Some(shard) => {
                        return Err(format!(
                            "`{text}` is a position in shard {shard}, but this start position applies to every \
                             shard; use {} for that sequence in all shards",
                            position.sequence
                        ));
                    }
                    None => return begin(&position.sequence.to_string()),
                }
            } else {
                return moment(text).map(Begin::Moment).map_err(|_| {
                    format!(
                        "`{text}` is not a start position; use beginning, new, a sequence, last-N, a time \
                         (2026-01-31T12:00:00Z, with an offset such as +05:30, or @1769860800), or a duration ago \
                         (10m)"
                    )
                });
            }
        }
    };
    Ok(Begin::Start(start))
}

/// Formats a time as `2026-01-31T12:00:00.000000Z`.
pub(crate) fn show_time_us(us: u64) -> String {
    format_time(us, |time| humantime::format_rfc3339_micros(time).to_string())
}

/// Formats a time as `2026-01-31T12:00:00.000Z`.
pub(crate) fn show_time_ms(us: u64) -> String {
    format_time(us, |time| humantime::format_rfc3339_millis(time).to_string())
}

/// Formats a time as `2026-01-31T12:00:00Z`.
pub(crate) fn show_time_s(us: u64) -> String {
    format_time(us, |time| humantime::format_rfc3339_seconds(time).to_string())
}

/// Formats a time without panicking on large values. These occur because clients can store any number as an event time,
/// for example a time in nanoseconds.
fn format_time(us: u64, show: impl Fn(std::time::SystemTime) -> String) -> String {
    match us {
        0..YEAR_10000_US => show(UNIX_EPOCH + Duration::from_micros(us)),
        YEAR_10000_US.. => format!("after the year 9999 ({us} µs since 1970)"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(text: &str) -> Option<u64> {
        match moment(text) {
            Ok(Moment::At(us)) => Some(us),
            Ok(Moment::Ago(_)) | Err(_) => None,
        }
    }

    #[test]
    fn all_time_notations_parse_to_the_same_instant() {
        let noon = 1_769_860_800_000_000;
        for text in [
            "2026-01-31T12:00:00Z",
            "2026-01-31T12:00",
            "2026-01-31 12:00:00",
            "2026-01-31t12:00:00z",
            "2026-01-31T12:00:00.000Z",
            "2026-01-31T12:00:00+00:00",
            "2026-01-31T17:30:00+05:30",
            "2026-01-31T17:30:00.000+05:30",
            "2026-01-31 17:30 +0530",
            "2026-01-31T04:00:00.000000-08:00",
            "2026-01-31T04:00-08",
            "2026-02-01T00:00+12:00",
            "@1769860800",
            "@1769860800.0",
            "@1769860800000",
            "@1769860800000000",
            "@1769860800000000000",
        ] {
            assert_eq!(at(text), Some(noon), "{text}");
        }
        assert_eq!(at("2026-01-31"), Some(noon - 43_200_000_000));
        assert_eq!(at("2026-01-31T12:00:00.25+00:00"), Some(noon + 250_000));
        assert_eq!(at("@1769860800.25"), Some(noon + 250_000));
        for bad in [
            "",
            "@",
            "@x",
            "@1.",
            "1769860800",
            "yesterday",
            "2026-13-01",
            "2026-01-31T25:00",
            "2026-01-31T12",
            "2026-01-31T12:00:00+5",
            "2026-01-31T12:00:00+24:00",
            "2026-01-31T12:00:00+05:30Z",
            "2026-01-31T12:00:00.5 CET",
            "1970-01-01T00:00+01:00",
        ] {
            assert!(moment(bad).is_err(), "{bad}");
        }
        let ten = Ok(Moment::Ago(Duration::from_secs(600)));
        assert_eq!(
            [moment("10m"), moment("-10m"), moment("10m ago")],
            [ten.clone(), ten.clone(), ten]
        );
    }

    #[test]
    fn any_timestamp_can_be_formatted() {
        assert_eq!(show_time_us(1_000_000), "1970-01-01T00:00:01.000000Z");
        assert_eq!(show_time_ms(YEAR_10000_US - 1), "9999-12-31T23:59:59.999Z");
        for us in [YEAR_10000_US, 1_769_860_800_000_000_000, i64::MAX as u64, u64::MAX] {
            assert!(show_time_us(us).contains(&us.to_string()), "{us}");
            assert_eq!(show_time_us(us), show_time_ms(us));
        }
    }

    #[test]
    fn start_positions_are_parsed() {
        let start = |text| match begin(text) {
            Ok(Begin::Start(start)) => Some(start),
            Ok(Begin::Moment(_)) | Err(_) => None,
        };
        assert_eq!(start("beginning"), Some(Start::Beginning));
        assert_eq!(start("new"), Some(Start::New));
        assert_eq!(start("17"), Some(Start::Sequence(17)));
        assert_eq!(start("last-10"), Some(Start::Last(10)));
        let cursor = b"\xff\x00any".to_vec();
        assert_eq!(start(&show_cursor(&cursor)), Some(Start::Cursor(cursor.into())));
        assert_eq!(begin("1970-01-02"), Ok(Begin::Moment(Moment::At(86_400_000_000))));
        assert!(matches!(begin("10m"), Ok(Begin::Moment(Moment::Ago(_)))));
        for bad in [
            "0",
            "last-x",
            "yesterday",
            "",
            "cursor:",
            "cursor:!",
            "99999999999999999999",
        ] {
            assert!(begin(bad).is_err(), "{bad}");
        }
    }
}
