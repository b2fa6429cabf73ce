//! Compares the settings of a writer and its standby, which reach a mirror later than messages.

use mainstem_protocol::feature::Feature;

use crate::control::view::StreamView;
use crate::wire::v1::StreamSpec;
use crate::wire::{internal as pb, spec};

/// Returns the options for which acks wait, as far as a cluster at `level` knows them.
fn confirmed_options(spec: &StreamSpec, level: u32) -> StreamSpec {
    StreamSpec::default().with_options_of(spec, |option| option.is_confirmed() && !option.is_inactive(level))
}

/// Returns the options that release 0.3.0 compares. The list is part of that release's protocol, and never changes.
fn released_options(spec: &StreamSpec) -> StreamSpec {
    StreamSpec {
        limits: spec.limits,
        max_per_subject: spec.max_per_subject,
        compact_after_us: spec.compact_after_us,
        tombstone_ttl_us: spec.tombstone_ttl_us,
        retention: spec.retention,
        allow_ttl: spec.allow_ttl,
        duplicate_window_us: spec.duplicate_window_us,
        ..Default::default()
    }
}

/// Returns the part of a standby's report that describes its settings.
pub fn settings_report(stream: &StreamView, level: u32) -> pb::FollowFrame {
    pb::FollowFrame {
        retention: Some(released_options(&stream.spec)),
        settings: Some(confirmed_options(&stream.spec, level)),
        settings_revision: Feature::CompleteCopies
            .is_active(level)
            .then_some(stream.settings_revision),
        feature_level: level,
        ..Default::default()
    }
}

/// Returns whether the standby that sent `report` has the settings of `stream`.
pub(super) fn has_settings(report: &pb::FollowFrame, stream: &StreamView) -> bool {
    // Equal values are not enough, because a reverted edit may still be in flight.
    if report
        .settings_revision
        .is_some_and(|theirs| theirs != stream.settings_revision)
    {
        return false;
    }
    let own = &stream.spec;
    let Some(theirs) = &report.settings else {
        return report.retention == Some(released_options(own));
    };
    let own = confirmed_options(own, report.feature_level);
    own == *theirs || spec::difference(&own, theirs).is_none()
}
