//! Settings of a stream for messages with a time of their own.

use clap::Args;

use super::spec::{Maybe, maybe_duration};
use crate::cli::units::show_duration_us;
use crate::client::proto::StreamSpec;

#[derive(Debug, Default, Args)]
pub(super) struct Timed {
    /// Messages may have a time to live: `mainstem pub --ttl`. With `false`, those that are there stay
    #[arg(long, alias = "allow-msg-ttl", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_ttl: Option<bool>,
    /// When the last message of a subject expires, a marker takes its place for this time, so that readers
    /// learn of it; `none`: no markers
    #[arg(long, alias = "subject-del-markers-ttl", value_name = "DURATION", value_parser = maybe_duration)]
    delete_marker_ttl: Option<Maybe>,
    /// Messages may wait for their time: `mainstem pub --delay`, `--at` and `--every`. With `false`, those that wait go on waiting
    #[arg(long, alias = "allow-msg-schedules", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    allow_schedules: Option<bool>,
}

/// What `stream info` tells of them.
pub(super) fn pairs(spec: &StreamSpec) -> Vec<(&'static str, String)> {
    let mut pairs = Vec::new();
    if spec.allow_ttl {
        pairs.push(("time to live", "messages may have one".to_owned()));
    }
    if let Some(ttl) = spec.delete_marker_ttl_us {
        pairs.push(("delete markers", format!("stay for {}", show_duration_us(ttl))));
    }
    if spec.allow_schedules {
        pairs.push(("schedules", "messages may wait for their time".to_owned()));
    }
    pairs
}

impl Timed {
    /// Takes what was given over into a spec, and names the paths.
    pub(super) fn read(self, spec: &mut StreamSpec, paths: &mut Vec<String>) {
        if let Some(allowed) = self.allow_ttl {
            paths.push("allow_ttl".to_owned());
            spec.allow_ttl = allowed;
        }
        if let Some(Maybe(ttl)) = self.delete_marker_ttl {
            paths.push("delete_marker_ttl_us".to_owned());
            spec.delete_marker_ttl_us = ttl;
        }
        if let Some(allowed) = self.allow_schedules {
            paths.push("allow_schedules".to_owned());
            spec.allow_schedules = allowed;
        }
    }
}
