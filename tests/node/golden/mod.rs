//! Compatibility with data directories written by released versions.

pub(super) mod consumers;
pub(super) mod data;
mod payload;
pub(super) mod upgrade;
