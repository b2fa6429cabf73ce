//! Warnings and advice of `mainstem stream` about settings.

use crate::cli::Cli;
use crate::cli::arguments::{assert_contains, words};
use crate::harness::{Node, Options};

#[tokio::test]
async fn queue_rejects_at_its_limit_per_subject_unless_it_discards_old_messages() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let create = "stream create a --retention work-queue --max-per-subject 1 --discard new";
    for line in [create, create, "pub a first"] {
        cli.stdout(line);
    }
    assert_contains(&cli.error(4, "pub a second"), "SUBJECT_FULL");
    cli.stdout("stream edit a --discard old --yes");
    cli.stdout("pub a second");
    cli.stdout("stream edit a --discard new");
    assert_contains(&cli.error(4, "pub a third"), "SUBJECT_FULL");
    assert_eq!(cli.stdout("sub a --raw").trim(), "second");
}

#[tokio::test]
async fn escape_sequences_in_settings_do_not_reach_the_terminal() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for line in [
        "stream create a --description \x1b[2J --metadata k=\x1b[2J",
        "consumer create a c --description \x1b[2J",
    ] {
        assert!(!cli.stdout(line).contains('\x1b'), "{line:?}");
    }
    for line in ["stream info a", "consumer info a c"] {
        let shown = cli.stdout(line);
        assert!(shown.contains(r"\u{1b}[2J") && !shown.contains('\x1b'), "{shown:?}");
    }
    for line in ["stream create a", "consumer create a c"] {
        let conflict = cli.run(&words(line));
        assert!(!conflict.stderr.contains(&0x1b), "{conflict:?}");
    }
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
        "no subject of stream clicks can match views.>",
    );
}

#[tokio::test]
async fn suggested_successor_keeps_other_settings() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let create = words(
        "stream create s --namespace shop --subjects a.>,b\\,c --max-age 36h --max-bytes 1234567 --max-messages 900 \
         --max-message-size 1000 --max-per-subject 3 --discard new-per-subject --duplicate-window 90s --duplicate-ids 77 \
         --metadata owner=$HOME --first-sequence 5 --deny-purge --deny-delete --dedicated",
    );
    cli.ok(&[&create[..], &["--description=-it's \"quoted\""]].concat());
    cli.stdout("pub s x --subject a.1 --namespace shop");
    let settings = |name: &str| {
        let mut info = cli.json(&words(&format!("stream info {name} --namespace shop --format json")));
        let object = info.as_object_mut().unwrap();
        let shards = object["shards"].as_array().unwrap().len();
        object.retain(|key, _| {
            !["name", "stream_id", "revision", "created_us", "shards", "bytes"].contains(&key.as_str())
        });
        (shards, info)
    };
    let (_, before) = settings("s");

    let advice = cli.error(2, "stream edit s --shards 3 --namespace shop");
    let command = advice.split('`').nth(1).unwrap();
    cli.stdout(command.strip_prefix("mainstem ").unwrap());
    assert_eq!(settings("s-v2"), (3, before));
}

#[tokio::test]
async fn message_id_usage_is_shown() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s --duplicate-ids 2 --duplicate-window 1h");
    cli.stdout("pub s x --msg-id a");
    assert_contains(&cli.stdout("stream info s"), "1 of 2\n");
    cli.stdout("pub s x --msg-id b");
    assert_contains(&cli.stdout("stream info s"), "2 of 2; messages with new ids must wait");
    assert_eq!(cli.json(&words("stream info s --json"))["shards"][0]["message_ids"], 2);
    assert_contains(&cli.error(4, "pub s x --msg-id c"), "--duplicate-window");
}
