//! The message format of counter increments.

/// The header that holds the increment, as decimal text such as `1` or `-5`.
pub const INCREMENT: &str = "Mainstem-Increment";
/// Maximum length of a total in decimal text.
pub const TOTAL_BYTES_MAX: usize = 20;

/// Parses an increment or total.
pub fn increment_of(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
