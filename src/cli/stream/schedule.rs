//! Stream settings for TTLs, delete markers and scheduled messages.

use clap::Args;

use super::spec::{OrNone, maybe_duration};
use crate::client::proto::StreamSpec;
use crate::units::show_duration_us;

#[derive(Debug, Default, Args)]
pub(super) struct ScheduleSettings {
    /// Allow per-message TTLs (`mainstem pub --ttl`). `false` does not affect stored messages
    #[arg(long, alias = "allow-msg-ttl", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_ttl: Option<bool>,
    /// When the last message of a subject expires, store a delete marker for this long so that readers notice; `none`
    /// disables markers
    #[arg(long, alias = "subject-del-markers-ttl", value_name = "DURATION", value_parser = maybe_duration)]
    delete_marker_ttl: Option<OrNone>,
    /// Allow scheduled messages (`mainstem pub --delay`, `--at` and `--every`). `false` does not cancel existing
    /// schedules
    #[arg(long, alias = "allow-msg-schedules", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_schedules: Option<bool>,
}

/// Returns the lines that `stream info` prints for these settings.
pub(super) fn pairs(spec: &StreamSpec) -> Vec<(&'static str, String)> {
    let mut pairs = Vec::new();
    if spec.allow_ttl {
        pairs.push(("per-message TTL", "allowed".to_owned()));
    }
    if let Some(ttl) = spec.delete_marker_ttl_us {
        pairs.push(("delete markers", format!("kept for {}", show_duration_us(ttl))));
    }
    if spec.allow_schedules {
        pairs.push(("schedules", "allowed".to_owned()));
    }
    pairs
}

impl ScheduleSettings {
    /// Copies the given settings into `spec`, and adds their field paths to `paths`.
    pub(super) fn read(self, spec: &mut StreamSpec, paths: &mut Vec<String>) {
        if let Some(allowed) = self.allow_ttl {
            paths.push("allow_ttl".to_owned());
            spec.allow_ttl = allowed;
        }
        if let Some(OrNone(ttl)) = self.delete_marker_ttl {
            paths.push("delete_marker_ttl_us".to_owned());
            spec.delete_marker_ttl_us = ttl;
        }
        if let Some(allowed) = self.allow_schedules {
            paths.push("allow_schedules".to_owned());
            spec.allow_schedules = allowed;
        }
    }
}
