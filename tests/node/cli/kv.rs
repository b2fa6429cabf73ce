//! Tests of `mainstem kv`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{Node, Options, cli, until};

fn json_of(node: &Node, line: &str) -> Value {
    let text = node.cli_output(&format!("{line} --format json"));
    serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}"))
}

#[track_caller]
fn mentions(node: &Node, line: &str, parts: &[&str]) {
    let text = node.cli_output(line);
    assert!(parts.iter().all(|part| text.contains(part)), "{line}: {text}");
    let about_streams = ["KV_", "$KV", "subject", "mainstem stream"];
    assert!(!about_streams.iter().any(|word| text.contains(word)), "{line}: {text}");
}

#[tokio::test]
async fn errors_name_the_key_or_the_bucket() {
    let node = Node::start(Options::plain()).await;
    node.cli_output("kv create b");
    for command in [
        "put b two\twords v",
        "get b two\twords",
        "rm b two\twords",
        "history b two\twords",
    ] {
        mentions(&node, &format!("kv {command}"), &["invalid key", "at byte 3"]);
    }
    node.cli_output("kv put b a.b v");
    mentions(&node, "kv get b a.*", &["invalid key \"a.*\""]);
    let commands = "ls x,keys x,get x k,put x k v,history x k,rm x k,rm x -y,purge x k -y,watch x,info x,edit x --ttl 1h,compact x -y";
    for command in commands.split(',') {
        mentions(
            &node,
            &format!("kv {command}"),
            &["bucket \"x\" was not found", "kv create x"],
        );
    }
    mentions(&node, "kv create my.bucket", &["invalid bucket name \"my.bucket\""]);
    mentions(
        &node,
        "kv create b --history 5",
        &["--history is 1, not 5", "kv edit b"],
    );
    mentions(&node, "kv edit b --shards 5", &["--shards 1", "copy"]);
    mentions(&node, "kv create b --ttl 1h", &["--max-age is none", "kv edit b"]);
    mentions(&node, "kv update b a.b v 7", &["key \"a.b\"", "--revision 1"]);
}

#[tokio::test]
async fn nats_kv_commands_are_accepted() {
    let node = Node::start(Options::plain()).await;
    node.cli_output("kv add b --history 5 --ttl 2h");
    assert_eq!(json_of(&node, "kv info b")["max_age_us"], 7_200_000_000u64);
    node.cli_output("kv edit b --ttl 0 --marker-ttl 2m");
    let info = json_of(&node, "kv info b");
    assert_eq!(
        [
            &info["history"],
            &info["max_age_us"],
            &info["marker_ttl_us"],
            &info["delete_markers_expire"]
        ],
        [&json!(5), &Value::Null, &json!(120_000_000), &json!(true)]
    );
    assert_eq!(node.cli_output("kv put b a.x -5"), "1\n");
    assert_eq!(node.cli_output("kv update b a.x -6 1"), "2\n");
    assert_eq!(node.cli_output("kv put b other v --ttl 1h"), "3\n");
    assert_eq!(node.cli_output("kv get b a.x --raw"), "-6");
    assert_eq!(node.cli_output("kv get b a.x --revision 1"), "-5");
    assert!(
        node.cli_output("kv get b a.x --revision 3")
            .contains("no value for a.x at revision 3")
    );
    assert_eq!(json_of(&node, "kv get b other")["ttl_us"], 3_600_000_000u64);
    assert_eq!(json_of(&node, "kv get b a.x")["ttl_us"], Value::Null);
    assert_eq!(node.cli_output("kv keys b"), "a.x\nother\n");
    assert_eq!(json_of(&node, "kv ls b a.*"), json!(["a.x"]));
    assert_eq!(json_of(&node, "kv ls"), json!(["b"]));
    node.cli_output("kv purge b other -f");

    let mut watch = cli(&node.client_addr(), node.place(), "kv watch b --jsonl --caught-up");
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines().take(2);
    let lines: Vec<Value> = lines.map(|line| line.unwrap().parse().unwrap()).collect();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(
        (&lines[0]["value"], &lines[1]),
        (&json!("-6"), &json!({"caught_up": true}))
    );

    assert!(node.cli_output("kv compact b -y").ends_with(": 1\n"));
    assert_eq!(json_of(&node, "kv info b")["revisions"], 2);
}

#[tokio::test]
async fn put_reads_the_standard_input() {
    let node = Node::start(Options::plain()).await;
    node.cli_output("kv create b");
    let mut put = cli(&node.client_addr(), node.place(), "kv put b k -");
    let mut put = put.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    put.stdin.take().unwrap().write_all(b"piped\n").unwrap();
    assert!(put.wait().unwrap().success());
    assert_eq!(node.cli_output("kv get b k"), "piped\n");
    assert!(node.cli_output("kv put b k").contains("the standard input is empty"));
    assert_eq!(node.cli_output("kv get b k"), "piped\n");
}

#[tokio::test]
async fn killing_lock_kills_the_command_and_its_children() {
    let node = Node::start(Options::plain()).await;
    let mut command = cli(&node.client_addr(), node.place(), "lock job --lease 5m -- sh -c");
    command.arg("sleep 100 & echo $$ $!; wait").stdout(Stdio::piped());
    let mut lock = command.spawn().unwrap();
    let mut pids = String::new();
    BufReader::new(lock.stdout.take().unwrap())
        .read_line(&mut pids)
        .unwrap();
    let second = node.cli_output("lock job --wait 0s -- true");
    lock.kill().unwrap();
    lock.wait().unwrap();
    assert!(second.contains("another client holds"), "{second}");
    for pid in pids.trim().split(' ') {
        until("the process has exited", async || {
            !std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
        })
        .await;
    }
}
