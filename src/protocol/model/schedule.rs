//! The headers of scheduled messages.

use std::fmt;

use super::batch::Headers;
pub use super::date::{format_us as time_text, parse_us as time_us};
use super::instruction::{span_text, span_us};

/// The header that holds the delivery time, in the syntax of [`When`].
pub const SCHEDULE: &str = "Mainstem-Schedule";
/// The header that holds the subject to deliver on. The default is the message's own subject.
pub const TARGET: &str = "Mainstem-Schedule-Target";
/// The header in which the server records the publisher of a repeating schedule, as `CLUSTER/USER`, so that mirrors and
/// backups have it. The name of an operator ends with another slash.
pub const OWNER: &str = "Mainstem-Schedule-Owner";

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
    [SCHEDULE, TARGET, OWNER]
        .iter()
        .any(|header| name.eq_ignore_ascii_case(header))
}

#[cfg(test)]
mod tests {
    use super::*;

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
