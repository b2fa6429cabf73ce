//! Tests of the command line against a real server.

mod access;
pub(super) mod arguments;
pub(super) mod consume;
mod consume_safety;
mod deploy;
mod edits;
mod files;
pub(super) mod input;
pub(super) mod kv;
mod publishing;
pub(super) mod schedules;
pub(super) mod streams;
pub(super) mod terminal;
pub(super) mod views;

use std::io::{BufRead, BufReader, Read, Write as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Instant;

use crate::harness::net::own_address;
use crate::harness::{self, Cluster, Node, Options, TIMEOUT};

pub struct Cli<'a> {
    pub node: &'a Node,
}

impl Cli<'_> {
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_mainstem"));
        command
            .args(args)
            .env("MAINSTEM_SERVER", self.node.client_addr())
            .env_remove("MAINSTEM_CONTEXT")
            .env("XDG_CONFIG_HOME", self.node.place())
            .current_dir(self.node.place());
        command
    }

    pub fn run(&self, args: &[&str]) -> Output {
        self.command(args).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> Vec<u8> {
        let out = self.run(args);
        assert!(
            out.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
        out.stdout
    }

    #[track_caller]
    pub fn text(&self, args: &[&str]) -> String {
        String::from_utf8(self.ok(args)).unwrap()
    }

    #[track_caller]
    pub fn json(&self, args: &[&str]) -> serde_json::Value {
        serde_json::from_slice(&self.ok(args)).unwrap()
    }

    #[track_caller]
    pub fn fails(&self, code: i32, args: &[&str]) -> String {
        let out = self.run(args);
        let stderr = String::from_utf8(out.stderr).unwrap();
        assert_eq!(out.status.code(), Some(code), "{args:?}: {stderr}");
        assert!(stderr.starts_with("error: "), "{stderr}");
        stderr
    }

    #[track_caller]
    pub fn piped(&self, args: &[&str], input: &[u8]) -> Output {
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        let out = child.wait_with_output().unwrap();
        assert!(
            out.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
        out
    }

    pub fn write(&self, name: &str, content: &[u8]) -> String {
        let path = self.node.place().join(name);
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }
}

/// A long-running command, and the lines that it has written to standard output and standard error.
struct RunningCommand {
    child: Child,
    lines: Receiver<String>,
    output: Vec<String>,
}

impl RunningCommand {
    fn start(server: &str, line: &str) -> Self {
        let mut child = harness::cli(server, env!("CARGO_TARGET_TMPDIR"), line)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = sync_channel(1_000);
        let (out, err) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
        for output in [Box::new(out) as Box<dyn Read + Send>, Box::new(err)] {
            let sender = sender.clone();
            std::thread::spawn(move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    if sender.send(line).is_err() {
                        return;
                    }
                }
            });
        }
        Self {
            child,
            lines,
            output: Vec::new(),
        }
    }

    /// Waits until at least `times` output lines match `is`, and returns the number that match.
    #[track_caller]
    fn until(&mut self, times: usize, is: impl Fn(&str) -> bool) -> usize {
        let started = Instant::now();
        loop {
            let found = self.output.iter().filter(|line| is(line)).count();
            if found >= times {
                return found;
            }
            let next = self.lines.recv_timeout(TIMEOUT.saturating_sub(started.elapsed()));
            match next {
                Ok(line) => self.output.push(line),
                Err(e) => panic!("{e}: {found} of {times} lines in {:#?}", self.output),
            }
        }
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // The command may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
async fn stream_lifecycle() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "orders", "--max-age", "7days", "--shards", "2"]);
    assert!(
        String::from_utf8(
            cli.run(&["stream", "create", "orders", "--max-age", "7days", "--shards", "2"])
                .stderr
        )
        .unwrap()
        .contains("already exists with these settings")
    );
    cli.fails(1, &["stream", "create", "orders"]);
    assert!(cli.text(&["stream", "ls"]).contains("orders.>"));
    let info = cli.json(&["stream", "info", "orders", "--format", "json"]);
    assert_eq!(info["limits"]["max_age_us"], 604_800_000_000u64);
    assert_eq!(info["shards"].as_array().unwrap().len(), 2);
    let edited = cli.json(&["stream", "edit", "orders", "--max-age", "none", "--format", "json"]);
    assert!(edited["limits"]["max_age_us"].is_null());
    cli.ok(&["pub", "orders", "hello", "--subject", "orders.eu"]);
    let page = cli.json(&["stream", "view", "orders", "--format", "json"]);
    assert_eq!(page["messages"][0]["payload"], "hello");
    assert_eq!(
        cli.ok(&["stream", "get", "orders", "--last-by-subject", "orders.eu"]),
        b"hello"
    );
    assert!(cli.fails(3, &["stream", "get", "orders", "99"]).contains("stream info"));
    cli.ok(&["stream", "purge", "orders", "--yes"]);
    assert!(cli.ok(&["sub", "orders"]).is_empty());
    cli.ok(&["stream", "rm", "orders", "--yes"]);
    assert!(cli.fails(3, &["stream", "info", "orders"]).contains("stream ls"));
    cli.ok(&["stream", "undelete", "orders"]);
    cli.ok(&["stream", "info", "orders"]);
    cli.ok(&["stream", "rm", "orders", "--now", "--yes"]);
    cli.fails(3, &["stream", "undelete", "orders"]);
}

