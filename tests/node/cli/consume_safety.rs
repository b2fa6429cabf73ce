//! `mainstem consume` never uses up a message that it does not print.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use super::Cli;
use crate::harness::{Node, Options};

#[tokio::test]
async fn reading_without_acks_creates_no_dead_letters() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["consumer", "create", "s", "c", "--max-deliver", "1"]);
    cli.piped(&["pub", "s", "-q"], b"a\nb\n");
    let stderr = cli.fails(2, &["consume", "s", "c", "--follow", "-n", "2"]);
    assert!(stderr.contains("dead letters"), "{stderr}");
    assert_eq!(cli.text(&["consume", "s", "c", "--raw"]), "a\nb\n");
    assert_eq!(cli.text(&["consume", "s", "c", "--raw", "--ack"]), "a\nb\n");
}

#[tokio::test]
async fn count_limit_leaves_rest_unconsumed_without_acks() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["consumer", "create", "s", "c", "--ack", "none"]);
    cli.piped(&["pub", "s", "-q"], "x\n".repeat(90).as_bytes());
    let mut command = cli.command(&["consume", "s", "c", "--raw", "--follow", "-n", "100"]);
    let mut consuming = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(consuming.stdout.take().unwrap()).lines();
    // By now the command has returned the credit for these messages.
    assert_eq!(lines.by_ref().take(90).count(), 90);
    cli.piped(&["pub", "s", "-q"], "x\n".repeat(50).as_bytes());
    assert_eq!(lines.count(), 10);
    assert!(consuming.wait().unwrap().success());
    assert_eq!(cli.text(&["consume", "s", "c", "--raw"]).lines().count(), 40);
}

/// An empty name can come from an unset variable in a script.
#[tokio::test]
async fn empty_name_matches_no_consumer() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["consumer", "create", "s", "c"]);
    cli.piped(&["pub", "s", "-q"], b"a\n");
    assert!(!cli.run(&["consume", "s", "", "--ack"]).status.success());
    assert!(!cli.run(&["consumer", "rm", "s", "", "--yes"]).status.success());
    assert_eq!(cli.text(&["consume", "s", "c", "--raw"]), "a\n");
}

/// Returns the attempt of each remaining message, and acknowledges them.
fn remaining_attempts(cli: &Cli<'_>) -> Vec<u64> {
    let lines = cli.text(&["consume", "s", "c", "--jsonl", "--ack"]);
    let attempt = |line: &str| serde_json::from_str::<serde_json::Value>(line).unwrap()["attempt"].as_u64();
    lines.lines().filter_map(attempt).collect()
}

#[tokio::test]
async fn unread_output_is_not_acknowledged() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["consumer", "create", "s", "c", "--max-deliver", "1"]);
    for mode in ["--quiet", "--follow"] {
        cli.piped(&["pub", "s", "-q"], b"a\nb\nc\nd\ne\n");
        let mut command = cli.command(&["consume", "s", "c", "--raw", "--ack", mode]);
        let mut consuming = command.stdout(Stdio::piped()).spawn().unwrap();
        // Like `head`, this reads whatever is in the pipe, and closes it after two lines.
        let lines = BufReader::new(consuming.stdout.take().unwrap()).lines();
        assert_eq!(Vec::from_iter(lines.take(2).map(Result::unwrap)), ["a", "b"]);
        assert_eq!(consuming.wait().unwrap().code(), Some(1));
        assert_eq!(remaining_attempts(&cli), [1, 1, 1]);
    }
}

#[tokio::test]
async fn command_that_cannot_run_costs_no_attempt() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["consumer", "create", "s", "c", "--max-deliver", "1"]);
    cli.piped(&["pub", "s", "-q"], b"a\nb\n");
    let not_executable = cli.write("job", b"true\n");
    for command in ["./no-such-program", &not_executable] {
        for mode in ["--quiet", "--follow"] {
            let output = cli.run(&["consume", "s", "c", mode, "--exec", command]);
            let stderr = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(1), "{stderr}");
            assert!(stderr.contains("cannot run the command"), "{stderr}");
        }
    }
    assert_eq!(remaining_attempts(&cli), [1, 1]);
}
