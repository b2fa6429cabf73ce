//! The headers of NATS schedules.
//!
//! A schedule is stored with its NATS headers, their native equivalents, and [`SCHEDULER`]. The shard removes only the
//! native headers from each copy, so the headers that a client must not see are hidden when a message is read.
//!
//! Consumers and batched range gets skip the schedule itself. It replaces an earlier schedule, but has no `Nats-Rollup`
//! header.

use super::value;
use crate::model::instruction::{TTL, span_us};
use crate::model::schedule::{SCHEDULE, When, is_of_schedule, time_text, time_us};
use crate::wire::v1;

pub const PATTERN: &str = "Nats-Schedule";
pub const SCHEDULER: &str = "Nats-Scheduler";
pub const NEXT: &str = "Nats-Schedule-Next";

const SECOND_US: u64 = 1_000_000;
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Unscheduled,
    Schedule,
    Delivered,
}

impl Role {
    pub fn of(message: &v1::Message) -> Self {
        if value(message, SCHEDULER).is_none() || value(message, PATTERN).is_none() {
            Self::Unscheduled
        } else if value(message, SCHEDULE).is_some() {
            Self::Schedule
        } else {
            Self::Delivered
        }
    }

    pub fn hides(self, name: &str) -> bool {
        match self {
            Self::Unscheduled => false,
            Self::Schedule => is_of_schedule(name) || matches!(name, SCHEDULER | TTL),
            Self::Delivered => (name.starts_with(PATTERN) && name != SCHEDULER) || name.starts_with("Nats-Expected-"),
        }
    }
}

/// Returns the value of [`NEXT`] if the message is a copy that a schedule has delivered at `time_us`.
pub(super) fn next_delivery(message: &v1::Message, time_us: u64) -> Option<String> {
    if Role::of(message) != Role::Delivered {
        return None;
    }
    let next = next_repetition(parse(value(message, PATTERN)?)?, time_us, time_us);
    Some(next.map_or_else(|| "purge".to_owned(), |(next_us, _)| time_text(next_us)))
}

/// Returns the first delivery after `now_us`, and the interval, of a repeating schedule that was stored at `stored_us`.
pub fn next_repetition(when: When, stored_us: u64, now_us: u64) -> Option<(u64, u64)> {
    let (start_us, interval_us) = match when {
        When::At(_) | When::In(_) => return None,
        When::Every(interval_us) => (stored_us, interval_us),
        When::EveryFrom { interval_us, start_us } => (start_us, interval_us),
    };
    let intervals = now_us.saturating_sub(start_us).checked_div(interval_us)? + 1;
    Some((
        start_us.saturating_add(intervals.saturating_mul(interval_us)),
        interval_us,
    ))
}

/// Parses the value of [`PATTERN`]. Returns `None` if it is invalid or has no native equivalent.
pub fn parse(pattern: &str) -> Option<When> {
    match pattern.split_once(' ').unwrap_or((pattern, "")) {
        ("@at", time) => time_us(time).map(When::At),
        ("@every", interval) => span_us(interval).filter(|us| *us >= SECOND_US).map(When::Every),
        ("@hourly", "") => parse_cron("0 0 * * * *"),
        ("@daily" | "@midnight", "") => parse_cron("0 0 0 * * *"),
        ("@weekly", "") => parse_cron("0 0 0 * * 0"),
        _ => parse_cron(pattern),
    }
}

/// Parses a cron expression whose times are evenly spaced in UTC: fixed values, then at most one step, then wildcards.
fn parse_cron(pattern: &str) -> Option<When> {
    let fields: Vec<_> = pattern.split_ascii_whitespace().take(7).collect();
    let [second, minute, hour, "*" | "?", "*" | "?", weekday] = fields[..] else {
        return None;
    };
    let named = (0..).zip(WEEKDAYS).find(|(_, name)| weekday.eq_ignore_ascii_case(name));
    let (day, days) = named.map(|(day, _)| (day, 7)).or_else(|| parse_field(weekday, 7))?;
    let fields = [
        (1, parse_field(second, 60)?),
        (60, parse_field(minute, 60)?),
        (3_600, parse_field(hour, 24)?),
        // The Unix epoch is a Thursday.
        (86_400, ((day + 3) % days, days)),
    ];
    let (mut start, mut interval) = (0, 1);
    for (unit, (first, step)) in fields {
        if interval == unit {
            (start, interval) = (start + first * unit, step * unit);
        } else if step != 1 {
            return None;
        }
    }
    Some(When::EveryFrom {
        interval_us: interval * SECOND_US,
        start_us: start * SECOND_US,
    })
}

/// Returns the first value and the step of a field with `count` possible values, if the values are evenly spaced.
fn parse_field(field: &str, count: u64) -> Option<(u64, u64)> {
    let (first, step) = match field.split_once('/') {
        Some(("*", step)) => (0, step.parse().ok()?),
        Some((first, step)) => (first.parse().ok()?, step.parse().ok()?),
        None if matches!(field, "*" | "?") => (0, 1),
        None => (field.parse().ok()?, count),
    };
    (first < step && count.is_multiple_of(step)).then_some((first, step))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_evenly_spaced_cron_expressions_are_converted() {
        for (pattern, native) in [
            ("* * * * * *", "every 1s from 1970-01-01T00:00:00Z"),
            ("5 */15 * * * *", "every 15m from 1970-01-01T00:00:05Z"),
            ("0 30 9 * * ?", "every 24h from 1970-01-01T09:30:00Z"),
            ("0 0 9 * * MON", "every 7d from 1970-01-05T09:00:00Z"),
            ("@weekly", "every 7d from 1970-01-04T00:00:00Z"),
        ] {
            assert_eq!(parse(pattern), Some(When::parse(native).expect("valid")), "{pattern}");
        }
        for pattern in [
            "*/7 * * * * *",
            "* 5 * * * *",
            "*/0 * * * * *",
            "0 0 0 1 * *",
            "0 0 9 * * 1-5",
            "@monthly",
        ] {
            assert_eq!(parse(pattern), None, "{pattern}");
        }
    }
}