/// Several subjects can be given in one argument, separated by commas.
#[tokio::test]
async fn subjects_accept_comma_separated_lists() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s", "--subjects", "orders.>,returns.eu,odd\\,one"]);
    let subjects = || cli.json(&["stream", "info", "s", "--format", "json"])["subjects"].clone();
    assert_eq!(subjects(), serde_json::json!(["odd,one", "orders.>", "returns.eu"]));
    for subject in ["orders.1", "returns.eu", "odd,one"] {
        cli.ok(&["pub", "s", subject, "--subject", subject]);
    }
    let filters = "returns.*,odd\\,one";
    assert_eq!(
        cli.text(&["sub", "s", "--raw", "--filter", filters]),
        "returns.eu\nodd,one\n"
    );
    let page = cli.json(&["stream", "view", "s", "--filter", filters, "--format", "json"]);
    assert_eq!(page["messages"].as_array().unwrap().len(), 2);
    cli.ok(&["stream", "edit", "s", "--subjects", "orders.>, returns.>"]);
    assert_eq!(subjects(), serde_json::json!(["orders.>", "returns.>"]));
    let stderr = cli.fails(2, &["stream", "create", "t", "--subjects", "a,,b"]);
    assert!(stderr.contains("empty subject"), "{stderr}");
}

/// Overviews of all nodes and all streams need no names.
#[tokio::test]
async fn node_and_stream_overviews() {
    let node = Node::start(Options::plain().flag("--name", "alpha")).await;
    let cli = Cli { node: &node };
    let nodes = cli.json(&["node", "ls", "--format", "json"]);
    assert!(nodes[0]["name"] == "alpha" && nodes[0]["live"] == true, "{nodes}");
    assert!(cli.text(&["node", "ls"]).contains("alpha"));

    assert!(cli.text(&["stream", "report"]).is_empty(), "there are no streams");
    cli.ok(&["stream", "create", "orders", "--shards", "2"]);
    cli.ok(&["stream", "create", "logs"]);
    cli.ok(&["stream", "create", "hidden", "--namespace", "other"]);
    for (stream, subject) in [("orders", "orders.1"), ("orders", "orders.2"), ("logs", "logs")] {
        cli.ok(&["pub", stream, "x", "--subject", subject]);
    }
    let page = cli.text(&["stream", "report"]);
    let rows: Vec<Vec<&str>> = page.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(rows.len(), 3, "a header and two streams: {page}");
    assert_eq!(rows[1][..7], ["logs", "1", "alpha*", "1", "of", "1", "1"], "{page}");
    assert_eq!(rows[2][..7], ["orders", "2", "alpha*", "1", "of", "1", "2"], "{page}");
    let report = cli.json(&["stream", "report", "--format", "json"]);
    assert_eq!(report["shards"].as_array().unwrap().len(), 3);
    assert!(
        cli.text(&["stream", "report", "--namespace", "other"])
            .contains("hidden")
    );

    // An operation on one shard must name it explicitly.
    let stderr = cli.fails(2, &["shard", "leader", "step-down", "orders"]);
    assert!(stderr.contains("orders/0 to orders/1"), "{stderr}");
}

