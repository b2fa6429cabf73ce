//! The headers and time syntax of scheduled messages.

use std::fmt;

use super::batch::Headers;
use super::instruction::{span_text, span_us};

/// The header that holds the delivery time, in the syntax of [`When`].
pub const SCHEDULE: &str = "Mainstem-Schedule";
/// The header that holds the subject to deliver on. The default is the message's own subject.
pub const TARGET: &str = "Mainstem-Schedule-Target";

const SECOND_US: u64 = 1_000_000;
const DAY_SECONDS: i64 = 86_400;
/// Days from 0000-03-01 to 1970-01-01.
const DAYS_TO_1970: i64 = 719_468;
/// Days in a 400-year cycle.
const ERA_DAYS: i64 = 146_097;

/// The delivery time of a scheduled message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    /// `at 2026-12-24T18:00:00Z`: at this time, in microseconds since the Unix epoch.
    At(u64),
    /// `in 10m`: this many microseconds after the message was stored.
    In(u64),
    /// `every 5m`: repeatedly, at this interval in microseconds.
    Every(u64),
    /// `every 24h from 2026-12-24T09:00:00Z`: at the start time, and at each whole interval after it.
    EveryFrom { interval_us: u64, start_us: u64 },
}

impl When {
    /// Parses the value of the [`SCHEDULE`] header.
    pub fn parse(text: &str) -> Option<Self> {
        let (word, rest) = text.trim().split_once(' ')?;
        match word {
            "at" => time_us(rest.trim()).map(When::At),
            "in" => span_us(rest).map(When::In),
            "every" => match rest.split_once(" from ") {
                Some((interval, start)) => Some(When::EveryFrom {
                    interval_us: span_us(interval)?,
                    start_us: time_us(start.trim())?,
                }),
                None => span_us(rest).map(When::Every),
            },
            _ => None,
        }
    }
}

impl fmt::Display for When {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            When::At(us) => write!(f, "at {}", time_text(*us)),
            When::In(us) => write!(f, "in {}", span_text(*us)),
            When::Every(us) => write!(f, "every {}", span_text(*us)),
            When::EveryFrom { interval_us, start_us } => {
                write!(f, "every {} from {}", span_text(*interval_us), time_text(*start_us))
            }
        }
    }
}

/// Returns the value of the first header with this name, ignoring case.
pub fn value_of<'a>(headers: Headers<'a>, name: &str) -> Option<&'a [u8]> {
    let mut headers = headers.into_iter();
    let found = headers.find(|(found, _)| found.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value)
}

/// Returns whether the headers mark a scheduled message. This applies only in streams that allow schedules.
pub fn waits(headers: Headers<'_>) -> bool {
    !headers.is_empty() && value_of(headers, SCHEDULE).is_some()
}

/// Returns whether this is a scheduling header. Such headers are removed from the delivered message.
pub fn is_of_schedule(name: &str) -> bool {
    name.eq_ignore_ascii_case(SCHEDULE) || name.eq_ignore_ascii_case(TARGET)
}

/// Converts a date to days since 1970. Returns `None` if the date is invalid.
fn day_of(year: i64, month: i64, day: i64) -> Option<i64> {
    let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let days = match month {
        2 if is_leap => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        1..=12 => 31,
        _ => return None,
    };
    if !(1..=days).contains(&day) {
        return None;
    }
    // Years that begin in March have their leap day at the end.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year - 1, month + 9)
    };
    let (era, year) = (year.div_euclid(400), year.rem_euclid(400));
    Some(era * ERA_DAYS + year * 365 + year / 4 - year / 100 + (153 * month + 2) / 5 + day - 1 - DAYS_TO_1970)
}

