//! Exit conditions and output of `mainstem consume` and `mainstem consumer`.

use crate::cli::Cli;
use crate::cli::arguments::{assert_contains, words};
use crate::harness::{Node, Options};

#[tokio::test]
async fn failing_messages_do_not_keep_consume_from_exiting() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stdout("consumer create s w");
    cli.stderr_with_input("pub s", b"bad\nbad\ngood\n");
    let job = "echo $MAINSTEM_SEQUENCE; grep -q good";
    let output = cli.run(&["consume", "s", "w", "--retry-after", "0s", "--exec", job]);
    assert_eq!(output.status.code(), Some(1));
    let runs = String::from_utf8(output.stdout).unwrap();
    for (sequence, expected) in [('1', 1..=3), ('2', 1..=3), ('3', 1..=1)] {
        assert!(expected.contains(&runs.matches(sequence).count()), "{runs}");
    }
    assert_eq!(cli.stdout("consume s w --raw --follow --ack -n 2"), "bad\nbad\n");
}

#[tokio::test]
async fn failed_command_uses_backoff_unless_delay_is_given() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stdout("consumer create s backoff --backoff 1h");
    cli.stdout("consumer create s explicit --backoff 1h");
    cli.stdout("consumer create s default");
    cli.stdout("pub s x");
    cli.run(&words("consume s backoff -n 1 --exec false"));
    cli.run(&words("consume s explicit -n 1 --exec false --retry-after 1s"));
    cli.run(&words("consume s default -n 1 --exec false"));
    // Once these later failures are redelivered, the default delay has also passed for the first one.
    assert_eq!(cli.stdout("consume s explicit --raw --ack --follow -n 1"), "x\n");
    assert_eq!(cli.stdout("consume s default --raw --ack --follow -n 1"), "x\n");
    assert_eq!(cli.stdout("consume s backoff --raw --ack"), "");
}

#[tokio::test]
async fn consume_without_acks_warns_about_pending_limit() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stdout("consumer create s w --max-ack-pending 10");
    cli.stderr_with_input("pub s", "x\n".repeat(25).as_bytes());
    let warning = cli.stderr("consume s w");
    assert_contains(&warning, "--max-ack-pending of 10");
    assert_contains(&warning, "15 messages are left");
    assert!(
        cli.stderr("consume s w --follow -n 1")
            .starts_with("warning: without --ack")
    );
    assert!(!cli.stderr("consume s w --ack").contains("warning"));
}
