//! Formats durations for people.

const UNITS: [(u64, &str); 6] = [
    (86_400_000_000, "day"),
    (3_600_000_000, "h"),
    (60_000_000, "m"),
    (1_000_000, "s"),
    (1_000, "ms"),
    (1, "us"),
];

/// Formats microseconds exactly, as in `90days 1h 30m`. The largest unit is the day, because months have no fixed length.
pub fn show(mut us: u64) -> String {
    let mut parts = Vec::new();
    for (size, unit) in UNITS {
        let count = us / size;
        us %= size;
        let plural = if unit == "day" && count > 1 { "s" } else { "" };
        parts.extend((count > 0).then(|| format!("{count}{unit}{plural}")));
    }
    if parts.is_empty() {
        "0s".to_owned()
    } else {
        parts.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::show;

    #[test]
    fn long_durations_are_in_days() {
        let day = 86_400_000_000;
        let shown = [0, 1_500, day + 60_000_000, 90 * day, 365 * day].map(show);
        assert_eq!(shown, ["0s", "1ms 500us", "1day 1m", "90days", "365days"]);
    }
}