/// The inverse of [`day_of`].
fn date_of(day: i64) -> (i64, i64, i64) {
    let day = day + DAYS_TO_1970;
    let (era, day) = (day.div_euclid(ERA_DAYS), day.rem_euclid(ERA_DAYS));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (year * 365 + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (year, month) = if month < 10 {
        (year, month + 3)
    } else {
        (year + 1, month - 9)
    };
    (year + era * 400, month, day)
}

/// Parses a number with exactly `digits` digits.
fn number(text: &str, digits: usize) -> Option<i64> {
    let is_number = text.len() == digits && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().ok())?
}

/// Parses colon-separated two-digit numbers.
fn clock(text: &str) -> Option<Vec<i64>> {
    text.split(':').map(|part| number(part, 2)).collect()
}

/// Parses a UTC offset such as `Z` or `+01:00` into seconds.
fn zone_seconds(zone: &str) -> Option<i64> {
    if matches!(zone, "Z" | "z") {
        return Some(0);
    }
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    match clock(zone.strip_prefix(['+', '-'])?)?[..] {
        [hours @ 0..24, minutes @ 0..60] => Some(sign * (hours * 3_600 + minutes * 60)),
        _ => None,
    }
}

/// Parses an RFC 3339 time into microseconds since the Unix epoch. The UTC offset is required and the seconds are
/// optional: `2026-12-24T18:00:00Z`, `2026-12-24 18:00+01:00`.
pub fn time_us(text: &str) -> Option<u64> {
    let (date, rest) = text.split_at_checked(10)?;
    let mut date = date.split('-');
    let (year, month, day) = (date.next()?, date.next()?, date.next()?);
    let day = day_of(number(year, 4)?, number(month, 2)?, number(day, 2)?)?;
    let rest = rest.strip_prefix(['T', 't', ' '])?;
    let (time, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    let (time, part) = match time.split_once('.') {
        Some((time, part)) if !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()) => (time, part),
        Some(_) => return None,
        None => (time, "0"),
    };
    let seconds = match clock(time)?[..] {
        [hours @ 0..24, minutes @ 0..60] if part == "0" => hours * 3_600 + minutes * 60,
        [hours @ 0..24, minutes @ 0..60, seconds @ 0..61] => hours * 3_600 + minutes * 60 + seconds,
        _ => return None,
    };
    let seconds = u64::try_from(day * DAY_SECONDS + seconds - zone_seconds(zone)?).ok()?;
    let part: u64 = format!("{part:0<6}")[..6].parse().ok()?;
    Some(seconds * SECOND_US + part)
}

/// Formats a time in the syntax that [`time_us`] parses, for years up to 9999.
pub fn time_text(us: u64) -> String {
    let (seconds, part) = ((us / SECOND_US) as i64, us % SECOND_US);
    let (year, month, day) = date_of(seconds / DAY_SECONDS);
    let (hours, minutes, seconds) = (seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    let part = match part {
        0 => String::new(),
        part => format!(".{part:06}"),
    };
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}{part}Z")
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
            assert_eq!(time_us(text), Some(us), "{text}");
            assert_eq!(time_us(&time_text(us)), Some(us), "{text}");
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
            assert_eq!(time_us(bad), None, "{bad}");
        }
    }

    #[test]
    fn every_day_has_a_date() {
        for day in (0..3_000_000).step_by(13) {
            let (year, month, date) = date_of(day);
            assert_eq!(day_of(year, month, date), Some(day));
        }
    }

    #[test]
    fn schedules_parse_and_round_trip() {
        for (text, when) in [
            ("at 2026-12-24T18:00:00Z", When::At(1_798_135_200_000_000)),
            (" in  10m ", When::In(600_000_000)),
            ("in 90", When::In(90_000_000)),
            ("every 1h30m", When::Every(5_400_000_000)),
        ] {
            assert_eq!(When::parse(text), Some(when), "{text}");
            assert_eq!(When::parse(&when.to_string()), Some(when), "{text}");
        }
        for bad in ["", "in", "in soon", "10m", "at 10m", "@daily", "In 10m"] {
            assert_eq!(When::parse(bad), None, "{bad}");
        }
    }
}
