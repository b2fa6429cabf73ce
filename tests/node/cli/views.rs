//! Viewing messages on the command line, and confirmation of destructive commands.

use std::collections::BTreeSet;
use std::process::Stdio;

use serde_json::{Value, json};

use super::Cli;
use crate::harness::{Node, Options};

/// Returns the options for the next page, from the hint on standard error.
fn next_page_options(stderr: &[u8]) -> Option<Vec<String>> {
    let stderr = String::from_utf8_lossy(stderr).into_owned();
    let hint = stderr.lines().find_map(|line| line.strip_prefix("next page: "))?;
    Some(hint.split(' ').map(str::to_owned).collect())
}

#[tokio::test]
async fn pages_show_every_message_of_every_shard_once() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s", "--shards", "4"]);
    let lines: String = (0..40).map(|n| format!("{n}\n")).collect();
    cli.piped(&["pub", "s", "--subject", "s.{n}"], lines.as_bytes());
    for from in ["beginning", "1"] {
        let mut seen = BTreeSet::new();
        let mut options = vec!["--from".to_owned(), from.to_owned()];
        loop {
            let mut line = vec!["stream", "view", "s", "-n", "7"];
            line.extend(options.iter().map(String::as_str));
            let page = cli.run(&line);
            assert!(page.status.success(), "{page:?}");
            let rows = String::from_utf8(page.stdout).unwrap();
            for row in rows.lines().skip(1) {
                let words: Vec<&str> = row.split_whitespace().collect();
                assert!(seen.insert((words[0].to_owned(), words[1].to_owned())), "twice: {row}");
            }
            match next_page_options(&page.stderr) {
                Some(next) => options = next,
                None => break,
            }
        }
        assert_eq!(seen.len(), 40, "from {from}");
    }
    let page = cli.json(&["stream", "view", "s", "--from", "beginning", "--format", "json"]);
    assert_eq!(page["caught_up"], false);
    let rest = cli.json(&[
        "stream",
        "view",
        "s",
        "-n",
        "100",
        "--format",
        "json",
        "--from",
        page["cursor"].as_str().unwrap(),
    ]);
    assert_eq!(
        (rest["messages"].as_array().unwrap().len(), &rest["cursor"]),
        (30, &Value::Null)
    );
    // The first message after a time may be in any shard.
    let first = cli.json(&["stream", "get", "s", "--at", "1h", "--format", "json"]);
    let earliest = cli.text(&["sub", "s", "--jsonl"]);
    let earliest = earliest
        .lines()
        .map(|l| serde_json::from_str::<Value>(l).unwrap()["time_us"].as_u64());
    assert_eq!(first["time_us"].as_u64(), earliest.min().unwrap());
    let stderr = cli.fails(3, &["stream", "get", "s", "39"]);
    assert!(stderr.contains("shard 0 of 4"), "{stderr}");
}

/// Without a start position, the newest N matching messages across all shards are shown.
#[tokio::test]
async fn view_shows_newest_messages() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for shards in ["1", "4"] {
        let stream = format!("s{shards}");
        cli.ok(&["stream", "create", &stream, "--shards", shards]);
        for part in 0..10 {
            let lines: String = (0..30).map(|n| format!("{}\n", part * 30 + n)).collect();
            let subject = format!("{stream}.{}.{{n}}", if part == 0 { "first" } else { "later" });
            cli.piped(&["pub", &stream, "--subject", &subject, "-q"], lines.as_bytes());
        }
        let shown = |options: &[&str]| {
            let page = cli.json(&[&["stream", "view", &stream, "--format", "json"], options].concat());
            assert_eq!(page["caught_up"], true);
            let messages = page["messages"].as_array().unwrap().iter();
            let mut shown: Vec<u32> = messages
                .map(|m| m["payload"].as_str().unwrap().parse().unwrap())
                .collect();
            shown.sort_unstable();
            shown
        };
        assert_eq!(shown(&["-n", "60"]), Vec::from_iter(240..300));
        assert_eq!(shown(&["-n", "30", "--filter", "*.first.>"]), Vec::from_iter(0..30));
        assert_eq!(shown(&[]).len(), 10);
    }
}

