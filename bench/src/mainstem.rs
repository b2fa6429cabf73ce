//! Runs Mainstem as real server processes with default settings, and drives it with the Rust client.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;
use hdrhistogram::Histogram;
use mainstem_client::proto::{Limits, Placement, StreamSpec};
use mainstem_client::{Client, ClientConfig, Message, Publisher, Start};
use tokio::task::JoinSet;

use crate::cloud::Relay;
use crate::compare::RunResult;
use crate::lab::Lab;
use crate::load::{Meter, PublishLoad, System};
use crate::node::Node;
use crate::payload::{Payloads, Subjects};
use crate::process::{Exit, Process, free_ports};
use crate::variant::Variant;

/// The stream that most benchmarks use. By default it captures the subjects `s.0`, `s.1` and so on.
pub const STREAM: &str = "s";
pub const PUBLISHERS: usize = 2;
/// Number of messages between yields to other tasks. Sending to the publisher rarely blocks.
const YIELD_EVERY: u64 = 128;
/// Time allowed for a cluster to become healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A single node or a cluster.
pub struct Server {
    nodes: Vec<Node>,
    variant: Variant,
    _relays: Vec<Relay>,
}

impl Server {
    /// Starts a single node on an empty directory and waits until it is ready.
    pub async fn start(lab: &Lab, sync_ms: Option<u64>) -> Result<Self> {
        Self::start_with(lab, Vec::new(), sync_ms).await
    }

    /// Like [`start`](Self::start), with additional flags.
    pub async fn start_with(lab: &Lab, flags: Vec<String>, sync_ms: Option<u64>) -> Result<Self> {
        let mut node = Node::new(lab, flags, sync_ms)?;
        node.launch()?;
        node.ready().await?;
        Ok(Self {
            nodes: vec![node],
            _relays: Vec::new(),
            variant: lab.variant,
        })
    }

    /// Starts `nodes` nodes on empty directories and waits until the cluster is healthy. A remote [`Variant`] adds
    /// one node.
    pub async fn cluster(lab: &Lab, nodes: usize, sync_ms: Option<u64>) -> Result<Self> {
        if nodes == 1 && !lab.variant.remote {
            return Self::start(lab, sync_ms).await;
        }
        Self::cluster_with(lab, nodes, sync_ms, |_| Vec::new()).await
    }

    /// Like [`cluster`](Self::cluster), with additional flags for each node.
    pub async fn cluster_with(
        lab: &Lab,
        nodes: usize,
        sync_ms: Option<u64>,
        extra_flags: impl Fn(usize) -> Vec<String>,
    ) -> Result<Self> {
        // Use fixed ports, so that peers find a node at the same address after a restart.
        let ports = free_ports(2 * (nodes + usize::from(lab.variant.remote)))?;
        let listen = |port: u16| format!("127.0.0.1:{port}");
        let founder = listen(ports[1]);
        let relays = lab.relays(ports.chunks(2).map(|ports| ports[1]))?;
        let nodes = ports.chunks(2).enumerate().map(|(n, ports)| {
            let role = match n {
                0 => vec!["--bootstrap".to_owned()],
                _ => vec!["--join".to_owned(), founder.clone()],
            };
            let own = [
                ("--name", node_name(n)),
                ("--zone", zone_name(n)),
                ("--listen", listen(ports[0])),
                ("--peer-listen", listen(ports[1])),
            ];
            let relay = relays.get(n).map(|relay| ("--advertise-peer", listen(relay.port)));
            let own = own
                .into_iter()
                .chain(relay)
                .flat_map(|(flag, value)| [flag.to_owned(), value]);
            Node::new(
                lab,
                role.into_iter().chain(own).chain(extra_flags(n)).collect(),
                sync_ms,
            )
        });
        let mut server = Self {
            nodes: nodes.collect::<Result<_>>()?,
            _relays: relays,
            variant: lab.variant,
        };
        server.nodes[0].launch()?;
        server.nodes[0].ready().await?;
        for node in &mut server.nodes[1..] {
            node.launch()?;
        }
        for node in &mut server.nodes[1..] {
            node.ready().await?;
        }
        server.healthy().await?;
        Ok(server)
    }

