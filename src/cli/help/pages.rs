//! Starts a command's help with its examples and its common flags, and groups the others.

use std::collections::BTreeMap;

use clap::{Arg, Command};
use serde::Deserialize;

use super::is_connection_flag;

const PAGES: &str = include_str!("pages.toml");
const CONNECTION_NOTE: &str = "`mainstem --help` explains the connection options, such as --server and --context.";
const OTHER_HEADING: &str = "Other options";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Page {
    examples: Vec<String>,
    /// The flags that `-h` shows, separated by spaces. If it is empty, `-h` shows all.
    common: String,
    /// The headings of the other flags.
    groups: BTreeMap<String, String>,
}

impl Page {
    fn place(&self, flag: Arg) -> Arg {
        let Some(long) = flag
            .get_long()
            .filter(|_| !self.common.is_empty() && !flag.is_hide_set())
        else {
            return flag;
        };
        let position = |names: &str| names.split(' ').position(|name| name == long);
        if let Some(position) = position(&self.common) {
            return flag.display_order(position).help_heading(None);
        }
        let group = self.groups.iter().find(|(_, names)| position(names).is_some());
        let heading = group.map_or(OTHER_HEADING, |(heading, _)| heading).to_owned();
        // The process exits after it has printed the help.
        flag.help_heading(&*heading.leak()).hide_short_help(true)
    }
}

fn pages() -> BTreeMap<String, Page> {
    toml::from_str(PAGES).expect("the pages are valid")
}

/// Lays out the help of all commands below `tree`.
pub(super) fn apply(tree: Command) -> Command {
    let pages = pages();
    tree.mut_subcommands(|command| lay_out(command, "", false, &pages))
}

fn lay_out(command: Command, parent: &str, parent_connects: bool, pages: &BTreeMap<String, Page>) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let connects = parent_connects || command.get_arguments().any(is_connection_flag);
    let mut command = command
        .mut_args(|flag| {
            if is_connection_flag(&flag) {
                flag.hide(true)
            } else {
                flag
            }
        })
        .mut_subcommands(|child| lay_out(child, &path, connects, pages));
    let mut notes = Vec::from_iter(command.get_after_help().map(ToString::to_string));
    notes.extend(connects.then(|| CONNECTION_NOTE.to_owned()));
    let Some(page) = pages.get(path.trim_start()) else {
        return if connects {
            command.after_help(notes.join("\n"))
        } else {
            command
        };
    };
    if !page.common.is_empty() {
        if command.get_after_long_help().is_none() {
            command = command.after_long_help(notes.join("\n"));
        }
        notes.insert(0, format!("`mainstem{path} --help` lists all options."));
    }
    let header = *command.get_styles().get_header();
    let examples = String::from_iter(
        page.examples
            .iter()
            .map(|example| format!("  mainstem{path} {example}\n")),
    );
    command
        .mut_args(|flag| page.place(flag))
        .after_help(notes.join("\n"))
        .help_template(format!(
            "{{about-with-newline}}\n{header}Examples:{header:#}\n{examples}\n{{usage-heading}} {{usage}}\n\n{{all-args}}{{after-help}}"
        ))
}

#[cfg(test)]
mod tests {
    use clap::Subcommand as _;

    use super::*;

    #[test]
    fn pages_have_valid_examples_and_flags() {
        let tree = crate::Command::augment_subcommands(Command::new("mainstem"));
        // This crate does not have the commands that run a node.
        for (path, page) in pages().into_iter().filter(|(path, _)| path != "server") {
            let command = path
                .split(' ')
                .try_fold(&tree, |command, name| command.find_subcommand(name));
            let command = command.expect("the command exists");
            let groups = page.groups.values().chain([&page.common]);
            for name in groups.flat_map(|names| names.split_whitespace()) {
                assert!(
                    command.get_arguments().any(|flag| flag.get_long() == Some(name)),
                    "{path} --{name}"
                );
            }
            assert!(page.common.split(' ').count() <= 5, "{path}");
            for example in &page.examples {
                let line = format!("mainstem {path} {}", example.replace('\'', ""));
                if let Err(error) = tree.clone().try_get_matches_from(line.split(' ')) {
                    panic!("{line}: {error}");
                }
            }
        }
    }
}
