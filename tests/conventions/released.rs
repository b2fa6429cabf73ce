//! Checks that released commands, flags, settings, metrics and error reasons still exist, because scripts and alerts
//! depend on them. `tests/support/golden/released.txt` lists the released names; entries are never removed from it.

use std::collections::BTreeSet;

use clap::{Args as _, Command, Subcommand as _};
use mainstem::cli;
use mainstem::node::{DevArgs, RescueArgs, ServerArgs};

use super::docs_sync::root;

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

/// Adds the visible flags of a command and of its subcommands.
fn add_flags(command: &Command, path: &str, all: &mut BTreeSet<String>) {
    for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        let longs = arg.get_long_and_visible_aliases().unwrap_or_default();
        all.extend(longs.iter().map(|long| format!("flag {path} --{long}")));
        all.extend(arg.get_short().map(|short| format!("flag {path} -{short}")));
    }
    for subcommand in command.get_subcommands() {
        add_flags(subcommand, &format!("{path} {}", subcommand.get_name()), all);
    }
}

/// Returns the current names in the format of the golden file. Flags come from the command tree, because the reference
/// lists shared flags only once. The rest comes from the reference pages, which other tests check against the binary.
fn current_names() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for line in page("cli") {
        if let Some(title) = line.trim_start_matches('#').strip_prefix(" mainstem") {
            all.insert(format!("command mainstem{title}"));
        }
    }
    add_flags(&command_tree(), "mainstem", &mut all);
    let mut section = String::new();
    for line in page("config") {
        if let Some(title) = line.strip_prefix("## [") {
            section = title.trim_end_matches(']').to_owned();
        }
        all.extend(named(&line).map(|key| format!("setting {section}.{key}")));
    }
    // Metrics were released without the prefix, and are still served under those names too.
    let metrics = page("metrics");
    let metrics = metrics.iter().filter_map(|line| named(line)?.strip_prefix("mainstem_"));
    all.extend(metrics.map(|name| format!("metric {name}")));
    let errors = page("errors");
    all.extend(
        errors
            .iter()
            .filter_map(|line| named(line))
            .map(|word| format!("reason {word}")),
    );
    all
}

#[test]
fn released_names_still_exist() {
    let released = std::fs::read_to_string(root().join("tests/support/golden/released.txt")).unwrap();
    let current = current_names();
    let gone: Vec<_> = released.lines().filter(|name| !current.contains(*name)).collect();
    assert!(gone.is_empty(), "released names are missing: {gone:#?}");
    assert!(released.lines().count() > 500);
}
