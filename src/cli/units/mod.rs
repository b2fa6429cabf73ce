//! Parses and formats durations, sizes, counts and times.

mod position;
mod time;

use std::time::Duration;

use clap::builder::RangedI64ValueParser;

use crate::client::model::size;
use crate::client::{REPLICAS_MAX, SHARDS_MAX};

pub(super) use position::{Position, position};
pub(super) use time::{Begin, Moment, begin, moment, show_cursor, show_time_ms, show_time_s, show_time_us};

/// Returns a parser for a stream's shard count.
pub(super) fn shards() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX))
}

/// Returns a parser for a shard's replica count.
pub(super) fn replicas() -> RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(REPLICAS_MAX))
}

/// Parses a duration such as `10m`, `1h30m`, `250ms` or `0`.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    humantime::parse_duration(text).map_err(|e| format!("{e}; expected a duration such as 250ms, 10m, 1h30m or 7days"))
}

/// Parses a size in bytes, such as `512`, `64KiB`, `1GiB` or `10MB`. `K`, `M`, `G` and `T` alone are powers of 1,024.
pub(super) fn size(text: &str) -> Result<u64, String> {
    size::parse(text).map_err(|error| error.to_string())
}

/// Parses a count such as `1000`, `1,000`, `1_000`, `10k` or `1M`.
pub(super) fn count(text: &str) -> Result<u64, String> {
    size::parse_count(text).map_err(|error| error.to_string())
}

/// A list of subjects or filters parsed from one flag value.
pub(super) type Subjects = Vec<String>;

/// Parses comma-separated subjects or filters, such as `orders.eu,orders.us`. `\,` is a literal comma.
pub(super) fn subjects(text: &str) -> Result<Subjects, String> {
    let mut subjects = vec![String::new()];
    let mut rest = text.chars().peekable();
    while let Some(c) = rest.next() {
        let is_escape = c == '\\' && rest.next_if_eq(&',').is_some();
        if c == ',' {
            subjects.push(String::new());
        } else if let Some(subject) = subjects.last_mut() {
            subject.push(if is_escape { ',' } else { c });
        }
    }
    // Subjects never contain whitespace, so it is safe to trim them.
    let subjects: Subjects = subjects.iter().map(|subject| subject.trim().to_owned()).collect();
    if subjects.iter().any(String::is_empty) {
        return Err(format!(
            "`{text}` has an empty subject; expected a list such as orders.eu,orders.us, with \\, for a literal comma"
        ));
    }
    Ok(subjects)
}

/// Parses a separator with the escapes `\n`, `\r`, `\t`, `\0` and `\\`.
pub(super) fn separator(text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        if c != '\\' {
            bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            continue;
        }
        bytes.push(match rest.next() {
            Some('n') => b'\n',
            Some('r') => b'\r',
            Some('t') => b'\t',
            Some('0') => 0,
            Some('\\') => b'\\',
            Some(_) | None => {
                return Err(format!(
                    "`{text}` has an unknown escape; use \\n, \\r, \\t, \\0 or \\\\"
                ));
            }
        });
    }
    Ok(bytes)
}

/// Formats a count as `1,234,567`.
pub(super) fn show_count(n: u64) -> String {
    let digits = n.to_string();
    let mut shown = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, d) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            shown.push(',');
        }
        shown.push(d);
    }
    shown
}

/// Formats a count followed by a noun whose plural ends in "s", such as "1 shard" or "1,200 shards".
pub(super) fn show_quantity(n: u64, noun: &str) -> String {
    format!("{} {noun}{}", show_count(n), if n == 1 { "" } else { "s" })
}

/// Formats a size as `1.5 GiB`.
pub(super) fn show_size(bytes: u64) -> String {
    let mut value = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB", "PiB"] {
        if value < 1_024.0 {
            break;
        }
        value /= 1_024.0;
        unit = next;
    }
    if unit == "B" {
        format!("{bytes} B")
    } else {
        format!("{value:.1} {unit}")
    }
}

/// Formats a duration as `1h 30m`.
pub(super) fn show_duration_us(us: u64) -> String {
    mainstem_protocol::model::duration::show(us)
}

