//! Partial imports with `mainstem pub`, and how they are reported.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Output, Stdio};
use std::time::{Duration, Instant};

use super::Cli;
use crate::harness::{self, Node, Options};

impl Cli<'_> {
    /// Publishes an input that must fail with `code`, and returns the standard error.
    #[track_caller]
    fn publish_error(&self, code: i32, args: &[&str], input: &[u8]) -> String {
        let file = self.write("input", input);
        self.fails(code, &[&["pub", "-q", "--file", &file], args].concat())
    }

    fn lines(&self, stream: &str) -> Vec<String> {
        let mut lines: Vec<_> = self
            .text(&["sub", stream, "--raw"])
            .lines()
            .map(str::to_owned)
            .collect();
        lines.sort_by_key(|line| line.parse::<u32>().unwrap_or_default());
        lines
    }
}

fn numbers(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

/// Every record before the invalid one is stored, and none after it. The error says so, and the import can resume
/// there.
#[tokio::test]
async fn import_stops_at_invalid_record() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for shards in ["1", "4"] {
        let stream = format!("sales{shards}");
        let filter = format!("{stream}.>");
        cli.ok(&[
            "stream",
            "create",
            &stream,
            "--subjects",
            &filter,
            "--shards",
            shards,
            "--max-message-size",
            "200",
        ]);
        let row = |n: u32, subject: &str, payload: &str| {
            format!("{{\"subject\":\"{subject}\",\"payload\":{payload}}}\n").replace('N', &n.to_string())
        };
        let rows = |bad: &str| -> String {
            let good = format!("{stream}.N");
            (1..6_001)
                .map(|n| if n == 4_500 { bad.to_owned() } else { row(n, &good, "N") })
                .collect()
        };
        let large = row(1, &format!("{stream}.x"), &format!("\"{}\"", "x".repeat(300)));
        for (bad, why) in [
            (row(1, "sale.eu", "1"), "SUBJECT_NOT_IN_STREAM"),
            (large, "MESSAGE_TOO_LARGE"),
            (row(1, "a.*", "1"), "BAD_MESSAGE"),
            ("{\"payload\":\n".to_owned(), "invalid JSON message"),
        ] {
            let stderr = cli.publish_error(2, &[&stream, "--jsonl"], rows(&bad).as_bytes());
            assert!(stderr.contains("record 4500: ") && stderr.contains(why), "{stderr}");
            assert!(
                stderr.contains("the earlier records are stored; this record and all later ones are not"),
                "{stderr}"
            );
            assert!(stderr.contains("--from-record 4500"), "{stderr}");
            assert!(cli.lines(&stream) == numbers(1..4_500), "{why}");
            let rest = cli.write("rest", rows(&row(4_500, &format!("{stream}.x"), "N")).as_bytes());
            cli.ok(&["pub", &stream, "--jsonl", "--file", &rest, "--from-record", "4500"]);
            assert!(cli.lines(&stream) == numbers(1..6_001), "{why}");
            cli.ok(&["stream", "purge", &stream, "--yes"]);
        }
    }
}

#[tokio::test]
async fn full_stream_stores_prefix_and_names_next_record() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "few", "--max-messages", "1000", "--discard", "new"]);
    cli.piped(&["pub", "few", "-q"], numbers(1..301).join("\n").as_bytes());
    let stderr = cli.publish_error(
        4,
        &["few", "--from-record", "301"],
        numbers(1..3_001).join("\n").as_bytes(),
    );
    assert!(
        stderr.contains("record 1001: ") && stderr.contains("STREAM_FULL"),
        "{stderr}"
    );
    assert!(stderr.contains("the earlier records are stored"), "{stderr}");
    assert!(cli.lines("few") == numbers(1..1_001));
}