    /// Starts a cluster and creates [`STREAM`] with `nodes` replicas.
    pub async fn with_stream(lab: &Lab, nodes: usize) -> Result<Self> {
        let server = Self::cluster(lab, nodes, None).await?;
        let spec = StreamSpec {
            name: STREAM.to_owned(),
            replicas: u32::try_from(nodes)?,
            ..StreamSpec::default()
        };
        server.create_as(spec).await?;
        Ok(server)
    }

    /// Starts one node per replica and creates the load's stream.
    async fn for_load(lab: &Lab, load: &PublishLoad) -> Result<Self> {
        let server = Self::cluster(lab, load.replicas as usize, load.sync_ms).await?;
        server
            .create_as(StreamSpec {
                name: STREAM.to_owned(),
                shards: load.shards,
                replicas: load.replicas,
                max_per_subject: load.max_per_subject,
                ..StreamSpec::default()
            })
            .await?;
        Ok(server)
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the process of the first node.
    pub fn process(&self) -> &Process {
        self.nodes[0].process()
    }

    /// Returns the total CPU time of all nodes.
    pub fn cpu(&self) -> Result<Duration> {
        self.nodes.iter().map(|node| node.process().cpu()).sum()
    }

    /// Returns the total bytes that the nodes have read from files.
    pub fn read_bytes(&self) -> Result<u64> {
        self.nodes.iter().map(|node| node.process().read_bytes()).sum()
    }

    /// Returns the index of the node without a replica, if the variant has such a node.
    pub fn relay(&self) -> Option<usize> {
        self.variant.remote.then_some(self.nodes.len() - 1)
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) -> Result<()> {
        self.nodes[node].kill()
    }

    /// Restarts a node on its directory and returns the time until it was ready.
    pub async fn restart(&mut self, node: usize) -> Result<Duration> {
        self.nodes[node].launch()?;
        // The fork is excluded, because its duration depends on the memory of this process.
        let begin = Instant::now();
        self.nodes[node].ready().await?;
        Ok(begin.elapsed())
    }

    /// Shuts a node down gracefully.
    pub async fn stop(&mut self, node: usize) -> Result<Exit> {
        self.nodes[node].terminate().await
    }

    /// Runs a CLI command against the cluster, through the [relay](Self::relay) if there is one.
    pub async fn command(&self, lab: &Lab, words: &[&str]) -> Result<()> {
        let nodes = &self.nodes[self.relay().unwrap_or(0)..];
        let addresses: Vec<&str> = nodes.iter().filter_map(Node::client_address).collect();
        let mut command = tokio::process::Command::new(&lab.mainstem);
        command.args(words).args(["--server", &addresses.join(",")]);
        if self.variant.remote {
            command.arg("--no-learn");
        }
        let output = command.kill_on_drop(true).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`mainstem {}`: {stderr}", words.join(" "));
        Ok(())
    }

    /// Shuts the first node down gracefully.
    pub async fn terminate(&mut self) -> Result<Exit> {
        self.nodes[0].terminate().await
    }

    /// Returns the data directory of the first node.
    pub fn data_dir(&self) -> PathBuf {
        self.nodes[0].data_dir()
    }

    /// Waits until all nodes are live, the cluster reports no problems, and the catalog has all its voters.
    pub async fn healthy(&self) -> Result<()> {
        let client = self.client().await?;
        let voters = [0, 1, 1, 3, 3][self.nodes.len().min(4)];
        let begin = Instant::now();
        loop {
            // Poll the report of the whole cluster.
            let report = client.cluster_report(None, Vec::new()).await?;
            let live = report.summary.unwrap_or_default().live_nodes as usize;
            let meta = report.meta.unwrap_or_default();
            let problem = match report.problems.first() {
                Some(problem) => problem.text.clone(),
                None if live < self.nodes.len() => format!("{live} nodes are live"),
                None if meta.voters < voters => format!("the catalog has {} voters", meta.voters),
                None => return Ok(()),
            };
            ensure!(
                begin.elapsed() < HEALTHY_TIMEOUT,
                "the cluster is not healthy after {HEALTHY_TIMEOUT:?}: {problem}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the index of the node that leads a single-shard stream.
    pub async fn leader(&self, stream: &str) -> Result<usize> {
        let client = self.client().await?;
        let begin = Instant::now();
        loop {
            let report = client.cluster_report(Some(stream), Vec::new()).await?;
            if let Some(id) = report.shards.first().and_then(|shard| shard.leader_node) {
                let nodes = client.nodes(false).await?;
                let name = nodes.iter().find(|node| node.node_id == id).map(|node| &node.name);
                let known = (0..self.nodes.len()).find(|n| Some(&node_name(*n)) == name);
                return known.with_context(|| format!("node {id} is not part of this cluster"));
            }
            ensure!(begin.elapsed() < HEALTHY_TIMEOUT, "{stream} has no leader");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Connects a new client.
    pub async fn client(&self) -> Result<Client> {
        let addresses: Vec<&str> = self.nodes.iter().filter_map(Node::client_address).collect();
        Client::connect(&addresses.join(","))
            .await
            .context("connecting to the server")
    }

    /// Connects a client that uses only this node.
    pub async fn client_of(&self, node: usize) -> Result<Client> {
        let mut config = ClientConfig::new(self.nodes[node].client_address());
        config.learn_nodes = false;
        let client = Client::new(config)?;
        client.server_info().await.context("connecting to the server")?;
        Ok(client)
    }

    /// Connects a client for reading or consuming, through the [relay](Self::relay) if there is one.
    pub async fn reading_client(&self) -> Result<Client> {
        match self.relay() {
            Some(node) => self.client_of(node).await,
            None => self.client().await,
        }
    }

    /// Opens a publisher on a new connection, with the variant's batch size.
    pub async fn publisher(&self, stream: &str) -> Result<Publisher> {
        let mut builder = self.client().await?.publisher(stream);
        if self.variant.single {
            // A full queue of the default size would take many seconds to drain.
            builder = builder.batch_messages(1).batch_bytes(4 << 10).memory_bytes(1 << 20);
        }
        Ok(builder.open().await?)
    }

    /// Creates a stream with one replica and otherwise default settings.
    pub async fn create(&self, name: &str, shards: u32, limits: Limits) -> Result<()> {
        self.create_as(StreamSpec {
            name: name.to_owned(),
            shards,
            limits: Some(limits),
            ..StreamSpec::default()
        })
        .await
    }

    /// Creates a stream that has no replica on the [relay](Self::relay).
    pub async fn create_as(&self, mut spec: StreamSpec) -> Result<()> {
        if let Some(relay) = self.relay() {
            spec.placement = Some(Placement {
                zones: (0..relay).map(zone_name).collect(),
                ..Placement::default()
            });
        }
        self.client()
            .await?
            .create_stream(spec)
            .await
            .context("creating the stream")?;
        Ok(())
    }

    /// Returns a stream's message and byte counts, summed over its shards.
    pub async fn stored(&self, stream: &str) -> Result<Stored> {
        let stream = self.client().await?.get_stream(stream).await?;
        Ok(Stored {
            messages: stream.shards.iter().map(|s| s.messages).sum(),
            written: stream.shards.iter().map(|s| s.tail.saturating_sub(1)).sum(),
            bytes: stream.shards.iter().map(|s| s.bytes).sum(),
        })
    }

    /// Publishes `messages` messages from several publishers and waits for all acks.
    pub async fn fill(&self, stream: &str, message_bytes: usize, messages: u64, publishers: u64) -> Result<()> {
        self.fill_subjects(stream, message_bytes, messages, publishers, 1).await
    }

    /// Like [`fill`](Self::fill), spread over `subjects` subjects.
    pub async fn fill_subjects(
        &self,
        stream: &str,
        message_bytes: usize,
        messages: u64,
        publishers: u64,
        subjects: usize,
    ) -> Result<()> {
        let mut tasks = JoinSet::new();
        let subjects = Subjects::new(stream, subjects);
        for n in 0..publishers {
            let publisher = self.publisher(stream).await?;
            let payloads = Payloads::new(message_bytes, n);
            let subjects = subjects.clone();
            let share = messages / publishers + u64::from(n < messages % publishers);
            tasks.spawn(async move {
                for number in 0..share {
                    publisher.send(subjects.nth(number), &payloads.nth(number)).await?;
                    if number % YIELD_EVERY == 0 {
                        tokio::task::yield_now().await;
                    }
                }
                publisher.close().await
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        Ok(())
    }

    /// Reads and verifies the whole stream, and returns the messages per second. The stream must have one shard and
    /// have been filled by one publisher.
    pub async fn read(&self, payloads: &Payloads, messages: u64) -> Result<f64> {
        let client = self.reading_client().await?;
        let begin = Instant::now();
        let mut reader = client
            .reader(STREAM)
            .from(Start::Beginning)
            .stop_at_tail()
            .open()
            .await?;
        let mut next = 1;
        while let Some(batch) = reader.next_batch().await? {
            for (sequence, message) in &batch {
                ensure!(sequence == next, "got sequence {sequence}, expected {next}");
                ensure!(
                    payloads.is_nth(sequence - 1, message.payload),
                    "message {sequence} differs"
                );
                next += 1;
            }
        }
        let elapsed = begin.elapsed();
        ensure!(next - 1 == messages, "{} messages read of {messages}", next - 1);
        Ok(messages as f64 / elapsed.as_secs_f64())
    }

    /// Publishes one message on a new connection and waits for the ack.
    pub async fn publish_one(&self, stream: &str) -> Result<()> {
        let publisher = self.publisher(stream).await?;
        publisher
            .publish(&Message::new(format!("{stream}.0"), "once more"))
            .await?
            .await?;
        publisher.close().await?;
        Ok(())
    }

    /// Returns a metric summed over all labels and nodes, or `None` if a node does not export it.
    async fn metric(&self, name: &str) -> Option<f64> {
        let mut sum = None;
        for node in &self.nodes {
            sum = Some(sum.unwrap_or(0.0) + node.metric(name).await?);
        }
        sum
    }

    /// Returns a counter summed over all labels and nodes. A node may omit a counter that is still zero.
    pub async fn counter(&self, name: &str) -> f64 {
        let values = futures_util::future::join_all(self.nodes.iter().map(|node| node.metric(name))).await;
        values.into_iter().flatten().sum::<f64>()
    }

    /// Returns the average bytes and requests per fsync so far.
    async fn per_sync(&self) -> Option<(f64, f64)> {
        let writes = self
            .metric("mainstem_storage_commit_bytes_count")
            .await
            .filter(|n| *n > 0.0)?;
        let bytes = self.metric("mainstem_storage_commit_bytes_sum").await?;
        let requests = self.metric("mainstem_storage_commit_requests_sum").await?;
        Some((bytes / writes, requests / writes))
    }
}

fn zone_name(index: usize) -> String {
    format!("zone-{index}")
}

/// Returns the name of the node at `index`.
pub fn node_name(index: usize) -> String {
    format!("n{}", index + 1)
}

#[derive(Debug, Clone, Copy)]
pub struct Stored {
    /// Number of retained messages.
    pub messages: u64,
    /// Number of messages ever written.
    pub written: u64,
    /// Size of the retained messages.
    pub bytes: u64,
}

/// Mainstem as a system under test.
pub struct Mainstem;

impl Mainstem {
    async fn run(&self, lab: &Lab, load: &PublishLoad) -> Result<RunResult> {
        let server = Server::for_load(lab, load).await?;
        let meter = Meter::new(PUBLISHERS);
        let mut publishers = JoinSet::new();
        for n in 0..PUBLISHERS {
            let counted = meter.clone();
            let publisher = server
                .client()
                .await?
                .publisher(STREAM)
                .batch_bytes(load.batch_bytes)
                .on_batch(move |report| {
                    if report.outcome.is_ok() {
                        counted.add(n, u64::from(report.messages));
                    }
                })
                .open()
                .await?;
            let payloads = Payloads::new(load.message_bytes, n as u64);
            let subjects = load.subjects_of(STREAM, n, PUBLISHERS);
            publishers.spawn(publish(publisher, payloads, subjects, meter.clone()));
        }
        let mut cpu = Vec::new();
        let (rate, messages) = meter
            .measure(load.warmup, load.measure, || cpu.push(server.cpu()))
            .await;
        let mut sent = 0;
        while let Some(done) = publishers.join_next().await {
            sent += done??;
        }
        let stored = server.stored(STREAM).await?;
        let stored = match load.max_per_subject {
            0 => stored.messages,
            _ => stored.written,
        };
        ensure!(
            stored == sent && meter.total() == sent,
            "{sent} messages sent, {} acknowledged, {stored} stored",
            meter.total()
        );

        let mut details = BTreeMap::new();
        let mut add_detail = |name: &str, value: String| details.insert(name.to_owned(), value);
        add_detail("publishers", PUBLISHERS.to_string());
        add_detail("batch", format!("{} KiB at most", load.batch_bytes >> 10));
        add_detail(
            "window",
            "the publisher's default: 64 MiB unacknowledged, and the server's".to_owned(),
        );
        let sync = match load.replicas {
            1 => "before each ack",
            _ => "on a quorum, before each ack",
        };
        add_detail("sync", sync.to_owned());
        add_detail("indexes", "all: subjects, message ids, time".to_owned());
        if let Some((bytes, requests)) = server.per_sync().await {
            load.record_sync_bytes(bytes as u64);
            add_detail("per_sync", format!("{bytes:.0} bytes, {requests:.1} appends"));
        }
        RunResult::new(rate).with_details(details).with_cpu(cpu, messages)
    }

    /// Runs [`one_at_a_time`] against a new server.
    pub async fn one_at_a_time(lab: &Lab, load: &PublishLoad) -> Result<RunResult> {
        let server = Server::for_load(lab, load).await?;
        let mut cpu = Vec::new();
        let times = one_at_a_time(&server.client().await?, load, || cpu.push(server.cpu())).await?;
        RunResult::from_latencies(&times).with_cpu(cpu, times.len())
    }
}

/// Publishes sequentially, waiting for each ack, and returns the latencies after the warm-up in microseconds. There
/// must be no other publisher. Calls `at_edge` at the start and the end of the measured interval.
pub async fn one_at_a_time(client: &Client, load: &PublishLoad, mut at_edge: impl FnMut()) -> Result<Histogram<u64>> {
    let publisher = client.publisher(STREAM).open().await?;
    let payloads = Payloads::new(load.message_bytes, 0);
    let subjects = Subjects::new(STREAM, load.subjects);
    let mut times = Histogram::<u64>::new(3)?;
    let begin = Instant::now();
    let (mut sent, mut last) = (0, None);
    while begin.elapsed() < load.warmup + load.measure {
        let measuring = begin.elapsed() >= load.warmup;
        if measuring && times.is_empty() {
            at_edge();
        }
        let message = Message::new(subjects.nth(sent), payloads.nth(sent));
        let one = Instant::now();
        let ack = publisher.publish(&message).await?.await?;
        let time = one.elapsed();
        sent += 1;
        let sequence = ack.sequence.context("a message was treated as a duplicate")?;
        ensure!(
            last.is_none_or(|last| sequence == last + 1),
            "message {sent} was stored at {sequence}, the one before it at {last:?}"
        );
        last = Some(sequence);
        if measuring {
            times.record(u64::try_from(time.as_micros())?)?;
        }
    }
    at_edge();
    publisher.close().await?;
    Ok(times)
}

impl System for Mainstem {
    fn name(&self) -> &'static str {
        "mainstem"
    }

    fn publish<'a>(&'a self, lab: &'a Lab, load: &'a PublishLoad) -> BoxFuture<'a, Result<RunResult>> {
        Box::pin(self.run(lab, load))
    }
}

/// Publishes at full speed until the meter stops, then waits for all acks. Returns the number of messages sent.
pub async fn publish(publisher: Publisher, payloads: Payloads, subjects: Subjects, meter: Meter) -> Result<u64> {
    let mut number = 0;
    while !meter.stopped() {
        for _ in 0..YIELD_EVERY {
            publisher.send(subjects.nth(number), &payloads.nth(number)).await?;
            number += 1;
        }
        tokio::task::yield_now().await;
    }
    publisher.close().await?;
    Ok(number)
}
