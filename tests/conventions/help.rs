//! Checks the layout of the help pages.

use std::process::{Command, Output};

use super::documented_names::command_tree;

fn run(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mainstem"));
    command.args(args).env_clear().output().unwrap()
}

fn stdout(args: &[&str]) -> String {
    let out = run(args);
    assert!(out.status.success(), "{args:?}: {out:?}");
    String::from_utf8(out.stdout).unwrap()
}

/// Returns the first word of each entry under the headings that end with `suffix`.
fn entries<'a>(help: &'a str, suffix: &str) -> Vec<&'a str> {
    let sections = help.split("\n\n").filter_map(|section| section.split_once(":\n"));
    sections
        .filter(|(heading, _)| heading.ends_with(suffix))
        .flat_map(|(_, body)| body.lines())
        // Wrapped descriptions are indented further than entries.
        .filter(|line| !line.starts_with("       "))
        .filter_map(|line| line.split_whitespace().next())
        .collect()
}

#[test]
fn every_command_is_in_exactly_one_group() {
    let (help, tree) = (stdout(&["--help"]), command_tree());
    let mut listed = entries(&help, " commands");
    assert_eq!(listed[0], "dev");
    let visible = tree.get_subcommands().filter(|command| !command.is_hide_set());
    let mut expected: Vec<_> = visible.map(clap::Command::get_name).collect();
    listed.sort_unstable();
    expected.sort_unstable();
    assert_eq!(listed, expected, "update GROUPS in src/cli/help.rs");
    assert!(help.contains("--server") && !help.contains('\x1b'), "{help}");
}

#[test]
fn all_ways_to_request_help_print_the_same_text() {
    let help = stdout(&["--help"]);
    assert_eq!(stdout(&["-h"]), help);
    assert_eq!(stdout(&["help"]), help);
    assert_eq!(stdout(&["help", "dev"]), stdout(&["dev", "--help"]));
    let bare = run(&[]);
    assert_eq!(bare.status.code(), Some(2));
    assert_eq!(String::from_utf8(bare.stderr).unwrap(), help);
}

#[test]
fn dev_help_starts_with_valid_examples_and_is_short() {
    let help = stdout(&["dev", "--help"]);
    let examples = help.split("\n\n").nth(1).unwrap().strip_prefix("Examples:\n").unwrap();
    for example in examples.lines() {
        let (command, _) = example.trim().split_once("  ").unwrap();
        command_tree().try_get_matches_from(command.split(' ')).unwrap();
    }
    assert_eq!(
        entries(&help, "Options").join(" "),
        "--nodes --regions --nats --kafka --ephemeral --data-dir --listen --monitor-listen --log-level -h,"
    );
    assert!(
        help.lines().count() < 40 && help.contains("mainstem server --help"),
        "{help}"
    );
}

#[test]
fn options_omitted_from_dev_help_work_and_are_documented() {
    assert!(!stdout(&["dev", "--help"]).contains("--console-hosts"));
    assert!(stdout(&["dev", "--console-hosts", "console.test", "--print-config"]).contains("console.test"));
    assert!(stdout(&["server", "--help"]).contains("--console-hosts"));

    let completions = stdout(&["completions", "fish"]);
    let completes = |line: &str| line.contains("subcommand dev\"") && line.contains("-l console-hosts");
    assert!(completions.lines().any(completes));

    let dir = tempfile::tempdir().unwrap();
    stdout(&["help-man", dir.path().to_str().unwrap()]);
    let page = std::fs::read_to_string(dir.path().join("mainstem-dev.1")).unwrap();
    assert!(page.contains(r"\-\-console\-hosts"));
}

#[test]
fn short_help_has_examples_and_the_common_flags() {
    let short = stdout(&["--namespace", "shop", "stream", "create", "-h"]);
    assert!(short.lines().count() <= 40, "{short}");
    assert!(short.split("\n\n").nth(1).unwrap().starts_with("Examples:"), "{short}");
    assert!(
        short.contains("--replicas") && !short.contains("--compression"),
        "{short}"
    );
    let long = stdout(&["stream", "create", "--help"]);
    assert!(long.contains("Storage:") && long.contains("--compression"), "{long}");
    assert!(!long.contains("--tls-ca") && stdout(&["--help"]).contains("--tls-ca"));
}

/// The reference page leaves the details of a setting to `--help`.
#[test]
fn only_long_help_has_the_details_of_a_setting() {
    let words = |flag| Vec::from_iter(stdout(&["server", flag]).split_whitespace().map(str::to_owned)).join(" ");
    let (summary, detail) = ("as its first member", "does not create a second cluster");
    let (short, long) = (words("-h"), words("--help"));
    assert!(short.contains(summary) && !short.contains(detail), "{short}");
    assert!(long.contains(summary) && long.contains(detail), "{long}");
}

#[test]
fn second_spellings_work_but_are_not_taught() {
    for (page, hidden, line) in [
        ("node", "\n  ls", "node ls --removed"),
        ("kv", "\n  update", "kv update b k v 1"),
        ("kv ls", "BUCKET", "kv ls b shop.* --consistency local"),
        ("stream report", "[NAME]", "stream report orders"),
    ] {
        let help = stdout(&Vec::from_iter(page.split(' ').chain(["--help"])));
        assert!(!help.contains(hidden), "{help}");
        let words = std::iter::once("mainstem").chain(line.split(' '));
        command_tree().try_get_matches_from(words).unwrap();
    }
}

/// `quarantine ls` does not list the stream that a rejoin creates.
#[test]
fn rejoin_does_not_promise_a_quarantine() {
    let help = stdout(&["mirror", "rejoin", "--help"]);
    assert!(help.contains("aside") && !help.contains("quarantine"), "{help}");
}