/// Options apply to JSON lines as they do to a single message. Duplicates are reported even with `-q`.
#[tokio::test]
async fn options_apply_to_json_lines_and_duplicates_are_reported() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    let options = [
        "--jsonl",
        "--msg-id",
        "a-{n}",
        "--key",
        "k{n}",
        "--header",
        "source:tour",
        "-q",
    ];
    let document = r#"{"z":1, "id":23958446825181076828,"price":10.50,"a":2}"#;
    let input = format!("\u{feff}{{\"payload\":{document}}}\r\n{{\"message_id\":\"own\"}}\r\n");
    let publish = |args: &[&str]| {
        let out = cli.piped(&[&["pub", "s"], args, &options].concat(), input.as_bytes());
        String::from_utf8(out.stderr).unwrap()
    };
    assert_eq!(publish(&[]), "");
    let again = publish(&[]);
    assert!(again.contains("2 of them duplicates (not stored"), "{again}");
    let one = [&["pub", "s", "{\"payload\":1}"], &options[..]].concat();
    let stderr = String::from_utf8(cli.run(&one).stderr).unwrap();
    assert!(
        stderr.contains("duplicate: not stored; the message with this id is sequence 1"),
        "{stderr}"
    );
    let out = cli.text(&["sub", "s", "--jsonl"]);
    let stored: Vec<serde_json::Value> = out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(stored.len(), 2);
    assert_eq!(
        (&stored[0]["payload"], &stored[0]["key"]),
        (&document.into(), &"k1".into())
    );
    assert_eq!(
        (&stored[0]["message_id"], &stored[1]["message_id"]),
        (&"a-1".into(), &"own".into())
    );
    assert_eq!(stored[1]["headers"][0]["value"], "tour");
    // Purged messages can be published again.
    cli.ok(&["stream", "purge", "s", "--yes"]);
    assert_eq!(publish(&[]), "");
    assert_eq!(cli.lines("s").len(), 2);
    // The suggested ID includes the input's name, so that another import gets different IDs.
    let stderr = cli.publish_error(2, &["s", "--msg-id", "x"], b"a");
    assert!(stderr.contains("--msg-id 'input-{n}'"), "{stderr}");
}

#[tokio::test]
async fn utf_16_input_is_not_split_bytewise() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    let wide = |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
    let stderr = cli.publish_error(2, &["s"], &wide("\u{feff}a\r\nb\r\n"));
    assert!(stderr.contains("UTF-16") && stderr.contains("iconv"), "{stderr}");
    cli.piped(
        &["pub", "s", "--jsonl"],
        &wide("\u{feff}{\"payload\":\"é\"}\r{\"payload\":2}"),
    );
    assert_eq!(cli.text(&["sub", "s", "--raw"]), "é\n2\n");
    let stderr = cli.publish_error(2, &["s"], &wide("a,b\n1,2\n"));
    assert!(stderr.contains("UTF-16") && stderr.contains("iconv"), "{stderr}");
}

#[tokio::test]
async fn carriage_return_line_endings_are_detected() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    let stderr = cli.publish_error(2, &["s"], b"a\rb\rc\r");
    assert!(
        stderr.contains("classic Mac") && stderr.contains("--delimiter '\\r' "),
        "{stderr}"
    );
    let stderr = cli.publish_error(2, &["s", "--record-separator", "blank-line"], b"a\rb\r\rc\r");
    assert!(stderr.contains("--delimiter '\\r\\r' "), "{stderr}");
    cli.piped(&["pub", "s", "--delimiter", "\\r"], b"a\rb\rc\r");
    assert_eq!(cli.text(&["sub", "s", "--raw"]), "a\nb\nc\n");
}

/// Whether other shards store records beyond the rejected one depends on timing. `--from-record` is safe only if they
/// do not. Otherwise, a retry without message IDs would store duplicates.
#[tokio::test]
async fn advice_after_partial_import_creates_no_duplicates() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let input = numbers(1..2_001).join("\n");
    for (stream, ids) in [("without", &[][..]), ("with", &["--msg-id", "a-{n}"])] {
        let limits = ["--shards", "4", "--max-messages", "200", "--discard", "new"];
        cli.ok(&[&["stream", "create", stream][..], &limits].concat());
        let subject = format!("{stream}.{{n}}");
        let mut args = [&[stream, "--subject", &subject][..], ids].concat();
        let stderr = cli.publish_error(4, &args, input.as_bytes());
        assert!(
            stderr.contains("STREAM_FULL") && stderr.contains("free space"),
            "{stderr}"
        );
        let stored = cli.lines(stream);
        let next = stored.len() as u32 + 1;
        let resume = format!("--from-record={next}");
        if stored == numbers(1..next) {
            assert!(
                stderr.contains(&format!("resume with --from-record {next}")),
                "{stderr}"
            );
            args.push(&resume);
        } else if ids.is_empty() {
            assert!(stderr.contains("would store them twice"), "{stderr}");
            continue;
        } else {
            assert!(stderr.contains("with the same message ids"), "{stderr}");
        }
        cli.ok(&["stream", "edit", stream, "--max-messages", "none"]);
        cli.piped(&[&["pub"][..], &args].concat(), input.as_bytes());
        assert!(cli.lines(stream) == numbers(1..2_001), "each once");
    }
}

