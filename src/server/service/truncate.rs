//! Limits the length of error messages.
//!
//! gRPC sends an error message twice in the response trailers: percent-encoded, and in base64 in the details. Clients
//! reject trailers over 8 KiB and then show no error at all.

/// Maximum encoded size of an error message in the gRPC trailers, which contain it twice: percent-encoded and in
/// base64.
const TEXT_BYTES: usize = 5 << 10;
/// Maximum size of a value in the error details, which is sent once.
pub const VALUE_BYTES: usize = 256;
/// Bytes reserved for the note that replaces the middle of a truncated message.
const GAP_BYTES: usize = 100;

/// Returns the space that a character takes in the gRPC trailers, percent-encoded plus base64, in thirds of a byte. The
/// unit keeps the result an integer, because base64 uses 4/3 bytes per byte.
fn thirds(c: char) -> usize {
    let encoded = match c {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '.' | ',' | ':' | ';' | '-' | '_' | '/' | '=' | '(' | ')' => 1,
        other => other.len_utf8() * 3,
    };
    encoded * 3 + c.len_utf8() * 4
}

/// Returns the length in bytes of the longest prefix whose encoding fits in `bytes_max`.
fn fitting(characters: impl Iterator<Item = char>, bytes_max: usize) -> usize {
    let mut left = bytes_max * 3;
    let mut bytes = 0;
    for c in characters {
        let Some(rest) = left.checked_sub(thirds(c)) else { break };
        left = rest;
        bytes += c.len_utf8();
    }
    bytes
}

/// Truncates an error message to fit in a response. Removes the middle, because the start names the problem and the end
/// names the remedy.
pub fn truncate_message(text: String) -> String {
    if fitting(text.chars(), TEXT_BYTES) == text.len() {
        return text;
    }
    let part = (TEXT_BYTES - GAP_BYTES) / 2;
    let begin = fitting(text.chars(), part);
    let end = text.len() - fitting(text.chars().rev(), part);
    format!("{} [{} bytes left out] {}", &text[..begin], end - begin, &text[end..])
}
