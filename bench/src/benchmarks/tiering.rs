//! Tiered storage on three nodes, with an object store that delays every request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use mainstem_client::Client;
use mainstem_client::proto::{GetBySequence, get_request::By};
use mainstem_client::{Message, Start};
use mainstem_harness::bucket::{self, Bucket, Fault};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::compare::{Rounds, RunResult};
use crate::lab::{BASELINE, Lab, MAINSTEM};
use crate::mainstem::{STREAM, Server, node_name};
use crate::payload::Payloads;
use crate::process::disk_held_bytes;
use crate::report::{Baseline, Goal, Row, Rows};

const NODES: usize = 3;
const STORE_LATENCY: Duration = Duration::from_millis(30);
pub(super) const MESSAGE_BYTES: usize = 1_024;
pub(super) const MESSAGES_PER_MIB: u64 = 1_024;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A shard keeps less than a full segment beyond its local limit.
const SEGMENT_MIB: u64 = 8;
const UNTIERED: &str = "untiered";
const NO_TIER: &str = "no-tier";
/// The tiered stream whose publish latency is measured.
const LIVE: &str = "live";

/// The time within which an idle node flushes its WAL. Replaying the WAL would otherwise dominate a restart.
const WAL_FLUSH_TIME: Duration = Duration::from_secs(22);

/// A bucket that is served until this value is dropped.
pub(super) struct Store {
    pub bucket: Bucket,
    environment: Vec<(&'static str, String)>,
    /// The number of requests for segments.
    requests: Arc<AtomicU64>,
    is_down: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

impl Store {
    pub async fn start() -> Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let environment = bucket::environment(listener.local_addr()?);
        let (requests, is_down) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (counter, outage) = (requests.clone(), is_down.clone());
        let bucket = Bucket::default();
        let serve = bucket.clone().serve(listener, move |_, key| {
            counter.fetch_add(key.contains("/0000000").into(), Ordering::Relaxed);
            (STORE_LATENCY, outage.load(Ordering::Relaxed).then_some(Fault::Rejected))
        });
        Ok(Arc::new(Self {
            bucket,
            environment,
            requests,
            is_down,
            _task: AbortOnDropHandle::new(tokio::spawn(serve)),
        }))
    }
}

/// A cluster with a tier and the stream [`STREAM`].
pub(super) struct Tiered {
    pub server: Server,
    pub store: Arc<Store>,
    local_mib: Option<u64>,
}

impl Tiered {
    async fn start(lab: &Lab, local_mib: Option<u64>) -> Result<Self> {
        Self::start_with(lab, Store::start().await?, NODES, local_mib).await
    }

    pub async fn start_with(lab: &Lab, store: Arc<Store>, nodes: usize, local_mib: Option<u64>) -> Result<Self> {
        let mut lab = lab.clone();
        lab.node_env.clone_from(&store.environment);
        let server = Server::with_stream(&lab, nodes).await?;
        server
            .command(&lab, &["cluster", "tier", "set", bucket::LOCATION])
            .await?;
        let limit = local_mib.map_or("none".to_owned(), |mib| format!("{mib}MiB"));
        server
            .command(&lab, &["stream", "edit", STREAM, "--yes", "--local-bytes", &limit])
            .await?;
        Ok(Self {
            server,
            store,
            local_mib,
        })
    }

    /// Runs `work`, and returns the peak disk space and memory of a node in that time, in MiB.
    pub async fn peaks_during(&self, work: impl Future<Output = Result<()>>) -> Result<(f64, f64)> {
        let (mut disk, mut memory) = (0, 0);
        let mut work = Box::pin(work);
        loop {
            let done = tokio::time::timeout(POLL_INTERVAL, &mut work).await.ok().transpose()?;
            for node in self.server.nodes() {
                disk = disk.max(disk_held_bytes(&node.data_dir())? >> 20);
                memory = memory.max(node.process().resident_bytes()? >> 20);
            }
            if done.is_some() {
                return Ok((disk as f64, memory as f64));
            }
        }
    }

