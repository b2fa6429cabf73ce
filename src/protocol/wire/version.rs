//! Features added after cluster version 1. Older servers ignore unknown fields and execute the rest of the request, so
//! clients must check for these features first.

use super::stream_options::OPTIONS;
use super::v1::StreamSpec;

/// The feature reported by servers that support the requests added in cluster version 2. They reject those requests
/// until that version is active.
pub const VERSION_2: &str = "cluster-version-2";

/// The feature reported by servers that support the requests added in cluster version 3.
pub const VERSION_3: &str = "cluster-version-3";

/// Returns the names of the settings in `spec` that require cluster version 2.
pub fn newer_settings(spec: &StreamSpec) -> Vec<&'static str> {
    let newer = OPTIONS
        .iter()
        .filter(|option| option.since >= 2 && option.value(spec).is_set());
    newer.map(|option| option.path).collect()
}
