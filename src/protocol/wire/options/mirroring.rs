//! Declares how each stream option reaches a mirror.

use super::{STREAM, SpecOption};
use crate::wire::v1::StreamSpec;

/// How an option reaches a stream's mirrors. Every row of [`STREAM`] must declare it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mirroring {
    /// Each cluster chooses its own value.
    Local,
    /// A mirror follows its writer, unless the option was edited on the mirror.
    Overridable,
    /// A mirror follows its writer. An outdated value cannot affect a stored message.
    Followed,
    /// A mirror follows its writer, and mirrored acks wait until the standby has the current value.
    Confirmed,
    /// Like `Confirmed`, and an older mirror would lose messages. A cluster that does not know the option cannot mirror
    /// a stream that sets it.
    Required,
}

const _: () = {
    let mut row = 0;
    while row < STREAM.len() {
        assert!(
            STREAM[row].mirroring.is_some(),
            "every stream option needs `.mirror(...)`"
        );
        row += 1;
    }
};

impl SpecOption<StreamSpec> {
    /// Returns whether the option can be edited on a mirror.
    pub fn is_local(&self) -> bool {
        matches!(self.mirroring, Some(Mirroring::Local | Mirroring::Overridable))
    }

    /// Returns whether mirrored acks wait until the standby has the option's value.
    pub fn is_confirmed(&self) -> bool {
        matches!(self.mirroring, Some(Mirroring::Confirmed | Mirroring::Required))
    }

    /// Returns whether a mirror at `level` would lose messages of a stream that sets the option.
    pub fn is_unsafe_at(&self, level: u32) -> bool {
        self.mirroring == Some(Mirroring::Required) && self.is_inactive(level)
    }
}

impl StreamSpec {
    /// Copies the selected options from another spec.
    #[must_use]
    pub fn with_options_of(mut self, other: &Self, is_selected: impl Fn(&SpecOption<Self>) -> bool) -> Self {
        for option in STREAM.iter().filter(|option| is_selected(option)) {
            option.copy(other, &mut self);
        }
        self
    }
}
