//! Tests of `mainstem dev --nodes N`, which starts one process per node, supervises them, and stops them together.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, Message, Target};

use crate::harness::ports::{ANY_PORT, ReservedPort};
use crate::harness::{self, cli};

/// Maximum number of output lines that are buffered for a test.
const LINES_MAX: usize = 10_000;

struct Dev {
    child: Child,
    lines: Receiver<String>,
    /// Client address and process id of each node, by name.
    nodes: BTreeMap<String, (String, u32)>,
    /// The commands of the printed tour.
    tour: Vec<String>,
    /// The `export` lines of the printed tour.
    exports: String,
}

/// Forwards a process's output to a channel, line by line.
fn lines(from: impl std::io::Read + Send + 'static, to: std::sync::mpsc::SyncSender<String>) {
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            eprintln!("dev: {line}");
            if to.send(line).is_err() {
                return;
            }
        }
    });
}

impl Dev {
    fn start(nodes: u32, dir: &Path) -> Self {
        Self::start_with(nodes, &["--listen", ANY_PORT], dir)
    }

    /// Starts three nodes on ports that stay reserved while a node is stopped.
    fn start_restartable(dir: &Path) -> (Self, Vec<ReservedPort>) {
        // The ports of consecutive nodes are ten apart.
        let ports = ReservedPort::consecutive(12_000..20_000, 30);
        (
            Self::start_with(3, &["--listen", &ports[0].address().to_string()], dir),
            ports,
        )
    }

