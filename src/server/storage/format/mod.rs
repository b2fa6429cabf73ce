//! Encodings of stored values. Keys are defined in [`keys`](super::keys).

pub(super) mod envelope;
#[cfg(test)]
mod golden;
pub(super) mod offsets;
pub(super) mod pointer;
pub(super) mod record;
pub(super) mod slots;
