//! A point-in-time restore keeps the messages of the earlier run, and reports the missing ones.

use std::time::SystemTime;

use super::{Shell, start_node};

const RUN: &str = "backup run nightly --to vault";

fn now() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_run_survives_later_removals() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    let streams = ["joined", "inside", "gap"];
    for stream in streams {
        shell.ok(&format!("stream create {stream}"));
        shell.publish(stream, 20);
    }
    shell.ok("kv create holes");
    shell.ok("kv put holes a 1");
    shell.ok(RUN);
    for stream in streams {
        shell.publish(stream, 10);
    }
    shell.publish("gap", 3);
    shell.ok("kv put holes b 1");
    shell.ok("kv put holes c 1");
    let time = now();
    shell.ok("stream purge joined --keep 10 --yes");
    shell.ok("stream purge inside --keep 5 --yes");
    shell.ok("stream purge gap --keep 3 --yes");
    shell.ok("kv put holes b 2");
    let later = shell.json(RUN);

    let restore = |stream: &str| {
        let line = format!("backup restore {stream} --from vault --as {stream}-copy --at {time}");
        let (_, notes) = shell.exits(0, &line);
        (shell.messages(&format!("{stream}-copy")).len(), notes)
    };
    let (count, notes) = restore("joined");
    assert!(count == 30 && !notes.contains("shard 0"), "{count}: {notes}");
    // The first retained message is in the batch that follows the earlier run, unless the publisher split that batch.
    let (count, notes) = restore("inside");
    assert!(count == 25 || notes.contains("restored only up to"), "{count}: {notes}");
    assert!(count >= 20 && notes.contains("sequences 21 to 25"), "{count}: {notes}");
    let (count, notes) = restore("gap");
    assert!(count == 20 && notes.contains("sequences 21 to 30"), "{count}: {notes}");
    let hint = format!("--run {}", later["run"].as_str().unwrap());
    assert!(
        notes.contains("restored only up to") && notes.contains(&hint),
        "{notes}"
    );
    let (count, notes) = restore("holes");
    assert!(
        count == 2 && notes.contains("1 of the sequences 2 to 3"),
        "{count}: {notes}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_run_survives_a_later_full_run() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    shell.ok("stream create orders");
    shell.publish("orders", 20);
    shell.ok(RUN);
    shell.publish("orders", 10);
    let time = now();
    shell.ok("stream purge orders --keep 15 --yes");
    shell.ok(&format!("{RUN} --full"));
    let (_, notes) = shell.exits(0, &format!("backup restore orders --from vault --as copy --at {time}"));
    assert_eq!(shell.messages("copy").len(), 20);
    assert!(notes.contains("restored only up to"), "{notes}");
}