    fn start_with(nodes: u32, flags: &[&str], dir: &Path) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_mainstem"))
            .args(["dev", "--nodes", &nodes.to_string()])
            .args(["--monitor-listen", ANY_PORT])
            .args(flags)
            .arg("--data-dir")
            .arg(dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, receiver) = sync_channel(LINES_MAX);
        lines(child.stdout.take().unwrap(), sender.clone());
        lines(child.stderr.take().unwrap(), sender);
        let mut dev = Self {
            child,
            lines: receiver,
            nodes: BTreeMap::new(),
            tour: Vec::new(),
            exports: String::new(),
        };
        // Parse the banner. It has one line per node ("n1 clients ADDRESS status URL process PID ...") and ends with
        // "Ctrl-C".
        let mut has_console = false;
        loop {
            let line = dev.line();
            let words: Vec<_> = line.split_whitespace().collect();
            match words.as_slice() {
                [name, "clients", address, "status", _, "process", pid, ..] => {
                    dev.nodes
                        .insert(name.to_string(), (address.to_string(), pid.parse().unwrap()));
                }
                // With one node, the `dev` process is the node.
                ["clients", address] => {
                    dev.nodes.insert("n1".into(), (address.to_string(), dev.child.id()));
                }
                _ => {}
            }
            has_console |= matches!(words[..], [.., "console", url] if url.starts_with("http://127.0.0.1:"));
            let typed = line.split(" # ").next().unwrap_or_default().trim();
            if let Some(command) = typed.strip_prefix("mainstem ") {
                dev.tour.push(command.to_owned());
            }
            if typed.starts_with("export ") {
                dev.exports += &format!("{typed}\n");
            }
            if line.starts_with("Ctrl-C") {
                assert!(has_console, "the banner names no console");
                return dev;
            }
        }
    }

    fn line(&self) -> String {
        let timeout = harness::TIMEOUT * 2;
        self.lines.recv_timeout(timeout).expect("dev prints another line")
    }

    /// Waits for an output line that contains `text`.
    fn until(&self, text: &str) {
        while !self.line().contains(text) {}
    }

    fn addresses(&self) -> String {
        let all: Vec<_> = self.nodes.values().map(|(address, _)| address.as_str()).collect();
        all.join(",")
    }

    fn cli(&self, line: &str) -> Output {
        cli(&self.addresses(), env!("CARGO_TARGET_TMPDIR"), line)
            .output()
            .unwrap()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let out = self.cli(line);
        assert!(out.status.success(), "{line}: {out:?}");
        String::from_utf8(out.stdout).unwrap()
    }

    /// Runs a line in a shell that has `mainstem` on its path. Shortens commands that are slow or never end.
    #[track_caller]
    fn run_in_shell(&self, line: &str, place: &Path) -> String {
        let line = line
            .replace("--follow", "--follow --count 0")
            .replace("cluster events", "cluster events --count 1")
            .replace("--count 1000000", "--count 2000")
            .replace("bench pub ", "bench pub -n 20k ");
        let bin = Path::new(env!("CARGO_BIN_EXE_mainstem")).parent().unwrap();
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        let out = Command::new("sh")
            .args(["-c", &line])
            .current_dir(place)
            .env("PATH", path)
            .env("MAINSTEM_SERVER", self.addresses())
            .env("XDG_CONFIG_HOME", place)
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(out.status.success(), "{line}: {out:?}");
        String::from_utf8(out.stdout).unwrap()
    }

    /// Runs every command of the printed tour in a shell.
    fn tours(&self, place: &Path) {
        for line in &self.tour {
            let line = format!("mainstem {line}");
            println!("$ {line}\n{}", self.run_in_shell(&line, place));
        }
    }

    /// Sends SIGINT and waits until `dev` and all its nodes have exited.
    fn stop(mut self) {
        signal(self.child.id(), libc::SIGINT);
        let begun = Instant::now();
        let status = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status;
            }
            assert!(begun.elapsed() < harness::TIMEOUT, "dev did not exit");
            std::thread::sleep(Duration::from_millis(20));
        };
        assert!(status.success(), "{status}");
        for (name, (_, pid)) in &self.nodes {
            assert!(
                !PathBuf::from(format!("/proc/{pid}")).exists(),
                "{name} is still running after dev exited"
            );
        }
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // The nodes exit with their supervisor.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[allow(unsafe_code)]
fn signal(pid: u32, signal: i32) {
    // SAFETY: `kill` takes only integers and accesses no memory.
    let r = unsafe { libc::kill(pid as i32, signal) };
    assert_eq!(r, 0, "{}", std::io::Error::last_os_error());
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_survive_a_crash_and_a_restart() {
    let place = tempfile::tempdir().unwrap();
    let (dev, _ports) = Dev::start_restartable(place.path());
    assert_eq!(dev.nodes.len(), 3);
    dev.ok("cluster health --exit-when-healthy --nodes 3 --within 60s");

    // Every node serves all requests.
    let client = Client::connect(&dev.addresses()).await.unwrap();
    let spec = StreamSpec {
        name: "orders".into(),
        replicas: 3,
        ..StreamSpec::default()
    };
    client.create_stream(spec).await.unwrap();
    for (address, _) in dev.nodes.values() {
        let one = Client::connect(address).await.unwrap();
        let acks = one
            .publish("orders", vec![Message::new("orders", "x")], None)
            .await
            .unwrap();
        assert_eq!(acks.len(), 1);
        let nodes = one.nodes(false).await.unwrap();
        assert!(nodes.iter().all(|n| n.live), "{nodes:?}");
        // An ack needs only two replicas, and a new leader has no responses from its followers at first.
        harness::until("all voters respond to the leader", async || {
            let report = one.cluster_report(Some("orders"), Vec::new()).await.unwrap();
            let group = &report.groups[0];
            assert_eq!(report.shards[0].leader_node, group.leader_node);
            (group.voters, group.quorum_have, group.quorum_need) == (3, 3, 2)
        })
        .await;
    }
    assert_eq!(client.get_stream("orders").await.unwrap().shards[0].tail, 4);

    // Any node can request a leadership transfer to a named node.
    let report = client.cluster_report(Some("orders"), Vec::new()).await.unwrap();
    let group = &report.groups[0];
    let follower = group.replicas.iter().find(|r| !r.leader).unwrap();
    for (address, _) in dev.nodes.values() {
        let one = Client::connect(address).await.unwrap();
        let target = Target::Shard {
            stream: "orders".into(),
            index: 0,
        };
        let done = one.step_down(target, &follower.node_name).await.unwrap();
        assert_eq!(done.to_node, follower.node_id);
    }

    // Kill one node. `dev` reports it, the cluster stays available, and the health check shows the problem.
    let victim = dev.nodes["n3"].1;
    signal(victim, libc::SIGKILL);
    dev.until("n3 exited unexpectedly");
    let report = dev.cli("cluster health");
    assert_eq!(report.status.code(), Some(10), "{report:?}");
    let said = String::from_utf8(report.stdout).unwrap();
    assert!(said.contains("2 of 3 nodes online") && said.contains("n3"), "{said}");
    let left = Client::connect(&dev.nodes["n1"].0).await.unwrap();
    harness::until("a publish is acknowledged without n3", async || {
        let message = Message::new("orders", "y").with_message_id("one");
        left.publish("orders", vec![message], None).await.is_ok()
    })
    .await;
    dev.stop();

    // The data survives a restart.
    let dev = Dev::start(3, place.path());
    dev.ok("cluster health --exit-when-healthy --nodes 3 --within 60s");
    let client = Client::connect(&dev.addresses()).await.unwrap();
    assert_eq!(client.get_stream("orders").await.unwrap().shards[0].tail, 5);
    dev.stop();
}

/// Every command of the printed tour succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn printed_tour_works_on_three_nodes() {
    let place = tempfile::tempdir().unwrap();
    let dev = Dev::start(3, place.path());
    let mut tour = dev.tour.clone();
    assert_eq!(tour.pop().as_deref(), Some("cluster health"), "after one was killed");
    for line in &tour {
        let line = match line.as_str() {
            // Shorten the benchmark, and stop after the first event.
            bench if bench.starts_with("bench") => format!("{bench} -n 20k"),
            "cluster events" => format!("{line} --count 1"),
            line => line.to_owned(),
        };
        let said = dev.ok(&line);
        println!("$ mainstem {line}\n{said}");
        if line.starts_with("shard ls") {
            assert!(said.contains("n1") && said.contains("3 of 3"), "{said}");
        }
    }
    assert!(tour.len() >= 6, "{tour:?}");
    dev.tours(place.path());
    // Node ids match the node names, and each log is short and free of errors.
    let client = Client::connect(&dev.addresses()).await.unwrap();
    for node in client.nodes(false).await.unwrap() {
        assert_eq!(node.name, format!("n{}", node.node_id));
        let log = std::fs::read_to_string(place.path().join(format!("{}.log", node.name))).unwrap();
        let errors = log.lines().filter(|line| line.contains("ERROR")).count();
        assert!(errors == 0 && log.lines().count() < 60, "{}: {log}", node.name);
    }
    signal(dev.nodes["n3"].1, libc::SIGKILL);
    dev.until("n3 exited unexpectedly");
    assert_eq!(dev.cli("cluster health").status.code(), Some(10));
    dev.stop();
}

