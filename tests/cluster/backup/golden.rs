//! The data directory (format 2, cluster version 3) and the backup (format 1) of release 4385113 stay readable.
//! `tests/golden/write-release.sh` wrote both, with the same content.

use std::process::Command;

use super::{Shell, start_node};
use crate::harness::{Node, Options};

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/release-4385113.tar.gz");

/// Returns a shell in the unpacked archive. It has no server yet.
fn unpack() -> Shell {
    let home = tempfile::Builder::new().prefix("mainstem-test-").tempdir().unwrap();
    let status = Command::new("tar").args(["-xzf", ARCHIVE]).current_dir(&home).status();
    assert!(status.expect("tar is installed").success());
    Shell {
        servers: String::new(),
        home,
    }
}

/// Checks the content of a closed cluster, and that it accepts further writes.
fn assert_content(shell: &Shell) {
    let root = |line: &str| shell.ok(&format!("{line} --key-file root.key"));
    for stream in ["orders", "jobs", "hits", "timers", "KV_config"] {
        let expected = std::fs::read_to_string(shell.home.path().join(format!("{stream}.jsonl"))).unwrap();
        let messages = shell.messages(&format!("{stream} --key-file root.key"));
        assert_eq!(messages, expected.lines().collect::<Vec<_>>(), "{stream}");
    }
    assert_eq!(root("sub logs --raw --namespace team"), "first\nsecond\n");
    assert_eq!(root("kv get config color").trim(), "second");
    assert_eq!(root("counter add hits hits.home 1").trim(), "43");
    assert_eq!(root("consume orders billing --ack --raw").lines().count(), 60);
    root("pub jobs third");
    assert_eq!(root("consume jobs worker --ack --raw"), "second-2\nsecond-3\nthird\n");

    assert_eq!(shell.messages("orders --key-file maria.key").len(), 100);
    shell.exits(7, "pub orders denied --key-file maria.key");
    shell.exits(7, "sub orders");
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_directory_is_readable_and_writable() {
    let mut shell = unpack();
    let mut node = Node::new("golden", Options::plain().flag("--cluster-name", "golden"));
    node.set_data(&shell.home.path().join("data"));
    node.restart().await;
    shell.servers = node.client_addr();
    assert_content(&shell);
    assert_eq!(shell.json("backup ls --key-file root.key")[0]["name"], "nightly");
    assert_eq!(shell.json("quota ls --key-file root.key")[0]["namespace"], "team");
}

#[tokio::test(flavor = "multi_thread")]
async fn released_backup_is_restored() {
    let mut shell = unpack();
    let node = start_node().await;
    shell.servers = node.client_addr();
    shell.ok("backup verify --from vault --all");
    shell.ok("backup restore --all-namespaces --users --from vault");
    shell.ok("access close --yes --key-file root.key");
    assert_content(&shell);
}
