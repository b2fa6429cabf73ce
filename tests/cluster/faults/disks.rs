//! Wiped, rolled-back and corrupt disks. Such a node must not rejoin under its old identity, and the cluster must lose
//! no data.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::random::{name_of, streams};
use super::replace::{Victims, replace, wait_for_recovery};
use super::verify;
use crate::harness::damage::{Part, flip_bit, remove_parity};
use crate::harness::{Cluster, Crowd, History, Options, copy_dir, files, seed, until};

/// A three-node cluster under publish load.
struct LoadedCluster {
    seed: u64,
    rng: StdRng,
    cluster: Cluster,
    names: Vec<String>,
    history: Arc<History>,
    crowd: Crowd,
}

impl LoadedCluster {
    async fn start(seed: u64) -> Self {
        Self::with(seed, Options::plain()).await
    }

    async fn with(seed: u64, options: Options) -> Self {
        let cluster = Cluster::networked(3, options).await;
        let streams = streams(&cluster, false).await;
        let names = streams.iter().map(name_of).collect();
        let history = Arc::new(History::default());
        let crowd = Crowd::start(&history, &cluster.addresses(), &streams, seed);
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            cluster,
            names,
            history,
            crowd,
        }
    }

    /// Waits until `batches` more batches are acknowledged.
    async fn wait_for_progress(&self, batches: u64) {
        self.history.wait_acked(self.history.acked_batches() + batches).await;
    }

    /// Overwrites parts of a running node's state tables, which no repair of a batch can restore.
    fn corrupt_tables(&self, victim: usize) {
        let mut tables = files(&self.cluster[victim].data().join("state"));
        tables.retain(|file| file.extension().is_some_and(|end| end == "sst"));
        for table in tables
            .iter()
            .flat_map(|table| std::fs::File::options().write(true).open(table))
        {
            for at in (0..table.metadata().unwrap().len()).step_by(1_000) {
                table.write_all_at(b"damage", at).unwrap();
            }
        }
        remove_parity(self.cluster[victim].data());
    }

    /// Stops the clients and checks their history against every node.
    async fn verified(self) -> Cluster {
        let counts = self.crowd.stop().await;
        let tally = verify::at_every_node(&self.cluster, &self.history, &self.names).await;
        let tally = tally.unwrap_or_else(|wrong| panic!("SEED={}: {wrong:#?}\n{counts}", self.seed));
        println!("{tally:?}\n{counts}");
        self.cluster
    }
}

/// Starts node 1 on a disk that `prepare` has made unusable, and expects it to be rejected with `words` in its log.
/// Then replaces the node and checks that no acknowledged message was lost.
async fn assert_rejected_then_replace(seed: u64, prepare: impl AsyncFnOnce(&mut LoadedCluster), words: &[&str]) {
    const VICTIM: usize = 1;
    let mut busy = LoadedCluster::start(seed).await;
    busy.wait_for_progress(100).await;
    prepare(&mut busy).await;
    // Repeated restarts must not make the disk appear newer.
    for _ in 0..3 {
        let node = &mut busy.cluster[VICTIM];
        node.launch();
        until("the log explains the rejection", async || node.has_logged(words)).await;
        println!("{}", node.last_error());
        if node.ended().await.is_none() {
            node.kill9().await;
        }
    }
    // The cluster stays available without the node.
    busy.wait_for_progress(200).await;
    replace(&mut busy.cluster, VICTIM).await;
    let well = wait_for_recovery(&mut busy.cluster, &Victims::default()).await;
    well.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong}"));
    busy.verified().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_disk_cannot_rejoin_as_the_old_node() {
    let seed = seed("wiped_disk_cannot_rejoin_as_the_old_node");
    let prepare = async |busy: &mut LoadedCluster| {
        busy.cluster.kill(1).await;
        busy.cluster.wipe(1);
        busy.wait_for_progress(100).await;
    };
    assert_rejected_then_replace(seed, prepare, &["is already named \"node-2\""]).await;
}

