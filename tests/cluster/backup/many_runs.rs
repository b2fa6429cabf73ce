//! Frequent runs do not make a backup more expensive.

use std::time::SystemTime;

use super::{Shell, start_node};
use crate::harness::{node, until};

const RUN: &str = "backup run often --to vault";

#[tokio::test(flavor = "multi_thread")]
async fn small_segments_are_merged_and_overwritten_values_are_dropped() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.ok("stream create recent --max-messages 25");
    shell.ok("stream create values --max-per-subject 1");
    shell.ok("pub values.constant x");
    let mut times = Vec::new();
    for _ in 0..14 {
        shell.publish("orders", 2);
        shell.publish("recent", 2);
        shell.publish("values --subject values.{n}", 100);
        times.push(humantime::format_rfc3339_micros(SystemTime::now()));
        shell.ok(RUN);
    }
    // The run after this time has merged the segments of the runs before it.
    shell.ok(&format!(
        "backup restore orders --from vault --as earlier --at {}",
        times[10]
    ));
    assert_eq!(shell.messages("earlier").len(), 22);

    shell.ok("backup prune --from vault --keep-last 1 --yes");
    let objects = shell.files("data");
    let bytes: u64 = objects.iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(objects.len() <= 15 && bytes < 500_000, "{bytes} bytes in {objects:?}");
    for stream in ["orders", "recent", "values"] {
        shell.ok(&format!("backup restore {stream} --from vault --as {stream}-copy"));
        assert!(shell.messages(&format!("{stream}-copy")) == shell.messages(stream));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_runs_continue_after_a_failure_and_prune_only_their_own_backup() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    let line = format!("{RUN} --every 300ms --keep 1s");
    shell.fails(3, &line, "no streams");
    shell.ok("stream create orders");
    for _ in 0..2 {
        shell.ok("backup run other --to vault");
    }
    let mut schedule = shell.spawn("log", &line);
    let count = |text: &str| {
        std::fs::read_to_string(shell.home.path().join("log"))
            .unwrap()
            .matches(text)
            .count()
    };
    until("a run expires", async || count("deleted") > 0).await;
    shell.ok("stream rm orders --now --yes");
    until("a run fails", async || count("no streams") > 0).await;
    shell.ok("stream create later");
    shell.ok("pub later x");
    let prunes = count("deleted");
    until("the runs continue", async || count("deleted") >= prunes + 2).await;
    node::signal(schedule.0.id(), libc::SIGTERM);
    schedule.succeeds().await;

    assert_eq!(shell.files("runs/other").len(), 2);
    shell.ok("backup verify --from vault --all");
    shell.ok("backup restore later --from vault --name often --as copy");
    assert_eq!(shell.ok("sub copy --raw"), "x\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_recopy_keeps_the_lineage() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create values --max-per-subject 1");
    shell.ok("pub values.constant x");
    shell.publish("values --subject values.{n}", 400);
    shell.ok(RUN);
    shell.publish("values --subject values.{n}", 400);
    shell.ok("pub values.later x");
    let time = humantime::format_rfc3339_micros(SystemTime::now());

    // A full copy ends with the same state object in any location. A directory with that name makes the write fail.
    shell.ok(&format!("{RUN}/probe"));
    let probed = shell.files("probe/data");
    let mut paths = probed.iter().map(|file| file.to_str().unwrap());
    let obstacle = paths
        .find(|path| path.contains("/state-"))
        .unwrap()
        .replace("/probe/", "/");
    std::fs::create_dir(&obstacle).unwrap();
    shell.fails(1, RUN, "cannot write");
    std::fs::remove_dir(&obstacle).unwrap();
    let run = shell.json(RUN);
    assert!(run["new_bytes"].as_u64().unwrap() < 10_000, "{run}");

    shell.ok(&format!("backup restore values --from vault --as copy --at {time}"));
    assert!(shell.messages("copy").iter().any(|line| line.contains("values.later")));
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_that_share_a_backup_neither_prune_nor_restore_each_other() {
    let nodes = [start_node().await, start_node().await, start_node().await];
    let mut shell = Shell::new(&nodes[0]);
    for (node, payload) in nodes.iter().zip(["real", "test"]) {
        shell.servers = node.client_addr();
        shell.ok("stream create orders");
        shell.ok(&format!("pub orders {payload}"));
        let output = shell.command(&format!("{RUN} --keep 1ms")).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(said.contains("from another cluster"), payload == "test", "{said}");
    }
    shell.ok("backup prune --from vault --keep 1ms --yes");
    assert_eq!(shell.files("runs/often").len(), 2);
    shell.servers = nodes[0].client_addr();
    shell.ok("backup restore orders --from vault --as copy");
    assert_eq!(shell.ok("sub copy --raw"), "real\n");

    shell.servers = nodes[2].client_addr();
    shell.fails(2, "backup restore orders --from vault", "--of-cluster");
    let id = nodes[1].api().await.info().await.unwrap().cluster_id;
    shell.ok(&format!("backup restore orders --from vault --of-cluster {id}"));
    assert_eq!(shell.ok("sub orders --raw"), "test\n");

    let mut manifests = shell.files("runs/often");
    manifests.sort();
    std::fs::write(&manifests[0], "{").unwrap();
    shell.fails(1, "backup prune --from vault --keep-last 1 --yes", "damaged");
}
