//! `mainstem backup` with a directory. The tests with an S3 server are in `tests/external/backup`.

mod encryption;
mod failures;
mod golden;
mod many_runs;
mod message_ids;
mod point_in_time;
mod reporting;
mod round_trip;
mod upgrade;

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{self, Node, Options, until};

/// Runs commands against a cluster, in a temporary directory that holds the backup as `vault`.
struct Shell {
    servers: String,
    home: TempDir,
}

/// Kills the command if the test fails before it has exited.
struct Background(Child);

impl Background {
    async fn succeeds(&mut self) {
        until("the command exits", async || self.0.try_wait().unwrap().is_some()).await;
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn wait_for_backup_support(node: &Node) {
    let api = node.api().await;
    until("the cluster supports backups", async || {
        api.info().await.is_ok_and(|info| info.cluster_version >= 4)
    })
    .await;
}

async fn start_node() -> Node {
    let node = Node::start(Options::plain()).await;
    wait_for_backup_support(&node).await;
    node
}

impl Shell {
    fn new(node: &Node) -> Self {
        Shell {
            servers: node.client_addr(),
            home: tempfile::Builder::new().prefix("mainstem-test-").tempdir().unwrap(),
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = harness::cli(&self.servers, self.home.path(), line);
        command.current_dir(self.home.path());
        command
    }

    /// Returns the standard output and the standard error of a command that must exit with `code`.
    fn exits(&self, code: i32, line: &str) -> (String, String) {
        let output = self.command(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let (out, err) = (text(output.stdout), text(output.stderr));
        assert_eq!(output.status.code(), Some(code), "{line}: {out}{err}");
        (out, err)
    }

    fn ok(&self, line: &str) -> String {
        self.exits(0, line).0
    }

    fn fails(&self, code: i32, line: &str, expected: &str) {
        let (out, err) = self.exits(code, line);
        assert!(out.contains(expected) || err.contains(expected), "{line}: {out}{err}");
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --json"))).unwrap()
    }

    /// Starts a command whose standard error goes to the file `log`.
    fn spawn(&self, log: &str, line: &str) -> Background {
        let log = std::fs::File::create(self.home.path().join(log)).unwrap();
        Background(self.command(line).stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    /// Publishes random messages of 1 KiB. `target` is the stream with any flags.
    fn publish(&self, target: &str, count: usize) {
        let mut rng = StdRng::seed_from_u64(count as u64);
        let lines = (0..count).map(|_| {
            let mut payload = [0; 768];
            rng.fill_bytes(&mut payload);
            BASE64.encode(payload) + "\n"
        });
        std::fs::write(self.home.path().join("input"), lines.collect::<String>()).unwrap();
        self.ok(&format!("pub {target} --file input"));
    }

    /// Returns every message with its shard, sequence and time, in a fixed order.
    fn messages(&self, stream: &str) -> Vec<String> {
        let output = self.ok(&format!("sub {stream} --jsonl"));
        let mut lines: Vec<_> = output.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Lists the files below a directory of the backup.
    fn files(&self, directory: &str) -> Vec<PathBuf> {
        let directory = self.home.path().join("vault").join(directory);
        if directory.exists() {
            harness::files(&directory)
        } else {
            Vec::new()
        }
    }
}