#[tokio::test]
async fn impossible_queries_are_explained() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["pub", "s", "x"]);
    for line in ["sub s --filter t.*", "stream view s --filter t.*"] {
        let out = cli.run(&line.split(' ').collect::<Vec<_>>());
        let stderr = String::from_utf8(out.stderr).unwrap();
        assert!(
            stderr.contains("no subject of stream s can match t.*; its subjects are s, s.>"),
            "{line}: {stderr}"
        );
    }
    let stderr = cli.fails(3, &["stream", "get", "s", "--at", "2999-01-01"]);
    assert!(
        stderr.contains("no message at or after 2999-01-01T00:00:00"),
        "{stderr}"
    );
    cli.ok(&["stream", "purge", "s", "--yes"]);
    let stderr = cli.fails(3, &["stream", "get", "s", "1"]);
    assert!(
        stderr.contains("shard 0 is empty, and its next sequence is 2"),
        "{stderr}"
    );
}

#[tokio::test]
async fn start_beyond_tail_is_reported_and_skips_nothing() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.piped(&["pub", "s"], b"one\ntwo\nthree");
    let stderr = cli.fails(3, &["sub", "s", "--from", "5000"]);
    assert!(stderr.contains("shard 0 ends with sequence 3"), "{stderr}");
    let view = cli.run(&["stream", "view", "s", "--from", "5000"]);
    let stderr = String::from_utf8(view.stderr).unwrap();
    assert!(stderr.contains("shard 0 ends with sequence 3"), "{stderr}");
    assert!(
        cli.ok(&["sub", "s", "--from", "4"]).is_empty(),
        "starting at the tail is valid"
    );

    let mut follow = cli.command(&["sub", "s", "--raw", "--follow", "--from", "5000", "-n", "1"]);
    let mut follow = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = std::io::BufReader::new(follow.stderr.take().unwrap());
    let mut line = String::new();
    std::io::BufRead::read_line(&mut stderr, &mut line).unwrap();
    assert!(line.contains("shard 0 ends with sequence 3"), "{line}");
    cli.ok(&["pub", "s", "four"]);
    assert_eq!(follow.wait_with_output().unwrap().stdout, b"four\n");
}

#[tokio::test]
async fn times_mean_the_same_moment_in_every_zone() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["pub", "s", "before"]);
    cli.ok(&["pub", "s", "after"]);
    let time_us = |sequence| {
        cli.json(&["stream", "get", "s", sequence, "--format", "json"])["time_us"]
            .as_u64()
            .unwrap()
    };
    let (before, after) = (time_us("1"), time_us("2"));
    assert!(before < after);
    // The same instant with a UTC offset of +05:30.
    let there = std::time::UNIX_EPOCH + std::time::Duration::from_micros(after + 330 * 60_000_000);
    let there = humantime::format_rfc3339_micros(there)
        .to_string()
        .replace('Z', "+05:30");
    assert_eq!(cli.text(&["sub", "s", "--raw", "--from", &there]), "after\n");
    assert_eq!(cli.ok(&["stream", "get", "s", "--at", &there]), b"after");
    let page = cli.json(&["stream", "view", "s", "--from", &there, "--format", "json"]);
    assert_eq!(page["messages"][0]["payload"], "after");
    assert_eq!(
        cli.text(&["sub", "s", "--raw", "--from", &format!("@{after}")]),
        "after\n"
    );
    assert_eq!(cli.text(&["sub", "s", "--raw", "--from", "1h"]), "before\nafter\n");

    // A message's event time may have any value.
    let nanoseconds = "{\"payload\":\"x\",\"event_time_us\":1769860800000000000}";
    cli.piped(&["pub", "s", "--jsonl"], nanoseconds.as_bytes());
    assert_eq!(cli.ok(&["stream", "get", "s", "3"]), b"x");
    let removed = cli.run(&["stream", "rm", "s", "--grace", "9000years", "--yes"]);
    assert!(removed.status.success(), "{removed:?}");
    cli.ok(&["stream", "undelete", "s"]);
    cli.ok(&["info", "--timeout", "9000years"]);
}

