//! Random fault schedules under load.
//!
//! No acknowledged message may be lost, duplicated or reordered, no read may be stale, and consumers must keep their
//! guarantees. After the faults end, the cluster must recover automatically.
//!
//! `ROUNDS` and `SEED` are read from the environment. Each round prints its seed, and `ROUNDS=1 SEED=<seed>` repeats
//! it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem::wire::v1;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::kafka::{self, KafkaLoad};
use super::replace::{Victims, replace, wait_for_recovery};
use super::schedule::{Schedule, Step};
use super::verify;
use super::workers::Workers;
use crate::harness::crowd::CONTENDED;
use crate::harness::net::Link;
use crate::harness::{Api, Cluster, Crowd, History, Options, TIMEOUT, damage, seed, setting};
use crate::nats::ledger::Ledger;
use crate::nats::with_listener;

fn spec(name: &str, replicas: u32, shards: u32, dedicated: bool) -> v1::StreamSpec {
    v1::StreamSpec {
        name: name.into(),
        replicas,
        shards,
        dedicated,
        ..v1::StreamSpec::default()
    }
}

/// Creates the test streams: dedicated, pooled, two-shard and contended. If `single` is set, also creates an
/// unreplicated stream, which is safe only if no disk is destroyed.
pub async fn streams(cluster: &Cluster, single: bool) -> Vec<v1::Stream> {
    let api = cluster[0].api().await;
    let mut streams = Vec::new();
    for spec in [
        spec("own", 3, 1, true),
        spec("pooled", 3, 1, false),
        spec("wide", 3, 2, false),
        spec(CONTENDED, 3, 1, true),
        spec("single", 1, 1, false),
    ]
    .into_iter()
    .filter(|spec| single || spec.replicas > 1)
    {
        let begun = Instant::now();
        streams.push(loop {
            match api.create(spec.clone()).await {
                Ok(stream) => break stream,
                Err(e) => assert!(
                    e.retry != "cannot_work" && begun.elapsed() < TIMEOUT,
                    "{e:?}, {:?}, {}",
                    api.stream(&spec.name).await,
                    cluster[0].log()
                ),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        });
    }
    streams
}

pub fn name_of(stream: &v1::Stream) -> String {
    stream.spec.as_ref().unwrap().name.clone()
}

async fn step_down(cluster: &mut Cluster, stream: &str) -> String {
    let Some(at) = cluster.awake().first().copied() else {
        return "no node is running".into();
    };
    let shard = v1::ShardAddress {
        namespace: String::new(),
        stream: stream.into(),
        index: 0,
    };
    let order = v1::StepDownRequest {
        target: Some(v1::step_down_request::Target::Shard(shard)),
        to_node: String::new(),
    };
    let asked = async {
        let api = Api::connect(&cluster[at].client_addr()).await.ok()?;
        Some(api.cluster().step_down(order).await)
    };
    match tokio::time::timeout(Duration::from_secs(3), asked).await {
        Ok(Some(Ok(done))) => {
            let done = done.into_inner();
            format!("node {} to node {}", done.from_node - 1, done.to_node - 1)
        }
        Ok(Some(Err(e))) => e.message().to_string(),
        Ok(None) | Err(_) => "no response".into(),
    }
}

/// Executes one step and describes its result.
async fn execute(
    cluster: &mut Cluster,
    step: &Step,
    streams: &[v1::Stream],
    victims: &mut Victims,
    rng: &mut StdRng,
) -> String {
    // A node with a corrupt disk may already have exited.
    if let Step::Kill(i) | Step::Pause(i) | Step::SlowDisk(i, _) | Step::ClockJump(i, _) = step {
        cluster[*i].ended().await;
        if !cluster[*i].is_running() {
            return "the node has already exited".into();
        }
    }
    match step {
        Step::Kill(i) => cluster.kill(*i).await,
        Step::PowerFail(which) => {
            let mut hit = Vec::new();
            for &i in which {
                cluster[i].ended().await;
                if cluster[i].is_running() {
                    hit.push(i);
                }
            }
            cluster.power_fail(&hit, rng.random::<u32>().into()).await;
        }
        Step::Start(i) => cluster[*i].launch(),
        Step::Pause(i) => cluster.pause(*i),
        Step::Resume(i) => cluster.resume(*i),
        Step::Isolate(i, how) => cluster.isolate(*i, *how),
        Step::Partition(groups, how) => {
            let groups: Vec<&[usize]> = groups.iter().map(Vec::as_slice).collect();
            cluster.partition(&groups, *how);
        }
        Step::Cut(from, to) => cluster.cut(*from, *to),
        Step::Degrade(from, to, delay, loss) => {
            let link = Link {
                delay: *delay,
                loss: *loss,
                ..Link::default()
            };
            cluster.link(*from, *to, link);
        }
        Step::Reconnect => cluster.reconnect(),
        Step::SlowDisk(i, by) => cluster.slow_disk(*i, *by),
        Step::ClockJump(i, by) => cluster.clock_jump(*i, *by),
        Step::Flip(i, part) => {
            let data = stopped(cluster, *i).await;
            return victims.hit(*i, &data, damage::flip_bit(&data, *part, rng));
        }
        Step::Truncate(i, part) => {
            let data = stopped(cluster, *i).await;
            return victims.hit(*i, &data, damage::truncate(&data, *part, rng));
        }
        Step::Wipe(i) => {
            stopped(cluster, *i).await;
            cluster.wipe(*i);
            victims.wiped(*i);
        }
        Step::StepDown(n) => {
            let stream = name_of(&streams[n % streams.len()]);
            return format!("{stream}: {}", step_down(cluster, &stream).await);
        }
    }
    String::new()
}

/// Kills a node if it is running, and returns its data directory.
async fn stopped(cluster: &mut Cluster, i: usize) -> std::path::PathBuf {
    cluster[i].ended().await;
    if cluster[i].is_running() {
        cluster.kill(i).await;
    }
    cluster[i].data().to_path_buf()
}

/// Ends all faults, and returns the nodes that must be replaced.
async fn heal_faults(cluster: &mut Cluster, victims: &Victims, seed: u64) -> Vec<usize> {
    cluster.reconnect();
    for i in 0..cluster.nodes.len() {
        let node = &mut cluster[i];
        node.ended().await;
        if !node.is_running() {
            node.launch();
        } else if node.is_paused() {
            node.resume();
        }
    }
    let mut lost = Vec::new();
    for i in 0..cluster.nodes.len() {
        if victims.needs_replacement(i) && cluster.is_join_rejected(i).await {
            lost.push(i);
            continue;
        }
        let node = &mut cluster[i];
        match node.try_ready().await {
            Ok(()) => {
                node.faults("sync-delay-us 0");
                node.faults("clock-offset-us 0");
            }
            Err(status) if victims.may_end(i, status) => {
                println!("node {i} does not start, {status}: {}", node.last_error());
                if victims.needs_replacement(i) {
                    lost.push(i)
                } else {
                    // Restart it as a supervisor would. The caller waits for recovery.
                    node.launch()
                }
            }
            Err(status) => panic!("SEED={seed}: node {i} does not start, {status}\n{}", node.log()),
        }
    }
    lost
}

pub async fn run(seed: u64) {
    let schedule = Schedule::random(seed);
    let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed);
    let mut victims = Victims::new(&schedule.victims);
    let begun = Instant::now();
    let options = if seed.is_multiple_of(2) {
        Options::powered().with_payload_files()
    } else {
        Options::powered()
    };
    let mut cluster = Cluster::networked(
        schedule.nodes,
        with_listener(options).flag("--kafka-listen", "127.0.0.1:0"),
    )
    .await;
    let streams = streams(&cluster, schedule.victims.is_empty()).await;
    let names: Vec<String> = streams.iter().map(name_of).collect();
    let kafka = KafkaLoad::start(&cluster).await;
    let workers = Workers::start(&cluster.addresses()).await;
    let ledger = Ledger::start(&cluster).await;
    let history = Arc::new(History::default());
    let crowd = Crowd::start(&history, &cluster.addresses(), &streams, rng.random());
    println!(
        "SEED={seed}: {} nodes, ready after {:.1?}",
        schedule.nodes,
        begun.elapsed()
    );
    history.wait_acked(50).await;
    for (step, pause) in &schedule.steps {
        let at = begun.elapsed();
        let acked = history.acked_batches();
        let outcome = execute(&mut cluster, step, &streams, &mut victims, &mut rng).await;
        println!(
            "SEED={seed} {:6.2} s, {acked} acked: {step:?} {outcome}",
            at.as_secs_f64()
        );
        tokio::time::sleep(*pause).await;
        for i in 0..cluster.nodes.len() {
            let node = &mut cluster[i];
            let Some(status) = node.ended().await else { continue };
            // The node exited on its own.
            assert!(
                victims.may_end(i, status),
                "SEED={seed}: node {i} exited unexpectedly, {status}\n{}",
                node.log()
            );
            println!("node {i} exited, {status}: {}", node.last_error());
        }
    }
    let acked = history.acked_batches();
    println!(
        "SEED={seed} {:6.2} s, {acked} acked: ending all faults",
        begun.elapsed().as_secs_f64()
    );
    for i in heal_faults(&mut cluster, &victims, seed).await {
        replace(&mut cluster, i).await;
    }
    let well = wait_for_recovery(&mut cluster, &victims).await;
    well.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong}"));
    // Publishing must resume.
    history.wait_acked(history.acked_batches() + 100).await;
    let counts = crowd.stop().await;
    // Make sure that each kind of check was exercised.
    for what in ["read to the tail", "last message read", "expectation held"] {
        assert!(counts.of(what) > 0, "SEED={seed}: never {what}: {counts}");
    }
    kafka.finish().await;
    let consumed = workers.finish(cluster.addresses(), seed).await;
    ledger.verify(&mut cluster).await;
    let mended = begun.elapsed();
    let tally = verify::at_every_node(&cluster, &history, &names)
        .await
        .unwrap_or_else(|wrong| {
            panic!("SEED={seed}: {wrong:#?}\n{counts}");
        });
    if !schedule.victims.is_empty() {
        // A node finds corruption only in data that it reads, and the disks are compared for all streams.
        for i in (0..cluster.nodes.len()).filter(|i| cluster[*i].was_launched()) {
            for stream in ["jobs", kafka::NAME, crate::nats::ledger::STREAM] {
                verify::read_all(&cluster, i, stream).await;
            }
        }
        // Readers avoid a replica after its first damaged batch, so they may not find all of them.
        let awake = cluster.awake()[0];
        println!("{}", cluster[awake].cli_output("cluster verify"));
        // Wait for the repair of any corruption that has just been found.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let well = wait_for_recovery(&mut cluster, &victims).await;
        well.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong}"));
    }
    for node in cluster.nodes.iter_mut().filter(|node| node.was_launched()) {
        node.faults("audit");
        node.term();
    }
    for node in cluster.nodes.iter_mut().filter(|node| node.was_launched()) {
        let status = node.wait_exit().await;
        assert!(status.success(), "SEED={seed}: {status}\n{}", node.log());
    }
    let compared = verify::on_disk(&mut cluster).unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}"));
    println!(
        "SEED={seed} {:6.2} s, healthy after {:.2} s: {tally:?}, {compared} pairs of batches on disk, {consumed} \
         messages consumed\nSEED={seed}: {counts}",
        begun.elapsed().as_secs_f64(),
        mended.as_secs_f64(),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn random_schedules() {
    let (rounds, seed) = (setting("ROUNDS", 1), seed("random_schedules"));
    for round in 0..rounds {
        run(seed + round).await;
        println!("round {}/{rounds} passed", round + 1);
    }
}
