//! The rule for options that were added after [`BASE_VERSION`].
//!
//! An older client, node or linked cluster does not know such an option, and so sends it unset. An unset value
//! therefore means "unchanged", unless the sender shows that it knows the option.

use super::SpecOption;

/// The last cluster version to whose options the rule does not apply.
pub const BASE_VERSION: u32 = super::V4;

impl<S> SpecOption<S> {
    /// Returns whether the option was added after [`BASE_VERSION`].
    pub fn is_added(&self) -> bool {
        self.is_inactive(BASE_VERSION)
    }

    /// Returns whether the option was added after [`BASE_VERSION`] and after `level`.
    pub fn is_inactive(&self, level: u32) -> bool {
        self.since.is_some_and(|since| since > level.max(BASE_VERSION))
    }
}

/// Copies from `current` the added options that `spec` leaves unset, except for those that its sender knows.
pub fn inherit<S>(table: &[SpecOption<S>], spec: &mut S, current: &S, is_known: impl Fn(&SpecOption<S>) -> bool) {
    for option in table.iter().filter(|option| option.is_added() && !is_known(option)) {
        if option.value(current).is_set() && !option.value(spec).is_set() {
            option.copy(current, spec);
        }
    }
}

/// Returns an added option that `spec` sets, although a node at `level` may not know it.
pub fn first_inactive<'a, S>(table: &'a [SpecOption<S>], spec: &S, level: u32) -> Option<&'a SpecOption<S>> {
    let mut inactive = table.iter().filter(|option| option.is_inactive(level));
    inactive.find(|option| option.value(spec).is_set())
}

/// Turns a writer's spec into the spec that its mirror stores. Each spec comes with the feature level of its cluster.
///
/// The mirror keeps its own value of an option that the writer does not know, and ignores an option that its own nodes
/// may not know.
pub fn merge_from_cluster<S: Default>(
    table: &[SpecOption<S>],
    (theirs, their_level): (&mut S, u32),
    (own, level): (&S, u32),
) {
    inherit(table, theirs, own, |option| !option.is_inactive(their_level));
    for option in table.iter().filter(|option| option.is_inactive(level)) {
        if option.value(theirs).is_set() {
            option.copy(&S::default(), theirs);
        }
    }
}