#[tokio::test]
async fn destructive_commands_need_yes_without_terminal() {
    let node = Node::start(Options::plain().flag("--name", "alpha")).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["pub", "s", "kept"]);
    for line in [
        "stream purge s",
        "stream rm s",
        "stream rm s --now",
        "node remove alpha",
        "node remove 1 --force",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        let stderr = cli.fails(2, &words);
        assert!(
            stderr.contains("nothing was changed") && stderr.contains("--yes"),
            "{line}: {stderr}"
        );
        assert!(!line.starts_with("node") || stderr.contains("alpha (#1)"), "{stderr}");
    }
    assert_eq!(cli.text(&["sub", "s", "--raw"]), "kept\n");
}

#[tokio::test]
async fn edit_changes_only_named_metadata() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&[
        "stream",
        "create",
        "s",
        "--metadata",
        "owner=billing",
        "--metadata",
        "cost=7",
    ]);
    let edited = |options: &[&str]| {
        let line = [&["stream", "edit", "s", "--format", "json"], options].concat();
        cli.json(&line)["metadata"].clone()
    };
    assert_eq!(
        edited(&["--metadata", "cost=8"]),
        json!({ "owner": "billing", "cost": "8" })
    );
    assert_eq!(
        edited(&["--remove-metadata", "owner", "--metadata", "a.b=c"]),
        json!({ "a.b": "c", "cost": "8" })
    );
    assert_eq!(edited(&["--description", "x"]), json!({ "a.b": "c", "cost": "8" }));
    assert_eq!(
        edited(&["--remove-metadata", "a.b", "--remove-metadata", "cost"]),
        json!({})
    );
}

#[tokio::test]
async fn closed_stdout_neither_hides_a_failure_nor_interrupts_a_change() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let exit_code = |words: &[&str]| {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        cli.command(words).stdout(writer).output().unwrap().status.code()
    };
    let file = node.place().join("declared.toml");
    std::fs::write(&file, "[streams.declared]\n").unwrap();
    assert_eq!(exit_code(&["apply", file.to_str().unwrap()]), Some(0));
    cli.ok(&["stream", "info", "declared"]);

    cli.ok(&["pub", "declared", "job"]);
    cli.ok(&["consumer", "create", "declared", "worker"]);
    assert_eq!(exit_code(&["consume", "declared", "worker", "--ack"]), Some(1));

    let unhealthy = ["cluster", "health", "--nodes", "2"];
    let expected = cli.command(&unhealthy).output().unwrap().status.code();
    assert_ne!(expected, Some(0));
    assert_eq!(exit_code(&unhealthy), expected);
}

/// Commands work with an unusable home directory, and with a closed standard output.
#[tokio::test]
async fn commands_tolerate_bad_home_and_closed_stdout() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let address = node.client_addr();
    for home in ["/dev/null", "relative", ""] {
        let mut command = cli.command(&["stream", "ls", "--server", &address]);
        command
            .env_remove("MAINSTEM_SERVER")
            .env_remove("XDG_CONFIG_HOME")
            .env("HOME", home);
        let out = command.output().unwrap();
        assert!(out.status.success(), "{home:?}: {out:?}");
    }
    cli.ok(&["stream", "create", "s"]);
    cli.piped(&["pub", "s"], "x".repeat(1 << 20).as_bytes());
    for line in [
        "--help",
        "help stream",
        "completions bash",
        "info --limits",
        "server --data-dir d --print-config",
        "stream ls",
        "stream info s",
        "stream view s --format json",
        "stream get s 1",
        "sub s",
        "sub s --raw",
        "sub s --jsonl",
        "cluster nodes",
        "cluster health",
        "cluster report --watch",
        "cluster health --watch --format json",
        "context ls --format json",
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let words: Vec<&str> = line.split(' ').collect();
        let out = cli
            .command(&words)
            .stdout(writer)
            .stderr(Stdio::piped())
            .output()
            .unwrap();
        let stderr = String::from_utf8(out.stderr).unwrap();
        assert!(
            out.status.success() && !stderr.contains("panic"),
            "{line}: {:?} {stderr}",
            out.status
        );
    }
}
