//! Parses the deadline of a gRPC request.

use std::time::Duration;

use http::HeaderMap;

const TIMEOUT_HEADER: &str = "grpc-timeout";

/// Parses the `grpc-timeout` header.
pub fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let timeout = headers.get(TIMEOUT_HEADER)?.to_str().ok()?;
    let (digits, unit) = timeout.split_at_checked(timeout.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let count = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed() {
        let of = |text: &str| {
            timeout_of(&HeaderMap::from_iter([(
                TIMEOUT_HEADER.parse().ok()?,
                text.parse().ok()?,
            )]))
        };
        assert_eq!(of("2S"), Some(Duration::from_secs(2)));
        assert_eq!(of("99999999H"), Some(Duration::from_hours(99_999_999)));
        assert_eq!(of("1500m"), Some(Duration::from_millis(1_500)));
        for bad in ["", "S", "5", "5x", "123456789S", "+5S", "5ß"] {
            assert_eq!(of(bad), None, "{bad}");
        }
    }
}
