//! The state of an *unfinished successor*: a stream that is being prepared to replace its predecessor.
//!
//! It stores only copies of the predecessor's messages, and has no effect on subscribers or on other streams. It becomes
//! live when [`SUCCESSOR_KEY`] is removed from its metadata.

use super::v1::StreamSpec;

/// The metadata key whose value is the predecessor's ID and its subjects, separated by spaces.
pub const SUCCESSOR_KEY: &str = "mainstem.successor-of";
/// The update mask that moves the predecessor's subjects to the successor.
pub const TAKE_SUBJECTS: &str = "take_subjects";
/// The update mask that reverts [`TAKE_SUBJECTS`].
pub const RETURN_SUBJECTS: &str = "return_subjects";

/// Returns the ID of the predecessor if the stream is an unfinished successor.
pub fn predecessor_id(spec: &StreamSpec) -> Option<&str> {
    spec.metadata.get(SUCCESSOR_KEY)?.split(' ').next()
}

/// Returns whether the stream is an unfinished successor.
pub fn is_unfinished(spec: &StreamSpec) -> bool {
    spec.metadata.contains_key(SUCCESSOR_KEY)
}