    async fn wait_for_uploads(&self) -> Result<()> {
        let client = Client::connect(self.server.nodes()[0].client_address().unwrap_or_default()).await?;
        let limit = self.local_mib.map_or(u64::MAX, |mib| (mib + SEGMENT_MIB) << 20);
        while client
            .get_stream(STREAM)
            .await?
            .shards
            .iter()
            .any(|shard| shard.bytes - shard.offloaded_bytes > limit)
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Publishes from one publisher, and waits for the uploads.
    pub async fn fill(&self, mib: u64) -> Result<()> {
        self.server
            .fill(STREAM, MESSAGE_BYTES, mib * MESSAGES_PER_MIB, 1)
            .await?;
        self.wait_for_uploads().await
    }

    async fn get(&self, node: usize, sequence: u64) -> Result<()> {
        let by = By::Sequence(GetBySequence { shard: 0, sequence });
        let (message, _) = self.server.client_of(node).await?.get(STREAM, by).await?;
        ensure!(
            message.sequence == sequence && message.payload.len() == MESSAGE_BYTES,
            "message {sequence} differs"
        );
        Ok(())
    }

    /// Returns the p99 latency of sequential publishes, in milliseconds.
    async fn publish_p99(&self, duration: Duration) -> Result<f64> {
        let (publisher, mut times) = (self.server.publisher(LIVE).await?, Histogram::<u64>::new(3)?);
        let (message, begin) = (Message::new(LIVE, vec![0; MESSAGE_BYTES]), Instant::now());
        while begin.elapsed() < duration {
            let sent = Instant::now();
            publisher.publish(&message).await?.await?;
            times.record(u64::try_from(sent.elapsed().as_micros())?)?;
        }
        Ok(times.value_at_quantile(0.99) as f64 / 1e3)
    }
}

pub(super) fn rows(lab: &Lab, name: &str) -> Rows {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("replicas", NODES);
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition(
        "store",
        format!("in memory, without TLS, {STORE_LATENCY:?} per request"),
    );
    rows
}

fn stream_mib(lab: &Lab) -> u64 {
    if lab.quick { 32 } else { 512 }
}

pub async fn publishing(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rounds = Rounds::default();
    for (system, local_mib) in [(MAINSTEM, Some(SEGMENT_MIB)), (UNTIERED, None)] {
        rounds.add(system, move |_| async move {
            let tiered = Tiered::start(lab, local_mib).await?;
            timed_fill(lab, &tiered.server, tiered.wait_for_uploads()).await
        });
    }
    for (build, lab) in lab.builds() {
        rounds.add(if build == MAINSTEM { NO_TIER } else { build }, move |_| async move {
            timed_fill(lab, &Server::with_stream(lab, NODES).await?, async { Ok(()) }).await
        });
    }
    let (outcome, mut rows) = (rounds.run(lab, "msg/s").await?, rows(lab, name));
    outcome.push(&mut rows, name, UNTIERED, Some(Goal::RatioAtLeast(0.75)), None);
    outcome.push_metric_of(&mut rows, name, "offloaded", "msg/s", [MAINSTEM, UNTIERED]);
    rows.note("includes the time from the last ack to the last upload");
    outcome.push_cpu(&mut rows, name, UNTIERED);
    let row = format!("{name}/{UNTIERED}");
    outcome.push_cpu_of(&mut rows, &row, UNTIERED, NO_TIER);
    rows.target(Goal::RatioAtMost(1.03), None);
    outcome.push_baseline_of(&mut rows, &row, UNTIERED, BASELINE);
    Ok(rows.done())
}

async fn timed_fill(lab: &Lab, server: &Server, uploads: impl Future<Output = Result<()>>) -> Result<RunResult> {
    let (messages, begin, cpu) = (stream_mib(lab) * MESSAGES_PER_MIB, Instant::now(), server.cpu());
    let rate = || messages as f64 / begin.elapsed().as_secs_f64();
    server.fill(STREAM, MESSAGE_BYTES, messages, 2).await?;
    let result = RunResult::new(rate());
    uploads.await?;
    result
        .with_metric("offloaded", rate())
        .with_cpu(vec![cpu, server.cpu()], messages)
}

pub async fn reading(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    const GETS: u64 = 20;
    let (tiered, payloads) = (Tiered::start(lab, Some(1)).await?, Payloads::new(MESSAGE_BYTES, 0));
    let (server, messages) = (&tiered.server, stream_mib(lab) * MESSAGES_PER_MIB);
    tiered.fill(stream_mib(lab)).await?;
    // The last, partial segment must not be counted.
    sleep(Duration::from_secs(2)).await;
    tiered.store.requests.store(0, Ordering::Relaxed);
    for n in 0..GETS {
        tiered.get(0, 1 + n * messages / 2 / GETS).await?;
    }
    let requests = tiered.store.requests.load(Ordering::Relaxed) as f64 / GETS as f64;

    server
        .command(
            lab,
            &["stream", "create", LIVE, "--replicas", "3", "--local-bytes", "256KiB"],
        )
        .await?;
    server
        .command(lab, &["stream", "create", UNTIERED, "--replicas", "3"])
        .await?;
    server.fill(UNTIERED, MESSAGE_BYTES, messages / 4, 1).await?;
    let [mut rates, mut usual, mut replay, mut local_replay, mut outage]: [Vec<f64>; 5] = Default::default();
    for _ in 0..lab.rounds {
        // The stream is much larger than a node's cache, so every replay is cold.
        rates.push(server.read(&payloads, messages).await? / MESSAGES_PER_MIB as f64);
        usual.push(tiered.publish_p99(lab.measure).await?);
        tiered.store.is_down.store(true, Ordering::Relaxed);
        outage.push(tiered.publish_p99(lab.measure).await?);
        tiered.store.is_down.store(false, Ordering::Relaxed);
        for (stream, values) in [(STREAM, &mut replay), (UNTIERED, &mut local_replay)] {
            let replays = AbortOnDropHandle::new(tokio::spawn(replay_forever(server.client().await?, stream)));
            values.push(tiered.publish_p99(lab.measure).await?);
            ensure!(!replays.is_finished(), "the replay has failed: {:?}", replays.await?);
        }
    }
    let mut rows = rows(lab, name);
    rows.push(name, "MiB/s", &rates, None, Some(Goal::ValueAtLeast(100.0)), None);
    rows.push(
        &format!("{name}/get"),
        "requests",
        &[requests],
        None,
        Some(Goal::ValueAtMost(1.0)),
        None,
    );
    for (suffix, values) in [("replay", replay), ("outage", outage)] {
        let against = Baseline {
            name: "without",
            rounds: &usual,
        };
        rows.push(
            &format!("{name}/{suffix}/p99"),
            "ms",
            &values,
            Some(against),
            Some(Goal::RatioAtMost(2.0)),
            None,
        );
    }
    rows.push(
        &format!("{name}/local-replay/p99"),
        "ms",
        &local_replay,
        None,
        None,
        None,
    );
    Ok(rows.done())
}

async fn replay_forever(client: mainstem_client::Client, stream: &str) -> Result<()> {
    loop {
        let mut reader = client
            .reader(stream)
            .from(Start::Beginning)
            .stop_at_tail()
            .open()
            .await?;
        while reader.next_batch().await?.is_some() {}
    }
}

pub async fn ingesting(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (tenth_mib, local_mib) = if lab.quick { (16, 4) } else { (1_024, 256) };
    let (mut tiered, mut rows) = (Tiered::start(lab, Some(local_mib)).await?, rows(lab, name));
    tiered.fill(local_mib + tenth_mib).await?;
    let before = restarts(lab, &mut tiered).await?;

    let begin = Instant::now();
    let (disk, memory) = tiered.peaks_during(tiered.fill(9 * tenth_mib)).await?;
    let rate = (9 * tenth_mib) as f64 / begin.elapsed().as_secs_f64();
    let after = restarts(lab, &mut tiered).await?;

    rows.push(name, "MiB/s", &[rate], None, None, None);
    for (suffix, unit, value, limit) in [
        ("disk", "MiB", disk, 1_536.0),
        ("memory", "MiB", memory, 512.0),
        ("replace", "s", replace_node(lab, &mut tiered).await?, 15.0),
    ] {
        rows.push(
            &format!("{name}/{suffix}"),
            unit,
            &[value],
            None,
            Some(Goal::ValueBelow(limit)),
            None,
        );
    }
    for (at, (suffix, unit)) in [("restart", "s"), ("restart/memory", "MiB")].into_iter().enumerate() {
        let against = Baseline {
            name: "a tenth",
            rounds: &before[at],
        };
        rows.push(
            &format!("{name}/{suffix}"),
            unit,
            &after[at],
            Some(against),
            Some(Goal::RatioAtMost(1.5)),
            None,
        );
    }
    Ok(rows.done())
}

/// Kills each node in turn. Returns the seconds until it is ready, and its memory after it has served an offloaded message.
async fn restarts(lab: &Lab, tiered: &mut Tiered) -> Result<[Vec<f64>; 2]> {
    sleep(if lab.quick { Duration::ZERO } else { WAL_FLUSH_TIME }).await;
    let (mut seconds, mut memory) = (Vec::new(), Vec::new());
    for node in (0..NODES).cycle().take(NODES * lab.rounds) {
        tiered.server.kill(node)?;
        seconds.push(tiered.server.restart(node).await?.as_secs_f64());
        tiered.get(node, 1).await?;
        memory.push((tiered.server.nodes()[node].process().resident_bytes()? >> 20) as f64);
        tiered.server.healthy().await?;
    }
    Ok([seconds, memory])
}

/// Deletes a node's data. Returns the seconds from its removal until its successor has a voting replica.
async fn replace_node(lab: &Lab, tiered: &mut Tiered) -> Result<f64> {
    let (server, node) = (&mut tiered.server, NODES - 1);
    let client = server.client_of(0).await?;
    let old = Vec::from_iter(client.nodes(false).await?.iter().map(|node| node.node_id));
    server.kill(node)?;
    std::fs::remove_dir_all(server.nodes()[node].data_dir())?;
    let begin = Instant::now();
    server
        .command(lab, &["node", "remove", &node_name(node), "--force", "--yes"])
        .await?;
    server.restart(node).await?;
    loop {
        let groups = client.cluster_report(Some(STREAM), Vec::new()).await?.groups;
        if groups
            .iter()
            .flat_map(|group| &group.replicas)
            .any(|replica| replica.voter && !old.contains(&replica.node_id))
        {
            tiered.get(node, 1).await?;
            return Ok(begin.elapsed().as_secs_f64());
        }
        sleep(POLL_INTERVAL).await;
    }
}