/// Formats replication lag as `1,200 entries, 3.1 MiB, 2.4 s`; empty if there is no lag.
pub(super) fn show_lag(entries: u64, bytes: Option<u64>, us: Option<u64>) -> String {
    if entries == 0 {
        return String::new();
    }
    let mut parts = vec![format!(
        "{} {}",
        show_count(entries),
        if entries == 1 { "entry" } else { "entries" }
    )];
    parts.extend(bytes.filter(|b| *b > 0).map(show_size));
    parts.extend(us.filter(|us| *us > 0).map(show_age_us));
    parts.join(", ")
}

/// Formats an elapsed time as `12 ms`, `1.3 s` or `3m 20s`.
pub(super) fn show_age_us(us: u64) -> String {
    match us {
        0..1_000_000 => format!("{} ms", us / 1_000),
        1_000_000..60_000_000 => format!("{:.1} s", us as f64 / 1e6),
        // Rounded to seconds: more precision is noise.
        60_000_000.. => show_duration_us(us / 1_000_000 * 1_000_000),
    }
}

/// Formats a latency as `12.35 ms`.
pub(super) fn show_latency_us(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.2} ms", us as f64 / 1e3),
        1_000_000.. => format!("{:.2} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn sizes_and_counts() {
        for (text, value) in [
            ("0", 0),
            ("512", 512),
            ("1KiB", 1_024),
            ("1.5 GiB", 3 << 29),
            ("10MB", 10_000_000),
            ("64k", 65_536),
        ] {
            assert_eq!(size(text), Ok(value), "{text}");
        }
        for (text, value) in [("1,000", 1_000), ("1_000", 1_000), ("10k", 10_000), ("1.5M", 1_500_000)] {
            assert_eq!(count(text), Ok(value), "{text}");
        }
        assert_eq!(size("1,024 MiB"), Ok(1 << 30));
        assert_eq!(count("12,345,678"), Ok(12_345_678));
        assert_eq!(count("18446744073709551615"), Ok(u64::MAX));
        for bad in [
            "",
            "x",
            "1Q",
            "-1",
            "1e99",
            "99999999TiB",
            ".",
            "1.2.3MB",
            "1.5",
            "1.000",
        ] {
            assert!(size(bad).is_err() && count(bad).is_err(), "{bad}");
        }
    }

    /// Such numbers are ambiguous because a comma is the decimal separator in many locales.
    #[test]
    fn ambiguous_numbers_are_rejected() {
        for bad in [
            "1,5GiB",
            "1,5k",
            "1_5",
            "1,50",
            "1,",
            ",5",
            "1,0000",
            "1234,567",
            "1,234_567",
            "1,5,000M",
        ] {
            assert!(size(bad).is_err(), "{bad}");
            assert!(count(bad).is_err(), "{bad}");
        }
        assert!(size("1,5GiB").unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn subject_lists_split_at_unescaped_commas() {
        let read = |text: &str| subjects(text).unwrap().join(" ");
        assert_eq!(read("orders.>"), "orders.>");
        assert_eq!(read("orders.eu, orders.us"), "orders.eu orders.us");
        assert_eq!(read("a\\,b,c"), "a,b c");
        assert_eq!(read("a\\b,c\\"), "a\\b c\\", "other backslashes are literal");
        for bad in ["", ",", "a,", "a,,b", " ,a"] {
            assert!(subjects(bad).unwrap_err().contains("empty subject"), "{bad}");
        }
    }

    #[test]
    fn values_are_formatted() {
        assert_eq!(show_count(1), "1");
        assert_eq!(show_count(999), "999");
        assert_eq!(show_count(1_234_567), "1,234,567");
        assert_eq!(show_size(1_023), "1023 B");
        assert_eq!(show_size(1_536), "1.5 KiB");
        assert_eq!(show_latency_us(12_345), "12.35 ms");
        assert_eq!(show_lag(0, Some(1), Some(1)), "");
        assert_eq!(show_lag(1, None, Some(0)), "1 entry");
        assert_eq!(
            show_lag(1_200, Some(3 << 20), Some(2_400_000)),
            "1,200 entries, 3.0 MiB, 2.4 s"
        );
        assert_eq!(show_age_us(200_700_000), "3m 20s");
        assert_eq!(separator("a\\n\\n\\0"), Ok(b"a\n\n\0".to_vec()));
        assert!(separator("\\x").is_err());
    }
}
