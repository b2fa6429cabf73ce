//! Reads of one node's disk never return, while its writes succeed.

use super::{COUNT, filled_cluster, find, payload, publish};
use crate::harness::until;

#[tokio::test(flavor = "multi_thread")]
async fn hung_reads_continue_on_another_replica() {
    let mut cluster = filled_cluster(true).await;
    let leader = cluster.wait().leader("s").await;
    // Opening a FIFO blocks until it has a writer.
    let (file, _) = find(&cluster[leader], 5).remove(0);
    std::fs::remove_file(&file).unwrap();
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&file)
            .status()
            .unwrap()
            .success()
    );
    let api = cluster[leader].api().await;
    let started = std::time::Instant::now();
    let reads = async { tokio::join!(api.read_all("s"), api.get("s", 0, 5)) };
    let (all, one) = tokio::time::timeout(std::time::Duration::from_secs(14), reads)
        .await
        .expect("the reads hang");
    eprintln!("the reads took {:?}", started.elapsed());
    assert_eq!(all.unwrap()[4].record.payload, payload(5));
    one.unwrap();
    let other = &cluster[(leader + 1) % 3];
    until("health reports the node", async || {
        other.cli_output("cluster health").contains("disk_stalled")
    })
    .await;
    publish(&other.api().await, "s", COUNT + 1).await.unwrap();
}
