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
async fn empty_argument_never_selects_everything() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stdout("pub s x");
    for line in [
        "stream purge s --filter '' -y",
        "stream purge s --subject '' -y",
        "stream purge s --namespace '' -y",
        "stream get s --next-by-subject ''",
        "stream report ''",
        "stream rm s --cluster '' -y",
        "shard ls ''",
        "shard leader step-down s --to ''",
        "mirror status ''",
    ] {
        assert_contains(&cli.error(2, line), "must not be empty");
    }
    for name in ["MAINSTEM_CONTEXT", "MAINSTEM_NAMESPACE"] {
        let out = cli.command(&words("stream purge s -y")).env(name, "").output().unwrap();
        assert_eq!(out.status.code(), Some(2), "{name}");
    }
    assert!(Purge::matching("").is_err());
    cli.stdout("pub s ''");
    assert_eq!(cli.stdout("sub s --raw"), "x\n\n");
}

#[tokio::test]
async fn purge_prompt_states_selection_and_count() {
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

#[tokio::test]
async fn subjects_and_typos_lead_to_the_right_stream() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create SALES --subjects sales.>");
    cli.stdout("pub sales.eu.3 hi");
    cli.stderr_with_input("pub sales.us.{n}", b"a\nb\n");
    assert_eq!(cli.stdout("sub SALES --raw --filter sales.eu.3,sales.us.2"), "hi\nb\n");
    assert_contains(&cli.error(3, "pub orders.eu hi"), "stream create orders");
    assert_eq!(cli.stdout("sub sales.eu.> --raw"), "hi\n");
    for line in [
        "pub sales hi",
        "sub SALSE",
        "stream info sales",
        "consumer ls sales",
        "consume sales w",
    ] {
        assert_contains(&cli.error(3, line), "did you mean SALES?");
    }
}

#[tokio::test]
async fn wrong_kind_of_address_is_explained() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let error = cli.error(2, &format!("stream ls -s nats://{}", node.client_addr()));
    assert_contains(&error, "scheme");
    for command in ["stream ls", "pub s x", "sub s"] {
        let error = cli.error(2, &format!("{command} -s {}", node.monitor_addr()));
        assert_contains(&error, "not a client port");
        assert_contains(&error, "nothing was changed");
    }
}

#[tokio::test]
async fn nats_flags_are_accepted_or_their_equivalent_is_named() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream add s --max-msgs -1 --max-bytes=-1 --max-age -1 --max-msg-size -1 --max-msgs-per-subject -1");
    cli.stderr_with_input("pub s --subject s.{n}", b"a\nb\nc\n");
    assert_eq!(
        cli.json(&words("stream ls --json"))[0]["limits"]["max_messages"],
        serde_json::Value::Null
    );
    for (flags, expected) in [
        ("--all", "a\nb\nc\n"),
        ("--new", ""),
        ("--last", "c\n"),
        ("--since 1h --subject s.2", "b\n"),
        ("--start-sequence 3", "c\n"),
    ] {
        assert_eq!(cli.stdout(&format!("sub s --raw {flags}")), expected, "{flags}");
    }
    cli.error(2, "sub s --all --last");
    let create = "consumer add s w --pull --deliver last --wait 5s --max-deliver -1 --max-pending -1 --json";
    let consumer = cli.json(&words(create));
    assert_eq!(consumer["ack_wait_us"], 5_000_000);
    assert_eq!(consumer["max_ack_pending"], 1_000_000);
    assert_eq!(cli.stdout("consume s w --raw"), "c\n");

    assert_contains(&cli.error(2, "con next s w"), "mainstem consume STREAM CONSUMER");
    assert_contains(&cli.error(2, "pub s x --count=3"), "head -n N");
    assert_contains(&cli.error(2, "str add t --storage file"), "stored on disk");
    assert_contains(&cli.error(2, "sub s --folow"), "--follow");
    assert!(!cli.error(2, "sub s --lust").contains("--cluster"));
}

#[tokio::test]
async fn printed_positions_are_valid_arguments() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s --shards 4 --first-sequence 1000");
    cli.stderr_with_input("pub s --subject s.{n}", b"a\nb\nc\nd\ne\nf\n");
    let listing = cli.stdout("sub s");
    let line = listing.lines().find(|line| !line.starts_with("0:")).unwrap();
    let (position, payload) = (line.split(' ').next().unwrap(), line.rsplit(' ').next().unwrap());
    assert_eq!(cli.stdout(&format!("stream get s {position}")), payload);
    assert_eq!(
        cli.stdout(&format!("sub s --raw -n 1 --from {position}")).trim(),
        payload
    );
    assert_eq!(cli.stdout("sub s --from 1,000").lines().count(), 6);
    assert_contains(
        &cli.error(2, &format!("stream get s {position} --shard 0")),
        "another shard",
    );
    cli.stdout(&format!("stream delete-message s {position} -y"));
    cli.error(3, &format!("stream get s {position}"));
}

#[tokio::test]
async fn errors_about_settings_name_flags_and_durations() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s --max-age 1h");
    cli.stdout("consumer create s w --filter s.a_b");
    for (line, expected) in [
        (
            "stream create t --max-age 0",
            "--max-age: it is 0s; at least 100ms is needed",
        ),
        (
            "stream edit s --max-messages 0",
            "--max-messages: it is 0; at least 1 is needed",
        ),
        (
            "stream create s --max-age 2h --shards 2",
            "--shards (1 there, 2 asked); --max-age (1h there, 2h asked)",
        ),
        ("stream create a_b!", "\"a_b!\""),
        (
            "consumer create s x --inactive 1s",
            "--inactive: it is 1s; at least 10s is needed",
        ),
        ("consumer create s w --filter s.c", "--filter (s.a_b there, s.c asked)"),
    ] {
        let error = String::from_utf8(cli.run(&words(line)).stderr).unwrap();
        assert_contains(&error, expected);
        assert!(!error.contains("_us") && !error.contains("bytes_per_second"), "{error}");
    }
}

#[tokio::test]
async fn guessed_words_work_or_lead_to_the_command() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for (line, hint) in [
        ("status", "mainstem cluster health"),
        ("tail s", "mainstem sub"),
        ("produce s", "mainstem pub"),
        ("send s", "mainstem pub"),
        ("topic create s", "mainstem stream"),
        ("queue", "--retention work-queue"),
        ("login", "mainstem context add"),
        ("consumer lag", "mainstem consumer ls"),
        ("consume s --group g", "mainstem consumer create"),
        ("stream ls -o json", "--format json"),
        ("sub s -o json", "--jsonl"),
        ("stream create s --retention 7d", "--max-age"),
    ] {
        assert_contains(&cli.error(2, line), hint);
    }
    assert_eq!(cli.stdout("version"), cli.stdout("--version"));
    cli.stdout("kv create b");
    cli.stdout("kv set b k hello");
    assert_contains(&cli.stdout("kv get b k"), "hello");
}
