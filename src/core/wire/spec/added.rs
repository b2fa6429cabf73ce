//! Applies the rule for options that were added after [`options::BASE_VERSION`] to requests and to linked clusters.

use super::SpecError;
use crate::wire::options::{self, STREAM, SpecOption};
use crate::wire::v1::StreamSpec;

/// Rejects an added option in a cluster whose nodes might ignore it.
pub fn check_active<S>(table: &[SpecOption<S>], spec: &S, level: u32) -> Result<(), SpecError> {
    let Some(option) = options::first_inactive(table, spec, level) else {
        return Ok(());
    };
    let version = option.since.unwrap_or_default();
    let why = format!("it needs cluster version {version}; see `mainstem cluster upgrade`");
    Err(SpecError::new(option.path, why))
}

/// Lists the paths in `released`, followed by the added options that an update may change.
pub(in crate::wire) fn editable_paths<S>(released: &[&'static str], table: &[SpecOption<S>]) -> String {
    let mut paths = released.to_vec();
    let added = table.iter().filter(|option| option.is_added() && option.is_editable);
    paths.extend(added.map(|option| option.path));
    paths.join(", ")
}

/// Returns whether a cluster at `their_level` has returned the `own` settings, apart from options unknown to it.
pub fn is_echo(theirs: &StreamSpec, their_level: u32, own: &StreamSpec) -> bool {
    let mut theirs = theirs.clone();
    options::inherit(STREAM, &mut theirs, own, |option| !option.is_inactive(their_level));
    theirs == *own
}

#[cfg(test)]
mod tests {
    use super::super::{UPDATABLE, apply_mask_with, difference, normalise};
    use super::*;
    use crate::wire::options::{BASE_VERSION, Value};
    use crate::wire::v1::{Limits, Placement, StreamSource};

    type Row = SpecOption<StreamSpec>;

    const ADDED: u32 = BASE_VERSION + 1;
    const PATHS: [&str; 4] = ["deny_purge", "limits.max_bytes", "placement.tags", "sources.subject"];

    /// Returns a table in which the fields in `PATHS` are added options.
    fn table() -> Vec<Row> {
        let mut table = STREAM.to_vec();
        table.push(Row::new(
            "placement.tags",
            |spec| Value::Switch(spec.placement.iter().any(|placement| !placement.tags.is_empty())),
            |from, to| to.placement.get_or_insert_default().tags = from.placement.clone().unwrap_or_default().tags,
        ));
        table.push(Row::new(
            "sources.subject",
            |spec| Value::Switch(spec.sources.iter().any(|source| !source.subject.is_empty())),
            |from, to| {
                for source in &mut to.sources {
                    let same = from.sources.iter().find(|other| other.stream == source.stream);
                    source.subject = same.map(|same| same.subject.clone()).unwrap_or_default();
                }
            },
        ));
        for option in table.iter_mut().filter(|option| PATHS.contains(&option.path)) {
            (option.since, option.is_editable) = (Some(ADDED), true);
        }
        table
    }

    /// Returns a spec as an older client sends it. Its values depend on `n`.
    fn older(n: u64) -> StreamSpec {
        let spec = StreamSpec {
            name: "s".into(),
            limits: Some(Limits {
                max_messages: Some(n),
                ..Limits::default()
            }),
            placement: Some(Placement {
                zones: vec![format!("z{n}")],
                ..Placement::default()
            }),
            sources: vec![StreamSource {
                stream: "origin".into(),
                filter: format!("origin.{n}"),
                ..StreamSource::default()
            }],
            ..StreamSpec::default()
        };
        normalise(&spec).expect("valid")
    }

    /// Sets all added options, to values that depend on `n`.
    fn with_added(mut spec: StreamSpec, n: u64) -> StreamSpec {
        spec.deny_purge = true;
        spec.limits.get_or_insert_default().max_bytes = Some(n);
        spec.placement.get_or_insert_default().tags = [("rack".to_owned(), n.to_string())].into();
        spec.sources[0].subject = format!("s.{n}");
        spec
    }

    #[test]
    fn edit_keeps_added_options_unless_it_sets_or_names_them() {
        let current = with_added(older(1), 7);
        let edit = |wanted: &StreamSpec, paths: &[&str]| apply_mask_with(&table(), &current, wanted, paths);
        let messages = ["limits", "placement", "sources"];
        assert_eq!(edit(&older(2), &messages), Ok(with_added(older(2), 7)));
        let newer = with_added(older(2), 8);
        assert_eq!(edit(&newer, &messages), Ok(newer));
        assert_eq!(edit(&older(1), &PATHS), Ok(older(1)));
    }

    #[test]
    fn full_update_names_no_added_option() {
        let mut added = STREAM.iter().filter(|option| option.is_added());
        assert!(!added.any(|option| UPDATABLE.contains(&option.path)));
        let listed = editable_paths(&["name"], &table());
        assert!(
            listed.starts_with("name, ") && PATHS.iter().all(|path| listed.contains(path)),
            "{listed}"
        );
    }

    #[test]
    fn unset_added_option_matches_any_value() {
        let current = with_added(older(1), 7);
        let declare = |mut requested: StreamSpec| {
            options::inherit(&table(), &mut requested, &current, |_| false);
            difference(&current, &requested)
        };
        assert_eq!(declare(older(1)), None);
        assert!(declare(older(2)).is_some_and(|text| text.starts_with("limits.max_messages (1 there, 2 asked)")));
        let other = declare(with_added(older(1), 8));
        assert!(other.is_some_and(|text| text.starts_with("limits.max_bytes (7 there, 8 asked)")));
    }

    #[test]
    fn mirror_takes_only_the_options_that_both_clusters_know() {
        let merged = |mut theirs: StreamSpec, their_level, own: &StreamSpec, level| {
            options::merge_from_cluster(&table(), (&mut theirs, their_level), (own, level));
            theirs
        };
        let set = with_added(older(1), 7);
        // Releases before the base version report level 0.
        for level in [0, BASE_VERSION] {
            assert_eq!(merged(older(2), level, &set, ADDED), with_added(older(2), 7));
        }
        assert_eq!(merged(older(2), ADDED, &set, ADDED), older(2));
        assert_eq!(merged(set, ADDED, &older(2), BASE_VERSION), older(1));
    }

    #[test]
    fn added_option_is_rejected_until_its_version_is_active() {
        let spec = with_added(older(1), 7);
        let error = check_active(&table(), &spec, BASE_VERSION).expect_err("the version is not active");
        assert_eq!(error.field, "limits.max_bytes");
        assert!(error.problem.contains(&format!("cluster version {ADDED}")), "{error}");
        assert_eq!(check_active(&table(), &spec, ADDED), Ok(()));
        assert_eq!(check_active(&table(), &older(1), 0), Ok(()));
    }
}