#[tokio::test]
async fn published_data_round_trips_byte_for_byte() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for name in ["lines", "records", "odd", "json", "copy", "pipe"] {
        cli.ok(&["stream", "create", name]);
    }
    let lines: String = (0..50_000)
        .map(|n| format!("line {n}\n\t{}\n", "é".repeat(n % 40)))
        .collect();
    let file = cli.write("lines.txt", lines.as_bytes());
    cli.ok(&["pub", "lines", "--file", &file, "--codec", "zstd", "--acks", "acks"]);
    assert!(cli.ok(&["sub", "lines", "--raw"]) == lines.as_bytes());
    // The acks list every line once. With one shard, line n has sequence n + 1.
    let acks = std::fs::read_to_string(node.place().join("acks")).unwrap();
    let mut next = 0;
    for ack in acks
        .lines()
        .map(|l| serde_json::from_str::<serde_json::Value>(l).unwrap())
    {
        assert_eq!(ack["inputs"].as_array().unwrap().len(), 1);
        assert_eq!(ack["inputs"][0][0], next);
        assert_eq!(ack["first"], next + 1);
        next = ack["inputs"][0][1].as_u64().unwrap() + 1;
        assert_eq!(ack["last"], next);
    }
    assert_eq!(next, 100_000);

    let records = "Package: a\nVersion: 1\n\nPackage: b\nDescription: x\n y\n\n";
    let file = cli.write("records.txt", records.as_bytes());
    cli.ok(&["pub", "records", "--file", &file, "--record-separator", "blank-line"]);
    assert_eq!(cli.text(&["sub", "records", "--raw", "--delimiter", "\\n\\n"]), records);
    assert_eq!(
        cli.text(&["sub", "records", "--raw", "--count", "1"]),
        "Package: a\nVersion: 1\n"
    );

    let odd: Vec<u8> = (0..=255).collect();
    cli.piped(&["pub", "odd", "--delimiter", "", "-q"], &odd);
    assert_eq!(cli.ok(&["sub", "odd", "--raw", "--delimiter", ""]), odd);
    assert!(cli.text(&["sub", "odd"]).contains("\\xff"), "binary data is escaped");

    let json = "{\"subject\":\"json.a\",\"payload\":\"x\",\"key\":\"k\",\"headers\":{\"h\":\"v\"},\"event_time_us\":7}\n\
                {\"payload_base64\":\"/wA=\",\"message_id\":\"i\"}\n";
    cli.piped(&["pub", "json", "--jsonl"], json.as_bytes());
    let out = cli.text(&["sub", "json", "--jsonl"]);
    let first: serde_json::Value = serde_json::from_str(out.lines().next().unwrap()).unwrap();
    assert_eq!(
        (&first["subject"], &first["key"], &first["headers"][0]["value"]),
        (&"json.a".into(), &"k".into(), &"v".into())
    );
    cli.piped(
        &["pub", "copy", "--jsonl", "--subject", "copy"],
        out.replace("json", "copy").as_bytes(),
    );
    let strip = |text: String| -> Vec<serde_json::Value> {
        text.lines()
            .map(|l| {
                let mut v: serde_json::Value = serde_json::from_str(l).unwrap();
                // `time_us` is an alias of `append_time_us`.
                let old = v.as_object_mut().unwrap().remove("time_us");
                assert_eq!(old, v.as_object_mut().unwrap().remove("append_time_us"));
                v
            })
            .collect()
    };
    assert_eq!(
        strip(cli.text(&["sub", "copy", "--jsonl"])),
        strip(out.replace("json", "copy"))
    );

    let stderr = String::from_utf8(cli.piped(&["pub", "pipe"], b"a\nb\nc").stderr).unwrap();
    assert!(stderr.contains("acknowledged 3 messages"), "{stderr}");
    assert_eq!(cli.text(&["sub", "pipe", "--raw", "--from", "last-2"]), "b\nc\n");
    assert_eq!(
        cli.text(&["sub", "pipe", "--raw", "--from", "2", "--count", "1"]),
        "b\n"
    );
}

