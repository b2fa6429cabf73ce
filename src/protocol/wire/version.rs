//! The features that servers report. A server ignores unknown fields and executes the rest of the request, so clients
//! must check for these features first.

use std::collections::BTreeSet;

use super::options::{BASE_VERSION, CONSUMER, STREAM, SpecOption};

/// The feature reported by servers that support the requests added in cluster version 2. They reject those requests
/// until that version is active.
pub const VERSION_2: &str = "cluster-version-2";

/// The feature reported by servers that support the requests added in cluster version 3.
pub const VERSION_3: &str = "cluster-version-3";

/// Returns the feature that servers report if they support the requests added in a cluster version.
pub fn version_feature(version: u32) -> String {
    format!("cluster-version-{version}")
}

/// Returns the features that a server reports for the options that were added after [`BASE_VERSION`].
pub fn option_features() -> impl Iterator<Item = String> {
    let versions = STREAM.iter().filter_map(|option| option.since);
    let versions: BTreeSet<u32> = versions.chain(CONSUMER.iter().filter_map(|o| o.since)).collect();
    let added = versions.into_iter().filter(|version| *version > BASE_VERSION);
    added.map(version_feature)
}

/// The settings of a request that not every server knows.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Requirement {
    /// The first cluster version that has all of the settings.
    pub version: u32,
    pub settings: Vec<&'static str>,
}

/// Returns what a server must support to create `spec`, or to apply an update with a `mask`.
///
/// An update is checked only for added options, which a mask such as `limits` can include without naming them.
pub fn requirement<S>(table: &[SpecOption<S>], spec: &S, mask: Option<&[String]>) -> Option<Requirement> {
    let is_sent = |option: &SpecOption<S>| {
        let parent = option.path.split('.').next();
        let includes = |path: &String| path == option.path || Some(path.as_str()) == parent;
        mask.is_none_or(|paths| option.is_added() && paths.iter().any(includes))
    };
    let newer = table
        .iter()
        .filter(|option| option.since.is_some() && option.value(spec).is_set() && is_sent(option));
    Some(Requirement {
        version: newer.clone().filter_map(|option| option.since).max()?,
        settings: newer.map(|option| option.path).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::options::V2;
    use crate::wire::v1::{Limits, StreamSpec};

    #[test]
    fn request_requires_the_version_of_its_newest_option() {
        let (added, mut table) = (BASE_VERSION + 1, STREAM.to_vec());
        let row = table.iter_mut().find(|option| option.path == "limits.max_bytes");
        row.expect("the option exists").since = Some(added);
        let required = |spec: &StreamSpec, mask: Option<&str>| {
            let mask = mask.map(|path| vec![path.to_owned()]);
            requirement(&table, spec, mask.as_deref()).map(|required| (required.version, required.settings.join(" ")))
        };
        let mut spec = StreamSpec::default();
        assert_eq!(required(&spec, None), None);
        spec.allow_ttl = true;
        assert_eq!(required(&spec, None), Some((V2, "allow_ttl".into())));
        assert_eq!(version_feature(V2), VERSION_2);
        spec.limits = Some(Limits {
            max_bytes: Some(1),
            ..Limits::default()
        });
        assert_eq!(
            required(&spec, None),
            Some((added, "limits.max_bytes allow_ttl".into()))
        );
        for path in ["limits", "limits.max_bytes"] {
            assert_eq!(required(&spec, Some(path)), Some((added, "limits.max_bytes".into())));
        }
        for path in ["limits.max_age_us", "allow_ttl"] {
            assert_eq!(required(&spec, Some(path)), None);
        }
    }
}
