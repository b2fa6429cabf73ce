//! Headers by which a message asks something of its stream.

use super::batch::Headers;

/// How long the message stays, as [`span_us`] reads it.
pub const TTL: &str = "Mainstem-TTL";
/// The message was stored by the server in the place of the last one of its subject, and tells why that one is gone.
pub const MARKER_REASON: &str = "Mainstem-Marker-Reason";
/// No such message is larger than this.
pub const MARKER_BYTES: u32 = 512;
/// That one's time to live, or the stream's age limit, was over.
pub const EXPIRED: &str = "Expired";
/// Of keys and values: the message removes the key.
pub const KV_OPERATION: &str = "KV-Operation";
/// The metadata key of a bucket whose delete markers expire, with the value `true`.
pub const EXPIRE_DELETE_MARKERS: &str = "mainstem.expire-delete-markers";

/// Whether a message with these headers is a removal marker: its key was deleted, or has expired.
pub fn is_removal(headers: Headers<'_>) -> bool {
    let mut headers = headers.into_iter();
    headers.any(|(name, _)| name == KV_OPERATION || name == MARKER_REASON)
}

/// Headers that ask something begin with this, in whatever case.
const PREFIX: &str = "Mainstem-";

/// Whether a message may ask something: the others are not looked at more closely.
pub fn may_ask(headers: Headers<'_>) -> bool {
    let mut headers = headers.into_iter();
    headers.any(|(name, _)| {
        name.get(..PREFIX.len())
            .is_some_and(|begin| begin.eq_ignore_ascii_case(PREFIX))
    })
}

/// Units with their microseconds. Longer ones come before those that they begin with.
const UNITS: [(&str, u64); 7] = [
    ("us", 1),
    ("µs", 1),
    ("ms", 1_000),
    ("s", 1_000_000),
    ("m", 60_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
];

/// Reads a length of time: `90`, in seconds, or `1h30m`, `1.5s`, `200ms`. In microseconds; `None`: it is none.
pub fn span_us(text: &str) -> Option<u64> {
    let mut rest = text.trim();
    if !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_digit()) {
        return rest.parse::<u64>().ok()?.checked_mul(1_000_000);
    }
    let mut sum = 0u64;
    while !rest.is_empty() {
        let (whole, after) = digits(rest);
        let (part, after) = after.strip_prefix('.').map_or(("", after), digits);
        if whole.is_empty() && part.is_empty() {
            return None;
        }
        let (unit, us) = UNITS.iter().find(|(unit, _)| after.starts_with(unit))?;
        // Digits beyond the microsecond do not matter.
        let part = &part[..part.len().min(12)];
        let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
        let fraction = match part {
            "" => 0,
            part => u128::from(*us) * part.parse::<u128>().ok()? / 10u128.pow(part.len() as u32),
        };
        sum = sum
            .checked_add(whole.checked_mul(*us)?)?
            .checked_add(u64::try_from(fraction).ok()?)?;
        rest = &after[unit.len()..];
    }
    (!text.trim().is_empty()).then_some(sum)
}

fn digits(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    text.split_at(end)
}

/// Writes a length of time so that [`span_us`] reads the same.
pub fn span_text(us: u64) -> String {
    match us {
        us if us.is_multiple_of(1_000_000) => format!("{}s", us / 1_000_000),
        us if us.is_multiple_of(1_000) => format!("{}ms", us / 1_000),
        us => format!("{us}us"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_of_time() {
        for (text, us) in [
            ("90", 90_000_000),
            ("1h30m", 5_400_000_000),
            ("1m0s", 60_000_000),
            ("1.5s", 1_500_000),
            (" 200ms ", 200_000),
            (".5s", 500_000),
            ("2d", 172_800_000_000),
            ("1.000000000000000001s", 1_000_000),
            ("7µs", 7),
        ] {
            assert_eq!(span_us(text), Some(us), "{text}");
            assert_eq!(span_us(&span_text(us)), Some(us), "{text}");
        }
        for bad in [
            "",
            " ",
            "s",
            "1",
            "-1s",
            "1x",
            "1s2",
            ".s",
            "never",
            "99999999999999999999",
            "999999999999h",
        ] {
            let expected = (bad == "1").then_some(1_000_000);
            assert_eq!(span_us(bad), expected, "{bad}");
        }
    }
}