#[tokio::test]
async fn pub_enforces_expectations_and_message_ids() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    cli.ok(&["pub", "s", "one", "--expect-last-sequence", "0"]);
    let stderr = cli.fails(5, &["pub", "s", "two", "--expect-last-sequence", "0"]);
    assert!(stderr.contains("the last sequence is 1"), "{stderr}");
    cli.ok(&["pub", "s", "two", "--expect-last-subject-sequence", "1"]);
    cli.ok(&["pub", "s", "x", "--msg-id", "i", "--subject", "s.ids"]);
    let again = cli.run(&["pub", "s", "x", "--msg-id", "i", "--subject", "s.ids"]);
    assert!(
        String::from_utf8(again.stderr).unwrap().contains("duplicate"),
        "it is reported"
    );
    assert_eq!(cli.text(&["sub", "s", "--raw", "--filter", "s.*"]), "x\n");
    cli.fails(2, &["pub", "s", "x", "--subject", "s..x"]);
    cli.fails(3, &["pub", "nowhere", "x"]);
    let file = cli.write("bad.jsonl", b"{\"payload\":\"good\"}\n{\"paylod\":\"bad\"}\n");
    let stderr = cli.fails(2, &["pub", "s", "--jsonl", "--file", &file, "-q"]);
    assert!(stderr.contains("record 2") && stderr.contains("paylod"), "{stderr}");
    assert!(
        cli.text(&["sub", "s", "--raw", "--from", "last-1"]).contains("good"),
        "the valid record before it is stored"
    );
}

/// Disabling retries must not disable the first attempt.
#[tokio::test]
async fn publishing_without_retries_publishes() {
    let mut node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "orders"]);
    let lines: String = (0..10_000).map(|n| format!("message {n}\n")).collect();
    cli.piped(&["pub", "orders", "--retry-for", "0s"], lines.as_bytes());
    assert!(cli.ok(&["sub", "orders", "--raw"]) == lines.as_bytes(), "all is stored");
    let address = node.client_addr();
    node.kill9().await;
    let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .args([
            "pub",
            "orders",
            "--retry-for",
            "0s",
            "--server",
            &address,
            "-f",
            "/dev/null",
        ])
        .output()
        .unwrap();
    assert!(!out.status.success(), "the server is down");
}

#[tokio::test]
async fn contexts_name_servers() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    let address = node.client_addr();
    let without = |args: &[&str]| cli.command(args).env_remove("MAINSTEM_SERVER").output().unwrap();
    assert!(
        without(&["context", "add", "here", "--server", &address])
            .status
            .success()
    );
    assert!(
        without(&["context", "add", "gone", "--server", "127.0.0.1:1"])
            .status
            .success()
    );
    assert!(without(&["info"]).status.success(), "the first one is used");
    assert_eq!(without(&["info", "--context", "gone"]).status.code(), Some(4));
    assert_eq!(without(&["--context", "gone", "info"]).status.code(), Some(4));
    assert!(
        without(&["info", "--context", "gone", "--server", &address])
            .status
            .success()
    );
    assert!(
        without(&["--server", &address, "info", "--context", "gone"])
            .status
            .success()
    );
    assert_eq!(without(&["info", "--context", "nothing"]).status.code(), Some(3));
    assert!(without(&["context", "use", "gone"]).status.success());
    for line in ["context use gone", "context ls"] {
        let said = cli.run(&line.split(' ').collect::<Vec<_>>()).stderr;
        assert!(
            String::from_utf8(said)
                .unwrap()
                .contains("MAINSTEM_SERVER overrides the current context"),
            "{line}"
        );
    }
    assert_eq!(without(&["stream", "ls"]).status.code(), Some(4));
    // With two addresses, the reachable one is used.
    let both = format!("127.0.0.1:1,{address}");
    assert!(without(&["stream", "ls", "--server", &both]).status.success());
    assert!(Path::new(node.place()).join("mainstem/contexts/here.toml").exists());
}

