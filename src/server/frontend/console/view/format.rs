//! Formats numbers, sizes and times for display.

use crate::model::date::format_us;

/// Shown in place of a value that is unknown or does not apply.
pub const NONE: &str = "–";

/// Normalizes text for a case-insensitive search. Lowercasing is not enough, because `Σ` becomes `ς` at the end of a word.
pub fn fold_case(text: &str) -> String {
    let lower = text.to_lowercase();
    if lower.contains('ς') {
        lower.replace('ς', "σ")
    } else {
        lower
    }
}

/// Formats a number with thousands separators.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a number with a noun, such as "1 shard" or "4 shards".
pub fn plural(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// Formats a number with about three significant digits, such as "12.5k".
pub fn compact(number: f32) -> String {
    scaled(f64::from(number), 1_000.0, &["", "k", "M", "G", "T"])
}

pub fn bytes(bytes: u64) -> String {
    scaled(bytes as f64, 1_024.0, &[" B", " KiB", " MiB", " GiB", " TiB", " PiB"])
}

fn scaled(mut number: f64, step: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while number >= step - 0.5 && unit + 1 < units.len() {
        number /= step;
        unit += 1;
    }
    let text = format!("{number:.*}", usize::from(number < 99.95));
    format!("{}{}", text.trim_end_matches(".0"), units[unit])
}

/// Formats a duration in its largest unit, rounded.
pub fn duration(us: u64) -> String {
    let units = [
        (86_400e6, " d"),
        (3_600e6, " h"),
        (60e6, " min"),
        (1e6, " s"),
        (1e3, " ms"),
    ];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| us as f64 >= *size)
        .unwrap_or(units[4]);
    let number = us as f64 / size;
    let text = format!("{number:.*}", usize::from(number < 9.95));
    format!("{}{unit}", text.trim_end_matches(".0"))
}

/// Formats a configured duration without rounding.
pub fn exact_duration(us: u64) -> String {
    crate::model::duration::show(us)
}

/// Separates the steps with commas, because one step can consist of several words.
pub fn durations(steps_us: &[u64]) -> String {
    Vec::from_iter(steps_us.iter().copied().map(exact_duration)).join(", ")
}

pub fn ago(time_us: u64, now_us: u64) -> String {
    match now_us.saturating_sub(time_us) {
        0..2_000_000 => "just now".to_owned(),
        age => format!("{} ago", duration(age / 1_000_000 * 1_000_000)),
    }
}

/// Formats a time in UTC, to the second.
pub fn time(us: u64) -> String {
    format_us(us - us % 1_000_000).replace('T', " ").replace('Z', "")
}

/// Formats a time in UTC, to the millisecond.
pub fn precise_time(us: u64) -> String {
    format!("{}.{:03}", time(us), us / 1_000 % 1_000)
}

/// Formats a value that may be unknown.
pub fn optional<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| NONE.to_owned(), format)
}

/// Converts a protocol enum's name, such as `RETENTION_POLICY_WORK_QUEUE`, to words, such as "work queue". The value
/// `UNSPECIFIED` becomes `default`.
pub fn words(name: &str, prefix: &str, default: &str) -> String {
    match name.trim_start_matches(prefix) {
        "UNSPECIFIED" => default.to_owned(),
        value => value.replace('_', " ").to_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_rounded_to_the_next_unit() {
        assert_eq!([0, 999, 1_234_567].map(count), ["0", "999", "1,234,567"]);
        assert_eq!(
            [0.0, 0.5, 100.0, 999.7, 12_540.0].map(compact),
            ["0", "0.5", "100", "1k", "12.5k"]
        );
        assert_eq!([1_000, 1_536, u64::MAX].map(bytes), ["1000 B", "1.5 KiB", "16384 PiB"]);
        assert_eq!([0, 250, 90_000_000].map(duration), ["0 ms", "0.2 ms", "1.5 min"]);
        assert_eq!(precise_time(86_400_007_900), "1970-01-02 00:00:00.007");
    }
}
