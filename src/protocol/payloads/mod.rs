//! Shows protobuf payloads as JSON, for the command line and the console.

mod named;
mod numbered;
#[cfg(test)]
mod tests;

pub use named::{DescriptorSet, MessageType};

/// The key of a stream's metadata that names the type of its payloads.
pub const TYPE_KEY: &str = "protobuf-type";
/// Larger payloads are not decoded.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 10;
const DEPTH_MAX: usize = 32;

/// Returns the payload as one line of JSON, or `None` if it is text, too large, or not a protobuf message.
///
/// Fields have their names if the payload is of `known_type`, and otherwise their numbers.
pub fn to_json(payload: &[u8], known_type: Option<&MessageType>) -> Option<String> {
    if payload.len() > PAYLOAD_BYTES_MAX {
        return None;
    }
    known_type
        .and_then(|known| known.to_json(payload))
        .or_else(|| numbered::message(payload, 0).filter(|_| !is_text(payload)))
}

/// Returns `true` if the bytes are more likely text than a message, even if they are both.
fn is_text(bytes: &[u8]) -> bool {
    // A newline is also the tag of a string in field 1, with which most messages start.
    !bytes.starts_with(b"\n") && as_text(bytes).is_some()
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_printable = |text: &&str| text.chars().all(|c| !c.is_control() || matches!(c, '\n' | '\r' | '\t'));
    str::from_utf8(bytes).ok().filter(is_printable)
}
