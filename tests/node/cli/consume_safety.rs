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
