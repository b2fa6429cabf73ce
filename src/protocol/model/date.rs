//! Parsing and formatting of dates with times, as microseconds since the Unix epoch.

use time::macros::{date, format_description};
use time::{Date, Duration};

const EPOCH: Date = date!(1970 - 01 - 01);
const SECOND_US: u64 = 1_000_000;
const DAY_SECONDS: i64 = 86_400;
/// The Gregorian calendar repeats every 400 years, which have this many days.
const CYCLE_DAYS: i64 = 146_097;

/// Parses an RFC 3339 time. The UTC offset is required and the seconds are optional: `2026-12-24T18:00:00Z`,
/// `2026-12-24 18:00+01:00`.
///
/// Replicas parse schedule headers with this function, so the syntax that it accepts must not change.
pub fn parse_us(text: &str) -> Option<u64> {
    let (date, rest) = text.split_at_checked(10)?;
    let date = Date::parse(date, format_description!("[year]-[month]-[day]")).ok()?;
    let rest = rest.strip_prefix(['T', 't', ' '])?;
    let (time, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    let (time, fraction) = match time.split_once('.') {
        Some((time, fraction)) if is_digits(fraction) => (time, fraction),
        Some(_) => return None,
        None => (time, "0"),
    };
    let seconds = match clock_fields(time)?[..] {
        [hours @ 0..24, minutes @ 0..60] if fraction == "0" => hours * 3_600 + minutes * 60,
        [hours @ 0..24, minutes @ 0..60, seconds @ 0..61] => hours * 3_600 + minutes * 60 + seconds,
        _ => return None,
    };
    let seconds = u64::try_from((date - EPOCH).whole_seconds() + seconds - offset_seconds(offset)?).ok()?;
    let fraction_us: u64 = format!("{fraction:0<6}")[..6].parse().ok()?;
    Some(seconds * SECOND_US + fraction_us)
}

/// Like [`parse_us`], but also accepts the abbreviations of the command line.
///
/// The time defaults to midnight and the offset to UTC. The offset may follow a space and may be written as `+0530` or
/// `-08`. A leap second is read as second 59.
pub fn parse_lenient_us(text: &str) -> Option<u64> {
    let (date, rest) = text.split_at_checked(10)?;
    let (time, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    let mut time = match time.trim_end() {
        "" => "T00:00",
        time => time
            .strip_suffix('.')
            .filter(|time| time.len() == "T12:00:00".len())
            .unwrap_or(time),
    }
    .to_owned();
    if time.get(6..9) == Some(":60") {
        time.replace_range(6..9, ":59");
    }
    let offset = match offset.len() {
        0 => "Z".to_owned(),
        3 => format!("{offset}:00"),
        5 => format!("{}:{}", offset.get(..3)?, offset.get(3..)?),
        _ => offset.to_owned(),
    };
    parse_us(&format!("{date}{time}{offset}"))
}

/// Formats a time in UTC. [`parse_us`] accepts the result for years up to 9999.
pub fn format_us(us: u64) -> String {
    let (seconds, fraction_us) = ((us / SECOND_US) as i64, us % SECOND_US);
    let days = seconds / DAY_SECONDS;
    // `Date` ends at the year 9999, so whole cycles are added separately.
    let date = EPOCH + Duration::days(days % CYCLE_DAYS);
    let year = i64::from(date.year()) + days / CYCLE_DAYS * 400;
    let (month, day) = (u8::from(date.month()), date.day());
    let (hours, minutes, seconds) = (seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    let fraction = match fraction_us {
        0 => String::new(),
        us => format!(".{us:06}"),
    };
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}{fraction}Z")
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses colon-separated two-digit numbers.
fn clock_fields(text: &str) -> Option<Vec<i64>> {
    let field = |text: &str| (text.len() == 2 && is_digits(text)).then(|| text.parse().ok())?;
    text.split(':').map(field).collect()
}

/// Parses a UTC offset such as `Z` or `+01:00` into seconds.
fn offset_seconds(offset: &str) -> Option<i64> {
    if matches!(offset, "Z" | "z") {
        return Some(0);
    }
    let sign = if offset.starts_with('-') { -1 } else { 1 };
    match clock_fields(offset.strip_prefix(['+', '-'])?)?[..] {
        [hours @ 0..24, minutes @ 0..60] => Some(sign * (hours * 3_600 + minutes * 60)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_with_offsets_parse_and_round_trip() {
        for (text, us) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2026-12-24T18:00:00Z", 1_798_135_200_000_000),
            ("2026-12-24 19:00+01:00", 1_798_135_200_000_000),
            ("2026-12-24t12:30:00.000001-05:30", 1_798_135_200_000_001),
            ("2000-02-29T23:59:59.5z", 951_868_799_500_000),
        ] {
            assert_eq!(parse_us(text), Some(us), "{text}");
            assert_eq!(parse_us(&format_us(us)), Some(us), "{text}");
        }
        for bad in [
            "",
            "2026-12-24",
            "2026-12-24T18:00:00",
            "2026-02-29T00:00:00Z",
            "2026-13-01T00:00:00Z",
            "2026-12-24T24:00:00Z",
            "2026-12-24T18:00:00.Z",
            "2026-12-24T18Z",
            "2026-12-24T18:00:00+1:00",
            "1969-12-31T23:59:59Z",
            "+026-12-24T18:00:00Z",
            "tomorrow at noon, perhaps",
        ] {
            assert_eq!(parse_us(bad), None, "{bad}");
        }
    }

    #[test]
    fn dates_round_trip_up_to_the_year_9999() {
        for day in (0..2_932_897).step_by(13) {
            let us = day * 86_400 * SECOND_US;
            assert_eq!(parse_us(&format_us(us)), Some(us));
        }
        assert_eq!(format_us(253_402_300_800 * SECOND_US), "10000-01-01T00:00:00Z");
        assert_eq!(parse_us(&format_us(u64::MAX)), None);
    }

    #[test]
    fn abbreviations_are_accepted_only_by_the_lenient_parser() {
        for (short, full) in [
            ("2026-01-31", "2026-01-31T00:00:00Z"),
            ("2026-01-31 12:00", "2026-01-31T12:00:00Z"),
            ("2026-01-31 17:30 +0530", "2026-01-31T12:00:00Z"),
            ("2026-01-31T04:00:00.5-08", "2026-01-31T12:00:00.5Z"),
            ("2026-12-31T23:59:60", "2026-12-31T23:59:59Z"),
        ] {
            assert!(parse_us(full).is_some(), "{full}");
            assert_eq!(
                (parse_lenient_us(short), parse_us(short)),
                (parse_us(full), None),
                "{short}"
            );
        }
    }
}
