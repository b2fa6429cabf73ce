//! Decides the next steps that put a stream's mirrored durability, or a change of its standby, into force.

use crate::control::view::StreamView;
use crate::wire::internal as pb;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Gives the stream mirrored durability with this standby.
    Raise(String),
    Restore,
    ReadmitStandby,
    SwitchStandby,
    CancelSwitch,
    AnnounceStandby,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// This cluster writes the stream without mirrored durability.
    Quorum,
    /// An operator has lowered the level, or it is not verified yet.
    Lowered,
    /// The level is in force, or another cluster writes the stream.
    Settled,
}

impl Level {
    pub fn of(stream: &StreamView) -> Self {
        if stream.is_lowered() {
            Self::Lowered
        } else if !stream.spec.is_mirrored() && stream.written_elsewhere().is_none() {
            Self::Quorum
        } else {
            Self::Settled
        }
    }
}

/// Returns the steps that can be tried now. `required` is the standby that a region policy demands, and `is_standby_up` is the state of
/// the link to the current one.
pub(super) fn steps(
    level: Level,
    change: &pb::StandbyChange,
    required: Option<&str>,
    is_standby_up: bool,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let is_announced = change.former.is_empty();
    if change.replaces_lost && is_announced && is_standby_up {
        steps.push(Step::ReadmitStandby);
    }
    match change.next.as_str() {
        "" => {}
        next if required.is_some_and(|required| required != next) => steps.push(Step::CancelSwitch),
        _ => steps.push(Step::SwitchStandby),
    }
    if !is_announced {
        steps.push(Step::AnnounceStandby);
    }
    match (level, required) {
        (Level::Quorum, Some(standby)) => steps.push(Step::Raise(standby.to_owned())),
        // An unannounced standby confirms nothing, and with the level in force only the former one can permit the announcement.
        (Level::Lowered, _) if is_announced => steps.push(Step::Restore),
        (Level::Quorum | Level::Lowered | Level::Settled, _) => {}
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::Level::{Lowered, Quorum, Settled};
    use super::Step::{AnnounceStandby, CancelSwitch, Raise, ReadmitStandby, Restore, SwitchStandby};
    use super::*;

    fn change(next: &str, former: &str, replaces_lost: bool) -> pb::StandbyChange {
        pb::StandbyChange {
            next: next.into(),
            former: former.into(),
            replaces_lost,
            is_unverified: false,
        }
    }

    #[test]
    fn each_state_has_its_steps() {
        let none = || change("", "", false);
        for (level, change, required, is_up, expected) in [
            (Settled, none(), Some("us"), true, vec![]),
            (Quorum, none(), None, true, vec![]),
            (Quorum, none(), Some("us"), false, vec![Raise("us".into())]),
            (Lowered, none(), Some("us"), true, vec![Restore]),
            (Settled, change("ap", "", false), None, true, vec![SwitchStandby]),
            (Settled, change("ap", "", false), Some("ap"), true, vec![SwitchStandby]),
            (Settled, change("ap", "", false), Some("us"), true, vec![CancelSwitch]),
            (Settled, change("ap", "", true), None, false, vec![SwitchStandby]),
            (
                Settled,
                change("ap", "", true),
                None,
                true,
                vec![ReadmitStandby, SwitchStandby],
            ),
            (Settled, change("", "us", true), None, true, vec![AnnounceStandby]),
            (Lowered, change("", "us", false), None, true, vec![AnnounceStandby]),
        ] {
            assert_eq!(steps(level, &change, required, is_up), expected, "{level:?} {change:?}");
        }
    }
}
