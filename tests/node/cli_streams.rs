//! What `mainstem stream` reports about settings.

use crate::cli::Cli;
use crate::cli_arguments::{assert_contains, words};
use crate::harness::{Node, Options};

#[tokio::test]
async fn limits_that_delete_unacknowledged_messages_get_a_warning() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let warning = cli.stderr("stream create a --retention work-queue --max-per-subject 2 --discard new");
    assert_contains(&warning, "`--discard new-per-subject` rejects");
    assert_contains(
        &cli.stdout("stream info a"),
        "a full subject deletes its oldest message",
    );
    assert_eq!(cli.stderr("stream edit a --discard new-per-subject"), "");

    assert!(!cli.stderr("stream create b --retention interest").contains("warning"));
    assert_contains(&cli.stderr("stream edit b --max-messages 2"), "`--discard new` rejects");
    assert_eq!(cli.stderr("stream edit b --discard new"), "");
    assert_contains(&cli.stderr("stream edit b --max-age 1h"), "older than --max-age");
    assert!(!cli.stderr("stream create c --max-messages 2").contains("warning"));
}

#[tokio::test]
async fn a_source_that_delivers_nothing_gets_a_warning() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create clicks");
    assert_contains(&cli.stderr("stream create t --source clikcs"), "did you mean clicks?");
    assert_eq!(cli.stderr("stream edit t --source clicks"), "");
    let output = cli.run(&[&words("stream edit t --source")[..], &["clicks views.>"]].concat());
    assert_contains(
        &String::from_utf8(output.stderr).unwrap(),
        "no subjects that match views.>",
    );
}