/// A script can start waiting before the server exists. A one-off check reports that there is no server.
#[tokio::test(flavor = "multi_thread")]
async fn health_wait_can_start_before_server() {
    let server = own_address();
    let run = |line: &str| {
        harness::cli(&server, env!("CARGO_TARGET_TMPDIR"), line)
            .output()
            .unwrap()
    };
    assert_eq!(run("cluster health").status.code(), Some(4));
    let out = run("cluster health --exit-when-healthy --within 0s --format json");
    assert_eq!(out.status.code(), Some(10), "the wait timed out");
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!(report["healthy"], false);

    let mut waiting = ["--exit-when-healthy", "--watch --exit-when-healthy"]
        .map(|how| RunningCommand::start(&server, &format!("cluster health {how} --interval 50ms --within 60s")));
    for health in &mut waiting {
        health.until(1, |line| line.starts_with("unhealthy: cannot reach a server"));
    }
    let mut node = Node::new("late", Options::plain());
    node.set_client_listen(&server);
    node.launch();
    node.ready().await;
    for health in &mut waiting {
        health.until(1, |line| line.starts_with("healthy: 1 of 1 nodes"));
        assert!(health.child.wait().unwrap().success());
    }
}

/// `cluster events` continues on another node, and warns that events may be missing.
#[tokio::test(flavor = "multi_thread")]
async fn events_continue_after_node_failure() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let mut events = RunningCommand::start(&cluster[0].client_addr(), "cluster events --interval 200ms");
    events.until(1, |line| line.ends_with("  watching"));
    cluster.kill(0).await;
    events.until(1, |line| line.starts_with("disconnected, retrying: "));
    events.until(1, |line| line.contains("events in between may be missing"));
    events.until(2, |line| line.ends_with("  watching"));
    cluster[0].restart().await;
    events.until(1, |line| {
        line.contains("node node-1 (#1)") && (line.ends_with(" has restarted") || line.ends_with(" again"))
    });
}

/// If there is no other node, a watch waits for the same node to return.
#[tokio::test(flavor = "multi_thread")]
async fn watch_continues_across_restart() {
    let mut node = Node::new("alone", Options::plain());
    node.set_client_listen(&own_address());
    node.launch();
    node.ready().await;
    let server = node.client_addr();
    let is_page = |line: &str| line.starts_with("1 of 1 nodes online");
    let is_watching = |line: &str| line.ends_with("  watching");
    let mut report = RunningCommand::start(&server, "cluster report --watch --interval 50ms");
    let mut events = RunningCommand::start(&server, "cluster events --interval 200ms");
    report.until(1, is_page);
    events.until(1, is_watching);
    node.kill9().await;
    report.until(1, |line| line.starts_with("cannot refresh the report, retrying: "));
    events.until(1, |line| line.starts_with("disconnected, retrying: "));
    let before = report.until(1, is_page);
    node.restart().await;
    report.until(before + 5, is_page);
    events.until(2, is_watching);
}

