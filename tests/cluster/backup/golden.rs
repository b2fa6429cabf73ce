//! The data directories and backups of cluster versions 3 to 6 stay readable.
//! `tests/support/golden/write-release.sh` wrote each directory and its backup. Later archives have more streams.

use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use super::{Shell, wait_for_backup_support};
use crate::harness::{Node, Options, until};

const VERSION_3: &str = "release-4385113.tar.gz";
/// The archives of a build before release 0.2.0, and of the releases since.
const SINCE_VERSION_4: [&str; 4] = [
    "cluster-v4.tar.gz",
    "release-5a186d64.tar.gz",
    "release-373eedb9.tar.gz",
    "release-e73d651a.tar.gz",
];

fn extract(archive: &str, home: &Path) {
    let archive = format!("{}/tests/support/golden/{archive}", env!("CARGO_MANIFEST_DIR"));
    println!("unpacking {archive}");
    let status = Command::new("tar").args(["-xzf", &archive]).current_dir(home).status();
    assert!(status.expect("tar is installed").success());
}

/// Returns a shell in the unpacked archive. It has no server yet.
fn unpack(archive: &str) -> Shell {
    let home = tempfile::Builder::new().prefix("mainstem-test-").tempdir().unwrap();
    extract(archive, home.path());
    Shell {
        servers: String::new(),
        home,
    }
}

/// Checks the content of a closed cluster, and that it accepts further writes.
fn assert_content(shell: &Shell) {
    let root = |line: &str| shell.ok(&format!("{line} --key-file root.key"));
    let files = std::fs::read_dir(&shell.home).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let streams = Vec::from_iter(names.filter_map(|name| name.strip_suffix(".jsonl").map(str::to_owned)));
    assert!(streams.len() >= 5, "{streams:?}");
    for stream in streams {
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

/// Starts a node on the archive's data directory, and checks the content that all archives have.
async fn open(shell: &mut Shell, options: Options) -> Node {
    let mut node = Node::new("golden", options.flag("--cluster-name", "golden"));
    node.set_data(&shell.home.path().join("data"));
    node.restart().await;
    shell.servers = node.client_addr();
    assert_content(shell);
    assert_eq!(shell.json("backup ls --key-file root.key")[0]["name"], "nightly");
    assert_eq!(shell.json("quota ls --key-file root.key")[0]["namespace"], "team");
    node
}

/// Like [`open`], but restores the archive's backup to a new node.
async fn restore(shell: &mut Shell, options: Options, source: &str) -> Node {
    let node = Node::start(options).await;
    wait_for_backup_support(&node).await;
    shell.servers = node.client_addr();
    shell.ok(&format!("backup verify {source} --all"));
    shell.ok(&format!("backup restore --all-namespaces --users {source}"));
    shell.ok("access close --yes --key-file root.key");
    assert_content(shell);
    node
}

/// Sets a node's clock to five minutes after the archive was written: past the ack deadlines, but within the
/// deduplication window.
fn soon_after(shell: &Shell) -> Options {
    let written = std::fs::read_to_string(shell.home.path().join("time")).unwrap();
    let offset = written.trim().parse::<i64>().unwrap() + 300 - UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    Options {
        run: vec![format!("clock-offset-us {}", offset * 1_000_000)],
        ..Options::faulty()
    }
}

fn assert_deduplicates(shell: &Shell, stream: &str, ids: u64) {
    let before = shell.messages(&format!("{stream} --key-file root.key"));
    for (id, key) in (1..=ids).zip("aabcc".chars().cycle()) {
        shell.ok(&format!(
            "pub {stream}.{key} again --msg-id id-{id} --key-file root.key"
        ));
    }
    assert_eq!(shell.messages(&format!("{stream} --key-file root.key")), before);
}

async fn assert_version_4_content(shell: &Shell) {
    assert_deduplicates(shell, "recent", 10);
    let mut delivered = String::new();
    until("the held messages are redelivered", async || {
        delivered += &shell.ok("consume held worker --ack --raw --key-file root.key");
        delivered.contains("first") && delivered.contains("second")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_directory_is_readable_and_writable() {
    open(&mut unpack(VERSION_3), Options::plain()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn released_backup_is_restored() {
    restore(&mut unpack(VERSION_3), Options::plain(), "--from vault").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_since_version_4_is_readable_and_writable() {
    for mut shell in SINCE_VERSION_4.into_iter().map(unpack) {
        let options = soon_after(&shell);
        let _node = open(&mut shell, options).await;
        assert_version_4_content(&shell).await;
        assert_deduplicates(&shell, "recent-first", 5);
        assert_deduplicates(&shell, "recent-second", 10);
        let settings = shell.json("cluster settings --key-file root.key").to_string();
        assert!(settings.contains(r#""default_replicas":3"#), "{settings}");
        shell.ok("pub recent.new third --key-file root.key");
        until("the source continues", async || {
            shell.ok("sub sourced --raw --key-file root.key").ends_with("third\n")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_since_version_4_is_restored() {
    for mut shell in SINCE_VERSION_4.into_iter().map(unpack) {
        let options = soon_after(&shell);
        let _node = restore(&mut shell, options, "--from vault").await;
        assert_version_4_content(&shell).await;
    }
}

/// `tests/support/golden/write_encrypted_backup.py` converted the release's backup.
#[tokio::test(flavor = "multi_thread")]
async fn encrypted_backup_is_restored() {
    let mut shell = unpack("release-e73d651a.tar.gz");
    extract("backup-format-4.tar.gz", shell.home.path());
    let options = soon_after(&shell);
    restore(&mut shell, options, "--from sealed --encryption-key-file backup.key").await;
}

/// `tests/support/golden/write-regions.sh` wrote the archive.
#[tokio::test(flavor = "multi_thread")]
async fn region_of_version_4_keeps_the_names_users_and_failover_of_its_link() {
    let mut shell = unpack("regions-v4.tar.gz");
    let mut node = Node::new("us", Options::plain().flag("--cluster-name", "us"));
    node.set_data(&shell.home.path().join("data"));
    node.restart().await;
    shell.servers = node.client_addr();
    assert!(shell.ok("user whoami --key-file shop.key").contains("eu/shop"));
    shell.ok("pub orders second --key-file shop.key");
    assert_eq!(shell.ok("sub orders --raw"), "first\nsecond\n");
    assert!(shell.ok("region status").contains("a failover from eu is in effect"));
    shell.fails(4, "stream create unprotected --timeout 1s", "belongs to cluster \"eu\"");
}
