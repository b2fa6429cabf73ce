//! Frequent runs do not make a backup more expensive.

use std::time::SystemTime;

use super::{Shell, start_node};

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