#[tokio::test]
async fn benches_verify_what_they_measure() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    for (args, halves) in [
        (
            vec![
                "bench",
                "pub",
                "--shards",
                "3",
                "--subjects",
                "50",
                "--publishers",
                "2",
                "--codec",
                "lz4",
            ],
            (true, false),
        ),
        (vec!["bench", "pub", "--sync", "--msg-ids", "-n", "20"], (true, false)),
        (vec!["bench", "sub", "--size", "1KiB"], (false, true)),
        (vec!["bench", "pubsub", "--size", "16"], (true, true)),
    ] {
        let mut args = args;
        if !args.contains(&"-n") {
            args.extend(["-n", "20k"]);
        }
        args.push("--json");
        let result = cli.json(&args);
        assert_eq!(result["verified"], true, "{args:?}");
        assert_eq!(
            (result["published"].is_object(), result["read"].is_object()),
            halves,
            "{args:?}"
        );
    }
    let left = cli.json(&["stream", "ls", "--format", "json"]);
    assert_eq!(left, serde_json::json!([]), "the benchmark's streams were deleted");
}

#[tokio::test]
async fn tls_by_flags_and_by_context() {
    let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: String| {
        let path = dir.path().join(name);
        std::fs::write(&path, pem).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let sign = |name: &str| {
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &ca).unwrap().pem();
        (
            write(&format!("{name}.pem"), certificate),
            write(&format!("{name}.key"), key.serialize_pem()),
        )
    };
    let ca_file = write("ca.pem", ca.pem());
    let (cert, key) = sign("localhost");
    let (own_cert, own_key) = sign("client");
    let options = Options::plain()
        .flag("--tls-cert", &cert)
        .flag("--tls-key", &key)
        .flag("--tls-client-ca", &ca_file)
        .flag("--tls-client-auth", "required");
    let node = Node::start(options).await;
    let cli = Cli { node: &node };
    let tls = ["--tls-ca", &ca_file, "--tls-server-name", "localhost"];
    let own = ["--tls-cert", &own_cert, "--tls-key", &own_key];
    cli.ok(&[&["stream", "create", "s"][..], &tls, &own].concat());
    cli.ok(&[&["pub", "s", "secret"][..], &tls, &own].concat());
    let rejected = cli.fails(4, &[&["info"][..], &tls].concat());
    assert!(rejected.contains("--tls-cert"), "{rejected}");
    assert!(cli.fails(1, &["info"]).contains("appears to require TLS"));
    let wrong_name = cli.fails(4, &["info", "--tls-ca", &ca_file, "--tls-server-name", "other"]);
    assert!(wrong_name.contains("its certificate is not trusted"), "{wrong_name}");
    let address = node.client_addr();
    cli.ok(&[&["context", "add", "safe", "--server", &address][..], &tls, &own].concat());
    assert_eq!(cli.text(&["sub", "s", "--raw", "--context", "safe"]), "secret\n");
    // The context is now the default. It also applies when its server is given by address, but not to other servers.
    assert_eq!(cli.text(&["sub", "s", "--raw"]), "secret\n");
    assert_eq!(cli.text(&["sub", "s", "--raw", "--server", &address]), "secret\n");
    let plain = Node::start(Options::plain()).await;
    let other = plain.client_addr();
    cli.ok(&["info", "--server", &other]);
    let by_environment = cli.command(&["info"]).env("MAINSTEM_SERVER", &other).output().unwrap();
    assert!(by_environment.status.success(), "{by_environment:?}");
    let both = cli.fails(4, &["info", "--context", "safe", "--server", &other]);
    assert!(both.contains(&other), "{both}");
}

#[tokio::test]
async fn header_accepts_colon_or_equals_sign() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    let headers = ["--header", "source=tour", "--header", "at: 12:30", "-H", "x=a:b"];
    cli.ok(&[&["pub", "s", "hello"][..], &headers].concat());
    let message: serde_json::Value = serde_json::from_str(&cli.text(&["sub", "s", "--jsonl"])).unwrap();
    let header = |name, value| serde_json::json!({ "name": name, "value": value });
    let expected = [header("source", "tour"), header("at", "12:30"), header("x", "a:b")];
    assert_eq!(message["headers"], serde_json::json!(expected));
    cli.fails(2, &["pub", "s", "hello", "--header", "nothing"]);
}