/// Restores a copy of the disk that was taken `starts` restarts earlier.
async fn restore_older_disk(starts: usize) {
    let seed = seed("restore_older_disk");
    let prepare = async |busy: &mut LoadedCluster| {
        busy.cluster.kill(1).await;
        let (data, older) = (
            busy.cluster[1].data().to_path_buf(),
            busy.cluster[1].place().join("older"),
        );
        copy_dir(&data, &older);
        for _ in 0..starts {
            busy.cluster[1].restart().await;
            busy.cluster.wait().healthy().await;
            busy.wait_for_progress(200).await;
            busy.cluster.kill(1).await;
        }
        std::fs::remove_dir_all(&data).unwrap();
        std::fs::rename(&older, &data).unwrap();
    };
    assert_rejected_then_replace(seed, prepare, &["an older copy of"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_from_previous_start_is_rejected() {
    restore_older_disk(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_from_two_starts_ago_is_rejected() {
    restore_older_disk(2).await;
}

/// A node with a corrupt log or state quarantines its data and is rebuilt from the other nodes automatically.
async fn assert_rebuilt(part: Part, options: Options) {
    const VICTIM: usize = 1;
    let seed = seed("assert_rebuilt");
    let mut busy = LoadedCluster::with(seed, options).await;
    busy.wait_for_progress(300).await;
    busy.cluster.kill(VICTIM).await;
    busy.wait_for_progress(100).await;
    let words = "the previous data was quarantined";
    // Retry, because startup does not read every bit.
    for attempt in 0.. {
        assert!(attempt < 20, "SEED={seed}: startup never detected the corruption");
        let data = busy.cluster[VICTIM].data().to_path_buf();
        for _ in 0..8 {
            println!("{:?}", flip_bit(&data, part, &mut busy.rng));
        }
        remove_parity(&data);
        busy.cluster[VICTIM].restart().await;
        if busy.cluster[VICTIM].has_logged(&[words]) {
            break;
        }
        busy.cluster.kill(VICTIM).await;
    }
    busy.cluster.wait().healthy().await;
    busy.wait_for_progress(100).await;
    let mut cluster = busy.verified().await;
    let info = cluster[0].api().await.stream("own").await.unwrap();
    assert_eq!(info.spec.unwrap().replicas, 3);
    // The node keeps its new identity across a restart.
    cluster.kill(VICTIM).await;
    cluster[VICTIM].restart().await;
    cluster.wait().healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_corrupt_log_is_rebuilt() {
    assert_rebuilt(Part::Log, Options::plain()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_corrupt_state_is_rebuilt() {
    assert_rebuilt(Part::State, Options::plain()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_corrupt_payload_file_is_rebuilt() {
    // Without flushes the entries stay in the log, whose bodies are verified at startup.
    let options = Options::plain()
        .flag("--storage-payload-min", "0")
        .flag("--storage-flush-interval", "1h");
    assert_rebuilt(Part::Payload, options.flag("--storage-min-blob", "256")).await;
}

/// A rebuild needs space for both the quarantined data and the new copy. Without it, the node must not ask the cluster
/// to remove its identity.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_node_without_space_keeps_its_identity() {
    const VICTIM: usize = 1;
    let mut busy = LoadedCluster::start(seed("corrupt_node_without_space_keeps_its_identity")).await;
    busy.wait_for_progress(100).await;
    busy.cluster.kill(VICTIM).await;
    let node = &mut busy.cluster[VICTIM];
    std::fs::remove_file(node.data().join("witness")).unwrap();
    let flags = node.options.flags.clone();
    node.options = node.options.clone().flag("--storage-min-free", "1TiB");
    node.launch();
    assert_eq!(node.wait_exit().await.code(), Some(6), "{}", node.log());
    assert!(node.has_logged(&["bytes must be free"]), "{}", node.log());
    assert!(!node.has_logged(&["Asking the cluster"]), "{}", node.log());
    node.options.flags = flags;
    node.restart().await;
    assert!(
        node.has_logged(&["the previous data was quarantined"]),
        "{}",
        node.log()
    );
    busy.cluster.wait().healthy().await;
    busy.verified().await;
}

/// A restart cannot help, and without the hints file the node cannot identify itself.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_hints_file_exits_with_the_corruption_code() {
    let mut cluster = crate::harness::Cluster::start(3, crate::harness::Options::plain()).await;
    cluster.wait().settled().await;
    cluster.kill(1).await;
    let node = &mut cluster[1];
    std::fs::write(node.data().join("cluster"), "mainstem-cluster 1\n").unwrap();
    remove_parity(node.data());
    node.launch();
    assert_eq!(node.wait_exit().await.code(), Some(6), "{}", node.log());
}

/// Damage to indexes and table metadata cannot be salvaged, so the node is rebuilt automatically.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_table_found_at_run_time_triggers_a_rebuild() {
    const VICTIM: usize = 1;
    let seed = seed("corrupt_table_found_at_run_time_triggers_a_rebuild");
    let mut busy = LoadedCluster::start(seed).await;
    busy.wait_for_progress(300).await;
    let found = ["damaged data found"];
    for attempt in 0.. {
        assert!(attempt < 20, "SEED={seed}: no verification detected the corruption");
        // Shut down cleanly, so that all data is flushed to files.
        busy.cluster[VICTIM].term();
        busy.cluster[VICTIM].wait_exit().await;
        busy.cluster[VICTIM].restart().await;
        busy.corrupt_tables(VICTIM);
        println!("{}", busy.cluster[VICTIM].cli_output("cluster verify"));
        if busy.cluster[VICTIM].has_logged(&found) {
            break;
        }
    }
    let node = &busy.cluster[VICTIM];
    until("the node restarts automatically", async || {
        node.has_logged(&["the previous data was quarantined"])
    })
    .await;
    busy.cluster.wait().healthy().await;
    busy.wait_for_progress(100).await;
    let mut cluster = busy.verified().await;
    for node in &mut cluster.nodes {
        node.term();
        node.wait_exit().await;
    }
    let compared = verify::on_disk(&mut cluster).unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}"));
    println!("{compared} pairs of batches on disk");
}

/// A corrupt node keeps running while a quorum depends on it, even across a restart. It is rebuilt once the quorum no
/// longer does.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_node_keeps_running_while_needed_for_quorum() {
    const VICTIM: usize = 1;
    const OFFLINE: usize = 2;
    let seed = seed("corrupt_node_keeps_running_while_needed_for_quorum");
    let mut busy = LoadedCluster::start(seed).await;
    busy.wait_for_progress(300).await;
    for i in [VICTIM, OFFLINE] {
        busy.cluster[i].term();
        busy.cluster[i].wait_exit().await;
    }
    mainstem::storage::record_damage(busy.cluster[VICTIM].data(), "a corrupt index record").unwrap();
    busy.cluster[VICTIM].restart().await;
    let refused = ["previous identity cannot be removed yet", "mainstem node remove node-"];
    until("the cluster rejects the rebuild", async || {
        busy.cluster[VICTIM].has_logged(&refused)
    })
    .await;
    assert!(busy.cluster[VICTIM].has_logged(&["starting with damaged data"]));
    busy.wait_for_progress(200).await;
    let aside = ["the previous data was quarantined"];
    assert!(!busy.cluster[VICTIM].has_logged(&aside));
    busy.cluster[OFFLINE].restart().await;
    until("it is rebuilt", async || busy.cluster[VICTIM].has_logged(&aside)).await;
    busy.cluster.wait().healthy().await;
    busy.wait_for_progress(100).await;
    busy.verified().await;
}

/// Data that exists only on the corrupt disk is never discarded automatically.
#[tokio::test(flavor = "multi_thread")]
async fn only_copy_is_never_discarded() {
    let seed = seed("only_copy_is_never_discarded");
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..5 {
        if restore_from_backup(&mut rng).await {
            return;
        }
    }
    panic!("SEED={seed}: the first start never detected the corruption");
}

/// Returns false if the node started despite the corruption. Its peers have then recorded that start and would reject
/// the backup.
async fn restore_from_backup(rng: &mut StdRng) -> bool {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    streams(&cluster, true).await;
    let victim = cluster.wait().leader("single").await;
    cluster.kill(victim).await;
    let data = cluster[victim].data().to_path_buf();
    let copy = cluster[victim].place().join("copy");
    copy_dir(&data, &copy);
    let words = "previous identity cannot be removed yet";
    for _ in 0..32 {
        println!("{:?}", flip_bit(&data, Part::Log, rng));
    }
    remove_parity(&data);
    cluster[victim].launch();
    let node = &mut cluster[victim];
    let mut refused = false;
    until("the node starts or is rejected", async || {
        refused = node.has_logged(&[words]);
        refused || node.has_logged(&["ready client="])
    })
    .await;
    node.kill9().await;
    if !refused {
        return false;
    }
    // The cluster has not removed the node, so a restored backup works.
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    cluster[victim].restart().await;
    cluster.wait().healthy().await;
    assert_eq!(cluster.wait().leader("single").await, victim);
    true
}
