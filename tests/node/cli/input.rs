//! Input formats of `mainstem pub`.

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::cli::arguments::assert_contains;
use crate::harness::{Node, Options};

fn stored(cli: &Cli<'_>, stream: &str) -> Vec<Value> {
    let lines = cli.stdout(&format!("sub {stream} --jsonl"));
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn pub_accepts_the_messages_that_any_command_prints() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create q --retention work-queue");
    cli.stdout("consumer create q w --max-deliver 1");
    cli.stdout("stream create s");
    cli.stdout("pub q dead");
    cli.run(&["consume", "q", "w", "--exec", "false"]);
    cli.stdout("pub q job --subject q.a -H h:v");
    for (export, options) in [
        ("stream get q 2 --format json", ""),
        ("sub q --jsonl --filter q.a", " --atomic"),
        ("consume q w --ack --jsonl", " --subject s.moved"),
        ("consumer dlq ls q w --jsonl", ""),
    ] {
        let notice = cli.stderr_with_input(&format!("pub s --jsonl{options}"), cli.stdout(export).as_bytes());
        assert_contains(&notice, "of another stream");
    }
    let stored = stored(&cli, "s");
    let found: Vec<_> = stored.iter().map(|m| json!([m["subject"], m["payload"]])).collect();
    let expected = json!([["s.q.a", "job"], ["s.q.a", "job"], ["s.moved", "job"], ["s.q", "dead"]]);
    assert_eq!(json!(found), expected);
    assert_eq!(stored[2]["headers"], json!([{"name": "h", "value": "v"}]));
}

#[tokio::test]
async fn json_lines_coerce_numbers_and_strings() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    let input = r#"{"payload":"a","message_id":12345678901234567890123,"key":17,"headers":{"n":1.50,"b":true}}
{"payload":"b","event_time_us":"1769860800000001","headers":null,"key":null}
{"payload":"c","event_time_us":1769860800000001.0}
{"payload":"d","event_time_us":1.769860800000001e15}
{}"#;
    let warning = cli.stderr_with_input("pub s --jsonl", input.as_bytes());
    assert_contains(&warning, "record 5 has no `payload`");
    let stored = stored(&cli, "s");
    assert_eq!(stored[0]["message_id"], "12345678901234567890123");
    assert_eq!(stored[0]["key"], "17");
    let headers = json!([{"name": "n", "value": "1.50"}, {"name": "b", "value": "true"}]);
    assert_eq!(stored[0]["headers"], headers);
    for message in &stored[1..4] {
        assert_eq!(message["event_time_us"], 1_769_860_800_000_001_u64);
    }
    assert_contains(&cli.error(2, r#"pub s --jsonl {"key":[1]}"#), "`key` must be");
    assert_contains(
        &cli.error(2, r#"pub s --jsonl {"event_time_us":1.5}"#),
        "`event_time_us`",
    );
}

#[tokio::test]
async fn line_endings_may_be_mixed() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.stderr_with_input("pub s", b"a\nb\r\nc\n");
    cli.stderr_with_input("pub s --delimiter \\n", b"d\r\n");
    assert_eq!(cli.stdout("sub s --raw"), "a\nb\nc\nd\r\n");
}

#[tokio::test]
async fn probable_mistakes_in_the_input_are_reported() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.stdout("stream create s");
    cli.write("x.gz", b"\x1f\x8b\x08\x00\x00\x00\x00\x00\n\x03\xcb\n");
    assert_contains(&cli.error(2, "pub s --file x.gz"), "the input is binary");
    assert_eq!(cli.stdout("sub s --raw"), "");
    cli.stdout("pub s --file x.gz --delimiter ''");

    assert_contains(&cli.error(2, "pub s s.new"), "--subject s.new");
    cli.stdout("pub s s.new --subject s");
    let document = cli.write("document.json", b"{\n  \"id\": 1\n}\n");
    let before = cli.ok(&["sub", "s", "--raw"]);
    assert_contains(&cli.error(2, "pub s --file document.json"), "--delimiter ''");
    let mut with_input = cli.command(&["pub", "s", "s.new"]);
    let refused = with_input
        .stdin(std::fs::File::open(document).unwrap())
        .output()
        .unwrap();
    assert_eq!(refused.status.code(), Some(2));
    assert_eq!(cli.ok(&["sub", "s", "--raw"]), before);
    let rows = "1,\"say \"\"hi\"\"\"\n2,5\" disk\n".repeat(400) + "3,\"two\nlines\"\n";
    cli.write("rows.csv", rows.as_bytes());
    for command in ["pub s --file rows.csv", "pub s --file rows.csv --atomic"] {
        let refused = cli.run(&Vec::from_iter(command.split(' ')));
        assert_eq!(refused.status.code(), Some(2));
        let said = String::from_utf8(refused.stderr).unwrap();
        assert_contains(&said, "record 801: the line looks like the start of a CSV row");
    }
    assert_eq!(cli.stdout("sub s --from last --raw"), "2,5\" disk\n");
    cli.stdout("pub s --file rows.csv --delimiter \\n");
    for text in [&b"{\"id\":1}\n{\"id\":2}\n"[..], b"[INFO] started\n", b"caf\xe9\n"] {
        assert_eq!(cli.stderr_with_input("pub s -q", text), "");
    }
    assert_eq!(cli.stderr("pub s example.com -q"), "");
    cli.stdout("pub s -12");
    assert_eq!(cli.stdout("sub s --from last --raw"), "-12\n");
}
