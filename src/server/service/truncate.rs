//! Limits the length of error messages.
//!
//! A message is sent twice in the response trailers: percent-encoded, and in base64 in the details. Clients reject
//! trailers over 8 KiB and then show no error at all.

/// Maximum encoded size of a message in the trailers, for both copies together.
const TEXT_BYTES: usize = 5 << 10;
/// Maximum size of a value in the error details, which is sent once.
pub const VALUE_BYTES: usize = 256;
/// Bytes reserved for the note that replaces the middle of a truncated message.
const GAP_BYTES: usize = 100;

/// Returns the encoded size of a character in both copies, in thirds of a byte.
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

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_types::StatusExt as _;

    use crate::base::reason;
    use crate::service::ServiceError;

    #[test]
    fn every_error_fits_in_client_trailer_limit() {
        let long = |what: &str| format!("there is no {} here; try again", what.repeat(1 << 20));
        for text in [long("a"), long(" "), long("é"), long("𝄞"), long("\n"), long("%7f")] {
            let refusal = ServiceError {
                leader: Some("a".repeat(1 << 20).into()),
                actual: Some(u64::MAX),
                ..ServiceError::new(reason::SUBJECT_EXPECTATION_UNSUPPORTED, text)
            };
            let frame = refusal.clone().into_frame(0, 1);
            assert!(frame.message.len() < 5 << 10);
            let status = refusal.into_status();
            let mut headers = http::HeaderMap::new();
            assert!(status.add_header(&mut headers).is_ok());
            let size: usize = headers
                .iter()
                .map(|(name, value)| name.as_str().len() + value.len())
                .sum();
            assert!(size > 4 << 10 && size < 6 << 10, "{size}");
            let decoded = tonic::Status::from_header_map(&headers).expect("a status");
            assert_eq!(decoded.code(), Code::InvalidArgument);
            let info = decoded.get_details_error_info().expect("the details");
            assert_eq!(info.metadata["retry"], "cannot_work");
            let message = decoded.message();
            assert!(message.starts_with("there is no ") && message.ends_with(" here; try again"));
            assert!(message.contains(" bytes left out] "));
        }
    }

    #[test]
    fn short_message_is_unchanged() {
        let text = "a subject of a stream ".repeat(70);
        assert_eq!(
            Refusal::new(reason::BAD_REQUEST, text.clone()).into_status().message(),
            text
        );
    }
}
