//! Compares the settings of a writer and its standby, which reach a mirror later than messages.

use crate::control::view::StreamView;
use crate::wire::v1::StreamSpec;
use crate::wire::{internal as pb, spec};

/// Returns the options for which acks wait, as far as a cluster at `level` knows them.
fn confirmed_options(spec: &StreamSpec, level: u32) -> StreamSpec {
    StreamSpec::default().with_options_of(spec, |option| option.is_confirmed() && !option.is_inactive(level))
}

/// Returns the part of a standby's report that describes its settings.
pub fn settings_report(stream: &StreamView, level: u32) -> pb::FollowFrame {
    pb::FollowFrame {
        settings: Some(confirmed_options(&stream.spec, level)),
        settings_revision: Some(stream.settings_revision),
        feature_level: level,
        ..Default::default()
    }
}

/// Returns whether the standby that sent `report` has the settings of `stream`.
pub(super) fn has_settings(report: &pb::FollowFrame, stream: &StreamView) -> bool {
    // Equal values are not enough, because a reverted edit may still be in flight.
    if report.settings_revision != Some(stream.settings_revision) {
        return false;
    }
    let own = &stream.spec;
    let Some(theirs) = &report.settings else {
        return false;
    };
    let own = confirmed_options(own, report.feature_level);
    own == *theirs || spec::difference(&own, theirs).is_none()
}
