//! Checks that the commands, flags, settings, metrics, error reasons and HTTP routes of the latest release still exist,
//! because scripts and alerts depend on them, and that its cluster versions do not change.
//!
//! To remove a name deliberately, delete its line from the golden file and add an upgrade step to the changelog.

use std::collections::BTreeSet;

use clap::{Args as _, Command, Subcommand as _};
use mainstem::base::alarms::AlarmKind;
use mainstem::base::metric_names;
use mainstem::cli;
use mainstem::node::config::table::SETTINGS;
use mainstem::node::{DevArgs, RescueArgs, ServerArgs};
use mainstem::protocol::feature::Feature;
use serde_json::Value;

use super::docs_sync::root;

/// The names of the latest release. `RECORD_RELEASE=1` rewrites the file.
const RELEASED: &str = "tests/support/golden/names-e73d651a.txt";

fn page(name: &str) -> Vec<String> {
    let path = root().join(format!("docs/reference/{name}.md"));
    std::fs::read_to_string(path)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Returns the name in the first column of a Markdown table row.
fn named(line: &str) -> Option<&str> {
    line.strip_prefix("| `")?.split('`').next()
}

/// Returns the command tree, assembled from the same argument types as in `main.rs`.
pub(super) fn command_tree() -> Command {
    let mut tree = cli::Command::augment_subcommands(Command::new("mainstem")).subcommands([
        DevArgs::augment_args(Command::new("dev")),
        ServerArgs::augment_args(Command::new("server")),
        RescueArgs::augment_args(Command::new("rescue")),
        mainstem::node::ExtractArgs::augment_args(Command::new("extract")),
    ]);
    tree.build();
    tree
}

/// Adds a command and its subcommands, with their aliases, flags and enumerated values. Hidden ones count, because a
/// second spelling is hidden.
fn add_flags(command: &Command, path: &str, all: &mut BTreeSet<String>) {
    all.insert(format!("command {path}"));
    all.extend(command.get_all_aliases().map(|alias| format!("alias {path} {alias}")));
    for arg in command.get_arguments() {
        let mut longs = arg.get_all_aliases().unwrap_or_default();
        longs.extend(arg.get_long());
        for value in arg.get_possible_values() {
            for name in value.get_name_and_aliases() {
                all.extend(longs.iter().map(|long| format!("value {path} --{long} {name}")));
            }
        }
        all.extend(longs.iter().map(|long| format!("flag {path} --{long}")));
        all.extend(arg.get_short().map(|short| format!("flag {path} -{short}")));
    }
    for subcommand in command.get_subcommands() {
        add_flags(subcommand, &format!("{path} {}", subcommand.get_name()), all);
    }
}

/// Adds the routes of the OpenAPI document, with their parameters. Other tests check the document against the server.
fn add_routes(all: &mut BTreeSet<String>) {
    let document = std::fs::read(root().join("src/server/frontend/api/openapi.json")).unwrap();
    let document: Value = serde_json::from_slice(&document).unwrap();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let route = format!("route {} {path}", method.to_uppercase());
            for mut parameter in operation["parameters"].as_array().into_iter().flatten() {
                if let Some(reference) = parameter["$ref"].as_str() {
                    parameter = document.pointer(reference.trim_start_matches('#')).unwrap();
                }
                let [place, name] = ["in", "name"].map(|key| parameter[key].as_str().unwrap());
                all.insert(format!("{route} {place} {name}"));
            }
            all.insert(route);
        }
    }
}

/// Returns the rules of all cluster versions. The frozen ones are private, so they are read from their table.
fn features() -> Vec<String> {
    let table = std::fs::read_to_string(root().join("src/core/machine/migrate.rs")).unwrap();
    let frozen = table.lines().filter_map(|line| {
        let (name, version) = line.trim().strip_suffix(';')?.split_once(" = ")?;
        let version: u32 = version.parse().ok()?;
        Some(format!("feature {version} {name}"))
    });
    let current = Feature::ALL.iter();
    let current = current.map(|feature| format!("feature {} {feature:?}", feature.version()));
    frozen.chain(current).collect()
}

/// Returns the current names in the format of the golden file. Commands and flags come from the command tree.
/// Other tests check the reference pages against the binary.
fn current_names() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    add_flags(&command_tree(), "mainstem", &mut all);
    let mut section = String::new();
    for line in page("config") {
        if let Some(title) = line.strip_prefix("## [") {
            section = title.trim_end_matches(']').to_owned();
        }
        all.extend(named(&line).map(|key| format!("setting {section}.{key}")));
    }
    let metrics = page("metrics");
    let metrics = metrics.iter().filter_map(|line| named(line));
    all.extend(metrics.map(|name| format!("metric {name}")));
    let errors = page("errors");
    all.extend(
        errors
            .iter()
            .filter_map(|line| named(line))
            .map(|word| format!("reason {word}")),
    );
    for metric in metric_names::ALL.iter().chain(metric_names::PER_STREAM) {
        let name = metric.name;
        all.insert(format!("metric {name} {}", metric.kind.as_str()));
        all.extend(metric.labels.iter().map(|label| format!("label {name} {label}")));
    }
    all.extend(AlarmKind::ALL.iter().map(|alarm| format!("alarm {}", alarm.as_str())));
    all.extend(SETTINGS.iter().map(|setting| format!("variable {}", setting.env)));
    all.extend(features());
    add_routes(&mut all);
    all
}

/// Returns whether `name` is a flag that the parent command has too, such as a connection flag.
fn is_inherited_flag(name: &str, all: &BTreeSet<String>) -> bool {
    let words: Vec<_> = name.split(' ').collect();
    matches!(&words[..], ["flag", parent @ .., _, flag] if all.contains(&format!("flag {} {flag}", parent.join(" "))))
}

#[test]
fn names_of_the_latest_release_still_exist() {
    let current = current_names();
    if std::env::var_os("RECORD_RELEASE").is_some() {
        let recorded = current.iter().filter(|name| !is_inherited_flag(name, &current));
        let lines: Vec<_> = recorded.map(String::as_str).collect();
        std::fs::write(root().join(RELEASED), lines.join("\n") + "\n").unwrap();
    }
    let released = std::fs::read_to_string(root().join(RELEASED)).unwrap();
    let gone: Vec<_> = released.lines().filter(|name| !current.contains(*name)).collect();
    assert!(gone.is_empty(), "released names are missing: {gone:#?}");
    assert!(released.lines().count() > 500);
}

/// A released binary would accept log entries of its own version, and apply them without the new rule.
#[test]
fn released_cluster_versions_gain_no_features() {
    let released = std::fs::read_to_string(root().join(RELEASED)).unwrap();
    let version = |line: &str| line.strip_prefix("feature ")?.split(' ').next()?.parse::<u32>().ok();
    let frozen = released.lines().filter_map(version).max().unwrap();
    for feature in features() {
        assert!(
            version(&feature) > Some(frozen) || released.lines().any(|line| line == feature),
            "{feature}: cluster versions 1 to {frozen} are released and frozen; use version {}",
            frozen + 1
        );
    }
}