#[test]
fn printed_tour_works_on_one_node() {
    let place = tempfile::tempdir().unwrap();
    let dev = Dev::start(1, &place.path().join("data"));
    dev.tours(place.path());
    dev.stop();
}

/// Starting a cluster in a single node's directory, or the reverse, would look like total data loss.
#[test]
fn cluster_rejects_a_single_node_directory() {
    let place = tempfile::tempdir().unwrap();
    Dev::start(1, place.path()).stop();
    let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .args(["dev", "--nodes", "3", "--listen", ANY_PORT, "--data-dir"])
        .arg(place.path())
        .output()
        .unwrap();
    let said = String::from_utf8(out.stderr).unwrap();
    assert!(
        !out.status.success() && said.contains("holds the data of a single node"),
        "{said}"
    );
    assert!(!place.path().join("n1").exists());
}

/// A node that is restarted with the printed command still exits with the others.
#[test]
fn manually_restarted_node_exits_with_dev() {
    let place = tempfile::tempdir().unwrap();
    let (dev, _ports) = Dev::start_restartable(place.path());
    signal(dev.nodes["n3"].1, libc::SIGKILL);
    dev.until("restart it with:");
    let line = dev.line();
    let args = line.trim().strip_prefix("mainstem ").unwrap().split(' ');
    let mut again = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    dev.ok("cluster health --exit-when-healthy --nodes 3 --within 60s");
    dev.stop();
    // A process that has exited keeps an empty command line until its parent, this test, reaps it.
    let command_line = std::fs::read(format!("/proc/{}/cmdline", again.id())).unwrap();
    again.kill().unwrap();
    again.wait().unwrap();
    assert!(command_line.is_empty(), "the restarted node was still running");
}

#[test]
fn invalid_node_count_is_rejected() {
    for nodes in ["0", "8", "some"] {
        let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
            .args(["dev", "--nodes", nodes])
            .output()
            .unwrap();
        assert_eq!(out.status.code(), Some(2), "{nodes}");
    }
}

/// Every command of the tour that `dev --regions` prints succeeds.
#[test]
fn printed_tour_works_with_regions() {
    let place = tempfile::tempdir().unwrap();
    let dev = Dev::start_with(
        1,
        &["--listen", ANY_PORT, "--regions", "eu,us"],
        &place.path().join("data"),
    );
    let links = dev.run_in_shell(&format!("{}mainstem gateway ls", dev.exports), place.path());
    assert!(links.contains("names") && links.contains("users"), "{links}");
    assert!(!dev.tour.is_empty());
    for line in dev.tour.iter().map(|line| format!("mainstem {line}")) {
        let typed = format!("{}timeout 120 sh -c \"$(cat <<'END'\n{line}\nEND\n)\"", dev.exports);
        println!("$ {line}\n{}", dev.run_in_shell(&typed, place.path()));
    }
    dev.stop();
}
