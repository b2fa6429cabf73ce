//! Counters, warnings and hints that concern backups.

use super::{Shell, start_node};
use crate::harness::until;

const RUN: &str = "backup run nightly --to vault";

#[tokio::test(flavor = "multi_thread")]
async fn drained_work_queue_is_restored_without_skipped_messages() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create jobs --retention work-queue");
    shell.ok("consumer create jobs worker");
    shell.publish("jobs", 10);
    shell.ok("consume jobs worker --ack --count 10");
    shell.ok(RUN);
    shell.ok("backup restore jobs --from vault --as copy");
    let consumer = shell.json("consumer info copy worker");
    assert_eq!(consumer["skipped"], 0, "{consumer}");
    assert_eq!(consumer["acknowledged"], 10, "{consumer}");
    let streams = shell.ok("stream ls");
    assert!(!streams.contains("1970-"), "{streams}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_reports_overdue_backups_apart_from_mirrors() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.ok(&format!("{RUN} --every 1s"));
    until("the backup is overdue", async || {
        let output = shell.command("cluster health").output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("overdue")
    })
    .await;
    shell.fails(10, "cluster health", "`mainstem backup ls`");
    shell.fails(10, "cluster health --ignore-mirrors --json", "\"backup_overdue\"");
    shell.ok("cluster health --ignore-backups");
}
