//! Argument handling that all commands share, and the advice in error messages.

use mainstem::client::Purge;

use crate::cli::Cli;
use crate::harness::{Node, Options};

/// Splits a command line at spaces; `''` is an empty argument.
pub fn words(line: &str) -> Vec<&str> {
    line.split(' ')
        .map(|word| if word == "''" { "" } else { word })
        .collect()
}

impl Cli<'_> {
    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn stdout(&self, line: &str) -> String {
        self.text(&words(line))
    }

    /// Runs a command that must succeed, and returns its standard error.
    #[track_caller]
    pub fn stderr(&self, line: &str) -> String {
        self.stderr_with_input(line, b"")
    }

    #[track_caller]
    pub fn stderr_with_input(&self, line: &str, input: &[u8]) -> String {
        String::from_utf8(self.piped(&words(line), input).stderr).unwrap()
    }

    /// Runs a command that must exit with `code`, and returns its standard error.
    #[track_caller]
    pub fn error(&self, code: i32, line: &str) -> String {
        self.fails(code, &words(line))
    }
}

#[track_caller]
pub fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}

#[tokio::test]
async fn an_empty_argument_never_selects_everything() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stdout("pub s x");
    for line in [
        "stream purge s --filter '' -y",
        "stream purge s --subject '' -y",
        "stream get s --next-by-subject ''",
        "stream report ''",
        "stream rm s --cluster '' -y",
        "shard ls ''",
        "shard leader step-down s --to ''",
        "mirror status ''",
    ] {
        assert_contains(&cli.error(2, line), "must not be empty");
    }
    assert!(Purge::matching("").is_err());
    cli.stdout("pub s ''");
    assert_eq!(cli.stdout("sub s --raw"), "x\n\n");
}

#[tokio::test]
async fn the_purge_prompt_states_the_selection_and_the_count() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stderr_with_input("pub s --subject s.a", b"1\n2\n3\n");
    cli.stderr_with_input("pub s --subject s.b", b"4\n5\n");
    for (options, prompt) in [
        ("", "Remove all 5 messages of stream s?"),
        (
            " --filter s.b",
            "Remove 2 messages of stream s (subjects that match s.b)?",
        ),
        (" --filter s.a --keep 2", "Remove 1 messages"),
        (
            " --before 0:3",
            "up to 2 messages of stream s (shard 0; sequences below 3)?",
        ),
    ] {
        assert_contains(&cli.error(2, &format!("stream purge s{options}")), prompt);
    }
}
