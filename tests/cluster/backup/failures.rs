//! Damage, interruptions and pruning.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use super::{Shell, start_node};
use crate::harness::{Node, Options, node, until};

const RUN: &str = "backup run nightly --to vault";
const VERIFY: &str = "backup verify --from vault";
const RESTORE: &str = "backup restore orders --from vault --as copy";

#[tokio::test(flavor = "multi_thread")]
async fn damaged_backup_never_yields_a_usable_stream_and_the_restore_resumes_after_a_repair() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.publish("orders", 20);
    shell.ok(RUN);
    shell.publish("orders", 30);
    shell.ok(RUN);
    let is_second_segment = |path: &std::path::PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("21-");
    let segment = shell.files("data").into_iter().find(is_second_segment).unwrap();
    let intact = fs::read(&segment).unwrap();

    let manifest = shell.files("runs").pop().unwrap();
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace("\"tail\":51", "\"tail\":21")).unwrap();
    shell.fails(1, RESTORE, "does not match its SHA-256 digest");
    shell.fails(
        1,
        "backup prune --from vault --keep-last 1 --yes",
        "delete the damaged run first",
    );
    assert_eq!(shell.files("runs").len(), 2, "the only intact run is kept");
    fs::write(&manifest, text.replace("\"format\":1", "\"format\":99")).unwrap();
    shell.fails(1, VERIFY, "backup format 99");
    fs::write(&manifest, text).unwrap();

    fs::remove_file(&segment).unwrap();
    shell.fails(1, &format!("{VERIFY} --quick"), "is missing");
    shell.fails(1, "backup prune --from vault --keep-last 1 --yes", "is missing");
    shell.fails(1, "backup prune --from vault --keep-last 1 --yes", "--full");
    assert_eq!(shell.files("runs").len(), 2, "the only complete run is kept");
    shell.fails(1, RESTORE, "is missing");
    shell.exits(3, "stream info copy");

    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    fs::write(&segment, flipped).unwrap();
    shell.fails(1, VERIFY, "does not match its SHA-256 digest");
    shell.fails(1, RESTORE, "does not match its SHA-256 digest");
    shell.fails(1, RESTORE, "`mainstem stream rm copy --namespace default`");
    for line in ["sub copy --retry-for 0s", "pub copy x"] {
        let output = shell.command(line).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("restor"), "{line}: {error}");
    }

    fs::write(&segment, &intact).unwrap();
    assert_eq!(shell.json(RESTORE)["streams"][0]["resumed"], true);
    assert_eq!(shell.messages("copy"), shell.messages("orders"));
    assert_eq!(shell.json(RESTORE)["streams"][0]["already_restored"], true);

    fs::write(&segment, &intact[..10]).unwrap();
    let (_, warnings) = shell.exits(0, RUN);
    assert!(
        warnings.contains("copying all of shard 0 of orders again"),
        "{warnings}"
    );
    shell.ok(VERIFY);
    shell.fails(1, &format!("{VERIFY} --all"), "1 run failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_keeps_the_last_intact_run_if_later_runs_share_a_corrupted_object() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.ok("pub orders one");
    let intact = shell.json(RUN);
    shell.ok("pub orders two");
    shell.ok(&format!("{RUN} --full"));
    let is_full_copy = |path: &std::path::PathBuf| path.file_name().unwrap().to_str().unwrap().starts_with("1-3-");
    let segment = shell.files("data").into_iter().find(is_full_copy).unwrap();
    let mut content = fs::read(&segment).unwrap();
    *content.last_mut().unwrap() ^= 1;
    fs::write(&segment, content).unwrap();

    shell.fails(1, &format!("{RUN} --keep 0s"), "does not match its SHA-256 digest");
    shell.ok(&format!("{RESTORE} --run {}", intact["run"].as_str().unwrap()));

    shell.ok("pub orders three");
    shell.ok(&format!("{RUN} --full"));
    shell.ok("backup prune --from vault --keep-last 2 --yes");
    assert_eq!(shell.files("runs").len(), 2, "one intact run is enough");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_run_leaves_no_run_and_prune_removes_only_unused_objects() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.publish("orders", 500);
    let mut slow = shell.spawn("run.log", &format!("{RUN} --rate 1KiB"));
    until("the run holds its lease", async || !shell.files("leases").is_empty()).await;
    node::signal(slow.0.id(), libc::SIGTERM);
    assert_eq!(slow.0.wait().unwrap().code(), Some(143));
    assert!(shell.files("leases").is_empty());
    shell.fails(3, RESTORE, "no complete backup run");

    shell.ok(RUN);
    shell.ok("stream purge orders --yes");
    shell.publish("orders", 5);
    shell.ok(RUN);
    shell.publish("orders", 6);
    shell.ok(RUN);
    let foreign = shell.home.path().join("vault/data/notes.txt");
    fs::write(&foreign, "not part of the backup").unwrap();
    let before = shell.files("");
    shell.exits(2, "backup prune --from vault --yes");
    shell.fails(2, "backup prune --from vault --keep 0s", "--yes");
    shell.ok("backup prune --from vault --keep 1h --yes");
    let planned = shell.json("backup prune --from vault --keep 0s --dry-run");
    assert_eq!(shell.files(""), before);

    let pruned = shell.json("backup prune --from vault --keep 0s --yes");
    assert_eq!(pruned["runs"].as_array().unwrap().len(), 2);
    assert_eq!(pruned["bytes"], planned["bytes"]);
    assert!(
        pruned["bytes"].as_u64().unwrap() > 300_000,
        "the purged messages are deleted"
    );
    assert!(foreign.exists());
    shell.ok(RESTORE);
    assert_eq!(shell.messages("copy"), shell.messages("orders"));
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_waits_for_a_running_backup() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.publish("orders", 10);
    shell.ok(RUN);
    shell.publish("orders", 400);

    // The run reuses the first run's segment, and the prune deletes the first run.
    let mut run = shell.spawn("run.log", &format!("{RUN} --rate 100KiB"));
    let is_written = |path: &std::path::PathBuf| !path.to_str().unwrap().contains('#');
    until("the run holds its lease", async || {
        shell.files("leases").iter().any(is_written)
    })
    .await;
    node::signal(run.0.id(), libc::SIGSTOP);
    let mut prune = shell.spawn("prune.log", "backup prune --from vault --keep-last 0 --yes");
    until("the prune waits", async || {
        let log = fs::read_to_string(shell.home.path().join("prune.log")).unwrap();
        log.contains("waiting for another `backup run`")
    })
    .await;
    assert_eq!(shell.files("runs").len(), 1);
    node::signal(run.0.id(), libc::SIGCONT);
    run.succeeds().await;
    prune.succeeds().await;

    assert_eq!(shell.files("runs").len(), 1);
    shell.ok(RESTORE);
    assert!(shell.messages("copy") == shell.messages("orders"));

    // The lease of a killed command expires.
    let stale = fs::File::create(shell.home.path().join("vault/leases/run-0")).unwrap();
    stale.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    shell.ok("backup prune --from vault --keep-last 1");
    assert!(shell.files("leases").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_deletes_temporary_files_and_spares_nested_backups() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.publish("orders", 1);
    fs::create_dir(shell.home.path().join("vault")).unwrap();
    shell.ok(&format!("{RUN} --users"));
    let own = shell.files("");
    for nested in ["data", "runs"] {
        shell.ok(&format!("{RUN}/{nested} --users"));
    }
    let before = shell.files("");
    for file in &own {
        fs::copy(file, format!("{}#1", file.display())).unwrap();
    }
    shell.ok("backup prune --from vault --keep 30days");
    assert_eq!(shell.files(""), before);
    assert_eq!(shell.json("backup ls --from vault").as_array().unwrap().len(), 1);
    assert!(own.iter().all(|file| file.metadata().unwrap().mode() & 0o777 == 0o600));
}

#[tokio::test(flavor = "multi_thread")]
async fn run_continues_after_a_lost_snapshot_and_after_it_was_killed() {
    let mut node = Node::new("single", Options::plain());
    let address = node.reserve_address();
    node.set_client_listen(&address);
    node.restart().await;
    super::wait_for_backup_support(&node).await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.ok(RUN);
    shell.publish("orders", 14_000);
    let run = shell.spawn("run.log", &format!("{RUN} --rate 2MiB"));
    let checkpoint = shell.home.path().join("vault/leases/checkpoint-nightly");
    until("the run has stored a segment", async || checkpoint.exists()).await;
    drop(run);
    for lease in shell.files("leases").iter().filter(|file| **file != checkpoint) {
        fs::remove_file(lease).unwrap();
    }
    shell.ok("backup prune --from vault --keep-last 1");

    let mut run = shell.spawn("run.log", &format!("{RUN} --rate 700KiB"));
    let log = shell.home.path().join("run.log");
    until("the run reports progress", async || {
        fs::read_to_string(&log).unwrap().contains("read ")
    })
    .await;
    node::signal(run.0.id(), libc::SIGSTOP);
    node.kill9().await;
    node.restart().await;
    shell.ok("stream purge orders --keep 13000 --yes");
    shell.ok("stream edit orders --description changed");
    node::signal(run.0.id(), libc::SIGCONT);
    run.succeeds().await;

    let last = &shell.json("backup ls --from vault")[1];
    assert!(
        last["new_bytes"].as_u64().unwrap() * 2 < last["bytes"].as_u64().unwrap(),
        "{last}"
    );
    assert!(shell.files("leases").is_empty());
    shell.ok(RESTORE);
    assert!(shell.ok("sub copy --raw") == shell.ok("sub orders --raw"));
    assert!(shell.ok("stream info copy").contains("changed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_without_the_grant_for_a_deliver_subject_changes_nothing() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    let push = mainstem::wire::v1::ConsumerSpec {
        name: "push".into(),
        metadata: [("nats.config".into(), r#"{"deliver_subject":["cmd.run",0]}"#.into())].into(),
        ..Default::default()
    };
    let client = mainstem::client::Client::connect(&node.client_addr()).await.unwrap();
    client.create_consumer("orders", push).await.unwrap();
    shell.ok(RUN);
    shell.ok("user create root --role admin --key-out root.key");
    shell.ok("user create owner --manage copy --publish copy --key-out owner.key");
    shell.ok("access close --yes --key-file root.key");
    shell.fails(7, &format!("{RESTORE} --key-file owner.key"), "cmd.run");
    shell.exits(3, "stream info copy --key-file root.key");
    shell.ok(&format!("{RESTORE} --key-file root.key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_runs_are_deleted_from_a_full_disk() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create logs --max-messages 1");
    let script = r#"
        mkdir vault && mount -t tmpfs -o size=1m none vault || exit 77
        run() { head -c 200000 /dev/urandom | base64 -w0 | "$0" pub logs && "$0" backup run b --to vault "$@"; }
        run && run && run || exit 1
        cat /dev/zero >vault/other
        run --keep 1ms && exit 2
        run --keep 1ms && "$0" backup verify --from vault --all
    "#;
    let mainstem = shell.command("info");
    let mut command = std::process::Command::new("unshare");
    command
        .args(["-rm", "bash", "-c", script])
        .arg(mainstem.get_program())
        .current_dir(shell.home.path());
    command.envs(mainstem.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(77) || said.starts_with("unshare") {
        return crate::harness::skip("a file system cannot be mounted");
    }
    assert!(output.status.success() && said.contains("No space left"), "{said}");
}