fn wait_for_exit(mut child: Child) -> (Option<i32>, String) {
    let started = Instant::now();
    while child.try_wait().unwrap().is_none() {
        assert!(started.elapsed() < harness::TIMEOUT, "the command did not exit");
        std::thread::sleep(Duration::from_millis(10));
    }
    let Output { status, stderr, .. } = child.wait_with_output().unwrap();
    (status.code(), String::from_utf8(stderr).unwrap())
}

#[allow(unsafe_code)]
fn signal(child: &Child, signal: i32) {
    // SAFETY: `kill` takes no pointers, and the child has not been reaped.
    assert_eq!(unsafe { libc::kill(child.id() as i32, signal) }, 0);
}

/// Restores the default SIGINT handler. Tests that run in the background ignore SIGINT, and the child would inherit
/// that.
#[allow(unsafe_code)]
fn with_default_sigint(command: &mut std::process::Command) -> &mut std::process::Command {
    // SAFETY: `signal` may be called between fork and exec.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            Ok(())
        })
    }
}

/// An interrupted import reports where to resume, whether it was waiting for input or publishing.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_import_reports_resume_point() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for (stream, number, code) in [("waits", libc::SIGINT, 130), ("reads", libc::SIGTERM, 143)] {
        cli.ok(&["stream", "create", stream]);
        let mut command = cli.command(&["pub", stream]);
        let mut child = with_default_sigint(&mut command)
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(b"1\n2\n3\n").unwrap();
        let started = Instant::now();
        while cli.lines(stream).len() < 3 {
            assert!(started.elapsed() < harness::TIMEOUT);
        }
        // Either hold the input open, or write to it until the command exits.
        let writer = std::thread::spawn(move || {
            for n in 4_u64.. {
                if stream == "waits" {
                    return Some(input);
                }
                if writeln!(input, "{n}").is_err() {
                    break;
                }
            }
            None
        });
        std::thread::sleep(Duration::from_millis(300));
        signal(&child, number);
        let (ended, stderr) = wait_for_exit(child);
        drop(writer.join().unwrap());
        assert_eq!(ended, Some(code), "{stderr}");
        let stored = cli.lines(stream).len();
        let next = stored + 1;
        assert!(
            stderr.contains(&format!("the records before {next} are stored; the others are not")),
            "{stored}: {stderr}"
        );
        assert!(stderr.contains(&format!("--from-record {next}")), "{stderr}");
    }
}

/// Without `--retry-for`, the command would wait until the stream's message IDs expire.
#[tokio::test]
async fn retry_limit_applies_when_message_ids_are_full() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s", "--duplicate-ids", "10"]);
    let stderr = cli.publish_error(
        4,
        &["s", "--msg-id", "a-{n}", "--retry-for", "3s"],
        numbers(1..101).join("\n").as_bytes(),
    );
    assert!(
        stderr.contains("no progress within --retry-for 3s") && stderr.contains("MESSAGE_IDS_FULL"),
        "{stderr}"
    );
    // The first batch may have been smaller than the ID limit, and the second too large for the rest.
    let next = cli.lines("s").len() + 1;
    let advice = format!("--from-record {next} and the same message ids");
    assert!(next <= 11 && stderr.contains(&advice), "{next}: {stderr}");
}

#[tokio::test]
async fn unusual_input_is_reported() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    let out = cli.piped(&["pub", "s", "--from-record", "5000"], b"a\nb\n");
    let stderr = String::from_utf8(out.stderr).unwrap();
    assert!(stderr.contains("the input has only 2 records"), "{stderr}");
    cli.ok(&["stream", "create", "small", "--max-message-size", "10"]);
    let stderr = cli.fails(2, &["pub", "small", "12345678", "--subject", "small"]);
    assert!(
        stderr.contains("the size includes the subject, key, message id and headers"),
        "{stderr}"
    );
    cli.ok(&["pub", "s", "x", "-H", "a= b", "-H", "c: d"]);
    let message: serde_json::Value = serde_json::from_str(&cli.text(&["sub", "s", "--jsonl"])).unwrap();
    let header = |name, value| serde_json::json!({ "name": name, "value": value });
    assert_eq!(
        message["headers"],
        serde_json::json!([header("a", " b"), header("c", "d")])
    );
    let stderr = cli.fails(1, &["stream", "create", "other", "--subjects", "s.>"]);
    assert!(stderr.contains("  next: publish to the existing stream"), "{stderr}");
}
