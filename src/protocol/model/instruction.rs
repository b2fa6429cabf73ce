//! Message headers that the server interprets, and the duration syntax that they use.

use super::batch::Headers;

/// The header that holds a message's TTL, in the syntax of [`span_us`].
pub const TTL: &str = "Mainstem-TTL";
/// The header with which a copy records that its [`TTL`] has no effect, because its stream did not allow TTLs. Mirrors and
/// restores derive their timers from the headers.
pub const TTL_IGNORED: &str = "mainstem-ttl-ignored";
/// The header that lists the streams through which a copied message has passed. It prevents loops between sources.
pub const VIA: &str = "mainstem-via";
/// The header of a delete marker that the server writes when a subject's last message expires. Its value is the reason.
pub const MARKER_REASON: &str = "Mainstem-Marker-Reason";
/// Maximum size of a delete marker written by the server, for a subject of up to 255 bytes.
pub const MARKER_BYTES: u32 = 512;
/// The [`MARKER_REASON`] for a message that reached its TTL or the stream's age limit.
pub const EXPIRED: &str = "Expired";
/// The header that marks a message in a bucket as the deletion of its key.
pub const KV_OPERATION: &str = "KV-Operation";
/// The stream metadata key that is set to `true` on a bucket whose delete markers expire.
pub const EXPIRE_DELETE_MARKERS: &str = "mainstem.expire-delete-markers";

/// Returns whether these headers belong to a delete marker, written by a client or on expiry.
pub fn is_removal(headers: Headers<'_>) -> bool {
    let mut headers = headers.into_iter();
    headers.any(|(name, _)| name == KV_OPERATION || name == MARKER_REASON)
}

/// The case-insensitive prefix of headers that the server interprets.
const PREFIX: &str = "Mainstem-";

/// Returns whether any header starts with `Mainstem-`. A message without such a header cannot have a TTL, schedule,
/// rollup or increment, so the server need not inspect it further.
pub fn may_ask(headers: Headers<'_>) -> bool {
    headers.into_iter().any(|(name, _)| is_instruction(name))
}

pub(super) fn is_instruction(header: &str) -> bool {
    header
        .get(..PREFIX.len())
        .is_some_and(|begin| begin.eq_ignore_ascii_case(PREFIX))
}

/// Duration units and their lengths in microseconds. The first match wins, so `ms` must come before `m`.
const UNITS: [(&str, u64); 7] = [
    ("us", 1),
    ("µs", 1),
    ("ms", 1_000),
    ("s", 1_000_000),
    ("m", 60_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
];

/// Parses a duration such as `1h30m`, `1.5s`, `200ms` or `90` (seconds) into microseconds. Returns `None` if the text
/// is invalid.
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
        // Ignore digits below microsecond precision.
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

/// Formats a duration in the syntax that [`span_us`] parses.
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
    fn durations_parse_and_round_trip() {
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
