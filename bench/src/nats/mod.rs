//! Runs nats-server with JetStream, and drives it with the official Rust client, tuned for its best throughput.

pub(super) mod consumers;
mod core;
pub(super) mod everyday;
mod publish;
pub(super) mod regions;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use async_nats::jetstream::{self, consumer, context::ContextBuilder, stream};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tempfile::TempDir;
use tokio::sync::OnceCell;

use crate::cloud::Relay;
use crate::compare::RunResult;
use crate::lab::Lab;
use crate::load::{PublishLoad, System};
use crate::mainstem::{Server, node_name};
use crate::payload::{Payloads, Subjects};
use crate::process::{Process, free_ports};
use regions::placement;

pub const STREAM: &str = "bench";
/// Enables the NATS listener of a Mainstem node.
pub const LISTEN_FLAG: &str = "--nats-listen=127.0.0.1:0";
const PUBLISHERS: usize = 2;
/// Candidate numbers of in-flight messages per publisher. The best one is chosen before the first run.
const WINDOWS: [usize; 3] = [256, 1_000, 4_000];
/// Long enough for a full window on a slow disk with one fsync per message.
const ACK_TIMEOUT: Duration = Duration::from_secs(120);

/// A nats-server binary.
#[derive(Debug, Clone)]
pub struct NatsBinary {
    path: PathBuf,
    pub version: Version,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32, u32);

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// First version that supports `sync_interval: always`.
const SYNC_ALWAYS_SINCE: Version = Version(2, 10, 0);

impl NatsBinary {
    /// Uses the `named` binary, which must work, or else looks in PATH and returns `None` if there is none.
    pub fn find(named: Option<PathBuf>) -> Result<Option<Self>> {
        let is_required = named.is_some();
        // Debian installs it in a directory that is only on root's PATH.
        let candidates = match named {
            Some(path) => vec![path],
            None => vec!["nats-server".into(), "/usr/sbin/nats-server".into()],
        };
        for path in candidates {
            match Command::new(&path).arg("--version").output() {
                Ok(output) => {
                    let text = String::from_utf8_lossy(&output.stdout).into_owned();
                    let version = version_in(&text).with_context(|| format!("no version in {text:?}"))?;
                    return Ok(Some(Self { path, version }));
                }
                Err(e) if !is_required && e.kind() == std::io::ErrorKind::NotFound => {}
                Err(e) => return Err(e).with_context(|| path.display().to_string()),
            }
        }
        Ok(None)
    }

    pub fn can_sync_always(&self) -> bool {
        self.version >= SYNC_ALWAYS_SINCE
    }
}

/// Parses the version from text such as "nats-server: v2.10.27", ignoring any suffix.
fn version_in(text: &str) -> Option<Version> {
    let numbers = text.split_whitespace().find_map(|word| word.strip_prefix('v'))?;
    let mut numbers = numbers.splitn(3, '.').map(|part| {
        part.split(|c: char| !c.is_ascii_digit())
            .next()
            .and_then(|digits| digits.parse().ok())
    });
    Some(Version(numbers.next()??, numbers.next()??, numbers.next()??))
}

/// Returns the reason why nats-server cannot be measured, if there is one.
pub fn unavailable_reason(lab: &Lab, sync_always: bool) -> Option<String> {
    match &lab.nats {
        None => Some("not measured: nats-server was not found".to_owned()),
        Some(nats) if sync_always && !nats.can_sync_always() => Some(format!(
            "not measured: nats-server {} is too old; `sync_interval: always` requires {SYNC_ALWAYS_SINCE}",
            nats.version
        )),
        Some(_) => None,
    }
}

pub fn system_name(sync_always: bool) -> &'static str {
    if sync_always { "nats-always" } else { "nats-default" }
}

/// Returns whether nats-server is selected and can be measured.
pub fn is_enabled(lab: &Lab, sync_always: bool) -> bool {
    lab.includes(system_name(sync_always)) && unavailable_reason(lab, sync_always).is_none()
}

enum Processes {
    Nats(Vec<NatsNode>),
    Mainstem(Server),
}

struct Endpoint {
    name: String,
    url: String,
}

/// A running server or cluster for NATS clients that started with an empty store.
pub struct NatsServer {
    processes: Processes,
    nodes: Vec<Endpoint>,
    /// The cluster in which streams are placed, if there are several clusters.
    region: Option<&'static str>,
    /// Index of the node that clients connect to.
    preferred: usize,
    relays: Vec<Relay>,
}

/// A node's cluster configuration.
pub struct ClusterMember<'a> {
    pub cluster: &'a str,
    /// Route ports of all nodes.
    pub peers: &'a [u16],
    pub own: usize,
    /// The relays to those ports, if any.
    pub relays: &'a [Relay],
    /// Additional configuration lines.
    pub extra_config: String,
}

pub struct NatsNode {
    process: Process,
    // Declared after `process`, so that the process is killed before its directory is deleted.
    dir: TempDir,
}

impl NatsNode {
    pub fn launch(
        binary: &NatsBinary,
        lab: &Lab,
        sync_always: bool,
        place: Option<&ClusterMember<'_>>,
    ) -> Result<Self> {
        let dir = lab.dir()?;
        let sync = if sync_always { "sync_interval: always" } else { "" };
        let files = dir.path().display();
        let mut config = format!(
            "listen: \"127.0.0.1:-1\"\nports_file_dir: \"{files}\"\njetstream {{\n  store_dir: \"{files}/store\"\n  \
             max_file_store: 64GB\n  {sync}\n}}\n",
        );
        if let Some(ClusterMember {
            cluster,
            peers,
            own,
            relays,
            extra_config: more,
        }) = place
        {
            let port = peers[*own];
            let reached = |node: usize| relays.get(node).map_or(peers[node], |relay| relay.port);
            let routes =
                Vec::from_iter((0..peers.len()).map(|node| format!("\"nats-route://127.0.0.1:{}\"", reached(node))));
            let advertised = reached(*own);
            config += &format!(
                "server_name: {cluster}{own}\ncluster {{\n  name: {cluster}\n  listen: \"127.0.0.1:{port}\"\n  \
                 advertise: \"127.0.0.1:{advertised}\"\n  routes: [{}]\n}}\n{more}",
                routes.join(", ")
            );
        }
        let config_path = dir.path().join("nats.conf");
        std::fs::write(&config_path, config)?;
        let mut command = Command::new(&binary.path);
        command.arg("--config").arg(&config_path);
        let process = Process::start_with(command, dir.path(), lab.fsync())?;
        Ok(Self { process, dir })
    }

    /// Returns the URL for clients.
    async fn ready(&mut self) -> Result<String> {
        let ports = self
            .dir
            .path()
            .join(format!("nats-server_{}.ports", self.process.pid()));
        let ready = self.process.ready(Duration::from_secs(20), || url_in(&ports));
        ready.await.context("nats-server")
    }
}

/// Time allowed for a new cluster to create its first stream.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of each attempt to create that stream.
const FORM_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

impl NatsServer {
    pub async fn start(lab: &Lab, sync_always: bool, nodes: usize) -> Result<Self> {
        if let Some(why) = unavailable_reason(lab, sync_always) {
            bail!(why);
        }
        let binary = lab.nats.as_ref().context("nats-server was not found")?;
        let peers = match nodes {
            1 => Vec::new(),
            _ => free_ports(nodes)?,
        };
        let relays = lab.relays(peers.iter().copied())?;
        let launched = (0..nodes).map(|own| {
            let place = ClusterMember {
                cluster: "n",
                peers: &peers,
                own,
                relays: &relays,
                extra_config: String::new(),
            };
            NatsNode::launch(binary, lab, sync_always, (nodes > 1).then_some(&place))
        });
        let mut server = Self::from_nodes(launched.collect::<Result<_>>()?, None).await?;
        server.relays = relays;
        Ok(server)
    }

    /// Waits until the nodes are ready. `region` names their cluster if there are several.
    pub async fn from_nodes(mut processes: Vec<NatsNode>, region: Option<&'static str>) -> Result<Self> {
        let mut nodes = Vec::new();
        for (index, node) in processes.iter_mut().enumerate() {
            nodes.push(Endpoint {
                name: format!("{}{index}", region.unwrap_or("n")),
                url: node.ready().await?,
            });
        }
        Ok(Self {
            processes: Processes::Nats(processes),
            nodes,
            region,
            preferred: 0,
            relays: Vec::new(),
        })
    }

    /// Starts a Mainstem cluster with NATS listeners.
    pub async fn mainstem(lab: &Lab, nodes: usize) -> Result<Self> {
        let server = Server::cluster_with(lab, nodes, None, |_| vec![LISTEN_FLAG.to_owned()]).await?;
        Self::from_mainstem(server)
    }

    /// Wraps a Mainstem cluster that was started with [`LISTEN_FLAG`].
    pub fn from_mainstem(server: Server) -> Result<Self> {
        let endpoint = |index: usize| {
            Some(Endpoint {
                name: node_name(index),
                url: server.nodes()[index].nats_address()?.to_owned(),
            })
        };
        let nodes = (0..server.nodes().len())
            .map(endpoint)
            .collect::<Option<_>>()
            .context("a node has no NATS listener")?;
        Ok(Self {
            relays: Vec::new(),
            preferred: server.relay().unwrap_or(0),
            processes: Processes::Mainstem(server),
            nodes,
            region: None,
        })
    }

    pub fn as_mainstem(&self) -> Option<&Server> {
        match &self.processes {
            Processes::Nats(_) => None,
            Processes::Mainstem(server) => Some(server),
        }
    }

    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the total CPU time of all nodes.
    pub fn cpu(&self) -> Result<Duration> {
        match &self.processes {
            Processes::Nats(nodes) => nodes.iter().map(|node| node.process.cpu()).sum(),
            Processes::Mainstem(server) => server.cpu(),
        }
    }

    pub async fn client(&self) -> Result<async_nats::Client> {
        self.client_of(self.preferred).await
    }

    async fn client_of(&self, node: usize) -> Result<async_nats::Client> {
        async_nats::ConnectOptions::new()
            .client_capacity(8_192)
            .request_timeout(Some(ACK_TIMEOUT))
            .connect(&self.nodes[node].url)
            .await
            .context("connecting to nats-server")
    }

    pub async fn context(&self, window: usize) -> Result<jetstream::Context> {
        self.context_within(ACK_TIMEOUT, window).await
    }

    pub async fn context_within(&self, timeout: Duration, window: usize) -> Result<jetstream::Context> {
        Ok(ContextBuilder::new()
            .timeout(timeout)
            .max_ack_inflight(window)
            .build(self.client().await?))
    }

    /// Creates a file stream for `subjects.>` with a replica on every node and no limits. Messages have no ids, so
    /// nothing is deduplicated. Later clients connect to the stream's leader.
    async fn stream(&mut self, subjects: &str) -> Result<stream::Stream> {
        self.stream_as(self.config(STREAM, subjects)).await
    }

    async fn stream_as(&mut self, config: stream::Config) -> Result<stream::Stream> {
        // A cluster without a leader does not respond at all.
        let context = self.context_within(FORM_ATTEMPT_TIMEOUT, 16).await?;
        let begin = Instant::now();
        let stream = loop {
            match context.create_stream(config.clone()).await {
                Ok(stream) => break stream,
                // A new cluster rejects requests at first.
                Err(_) if self.nodes.len() > 1 && begin.elapsed() < FORM_TIMEOUT => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(error) => return Err(error).context("creating the stream"),
            }
        };
        match self.nodes.len() {
            1 => Ok(stream),
            _ => self.connect_to_leader(stream).await,
        }
    }

    /// Makes later clients connect to this stream's leader.
    pub async fn connect_to_leader(&mut self, mut stream: stream::Stream) -> Result<stream::Stream> {
        let begin = Instant::now();
        loop {
            let info = stream.info().await?;
            let leader = info.cluster.as_ref().and_then(|c| c.leader.clone());
            let known = self.nodes.iter().position(|node| leader.as_ref() == Some(&node.name));
            if let Some(leader) = known {
                let name = info.config.name.clone();
                self.preferred = leader;
                return self
                    .context(16)
                    .await?
                    .get_stream(name)
                    .await
                    .context("getting the stream");
            }
            ensure!(begin.elapsed() < FORM_TIMEOUT, "the stream has no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn config(&self, name: &str, subjects: &str) -> stream::Config {
        stream::Config {
            name: name.to_owned(),
            subjects: vec![format!("{subjects}.>")],
            storage: stream::StorageType::File,
            num_replicas: self.nodes.len(),
            placement: self.region.map(placement),
            ..Default::default()
        }
    }

    /// Creates `count` streams sequentially and returns the latency of each.
    pub async fn create_streams(&mut self, count: usize) -> Result<Vec<Duration>> {
        // Warm the cluster up with one stream.
        self.stream("warm").await?;
        let context = self.context(16).await?;
        let mut times = Vec::with_capacity(count);
        for n in 0..count {
            let config = self.config(&format!("s{n}"), &format!("s{n}"));
            let begin = Instant::now();
            context.create_stream(config).await.context("creating a stream")?;
            times.push(begin.elapsed());
        }
        Ok(times)
    }

    /// Creates the stream and publishes `messages` messages in order over one connection.
    pub async fn fill(&mut self, payloads: &Payloads, messages: u64) -> Result<()> {
        self.fill_subjects(payloads, messages, 1).await
    }

    /// Like [`fill`](Self::fill), spread over `subjects` subjects.
    pub async fn fill_subjects(&mut self, payloads: &Payloads, messages: u64, subjects: usize) -> Result<()> {
        let subjects = Subjects::new("s", subjects);
        let mut stream = self.stream("s").await?;
        let window = 4_000;
        let context = self.context(window).await?;
        let mut acks = VecDeque::with_capacity(window);
        for number in 0..messages {
            if acks.len() == window {
                take_ack(&mut acks).await?;
            }
            let subject = subjects.nth(number).to_owned();
            acks.push_back(context.publish(subject, payloads.nth(number)).await?);
        }
        while !acks.is_empty() {
            take_ack(&mut acks).await?;
        }
        let stored = stream.info().await?.state.messages;
        ensure!(stored == messages, "{stored} messages stored of {messages}");
        Ok(())
    }

    /// Reads and verifies the whole stream with an ordered consumer, and returns the messages per second.
    pub async fn read(&self, payloads: &Payloads, messages: u64, pull: bool) -> Result<f64> {
        let client = self.client().await?;
        let inbox = client.new_inbox();
        let context = jetstream::new(client);
        let stream = context.get_stream(STREAM).await?;
        let begin = Instant::now();
        let mut next = 0;
        let mut check = |message: &async_nats::Message| {
            ensure!(payloads.is_nth(next, &message.payload), "message {next} differs");
            next += 1;
            Ok(next == messages)
        };
        if pull {
            let config = consumer::pull::OrderedConfig::default();
            let mut all = stream.create_consumer(config).await?.messages().await?;
            while !check(&all.next().await.context("the consumer ended early")??.message)? {}
        } else {
            let config = consumer::push::OrderedConfig {
                deliver_subject: inbox,
                ..Default::default()
            };
            let mut all = stream.create_consumer(config).await?.messages().await?;
            while !check(&all.next().await.context("the consumer ended early")??.message)? {}
        }
        Ok(messages as f64 / begin.elapsed().as_secs_f64())
    }
}

fn url_in(ports_file: &Path) -> Option<String> {
    let text = std::fs::read_to_string(ports_file).ok()?;
    let ports: serde_json::Value = serde_json::from_str(&text).ok()?;
    Some(ports.get("nats")?.get(0)?.as_str()?.to_owned())
}

/// Waits for the oldest outstanding ack.
async fn take_ack(acks: &mut VecDeque<jetstream::context::PublishAckFuture>) -> Result<()> {
    if let Some(ack) = acks.pop_front() {
        ack.await.context("waiting for a publish ack")?;
    }
    Ok(())
}

/// nats-server as a system under test, either with its default fsync every two minutes or with an fsync before each
/// ack.
pub struct Nats {
    sync_always: bool,
    /// The same client runs against Mainstem's NATS listener instead.
    is_mainstem: bool,
    window: OnceCell<usize>,
}

impl Nats {
    pub fn new(sync_always: bool) -> Self {
        Self {
            sync_always,
            is_mainstem: false,
            window: OnceCell::new(),
        }
    }

    pub fn on_mainstem() -> Self {
        Self {
            is_mainstem: true,
            ..Self::new(true)
        }
    }

    pub async fn start(&self, lab: &Lab, nodes: usize) -> Result<NatsServer> {
        if self.is_mainstem {
            NatsServer::mainstem(lab, nodes).await
        } else {
            NatsServer::start(lab, self.sync_always, nodes).await
        }
    }

    async fn run(&self, lab: &Lab, load: &PublishLoad, window: usize) -> Result<RunResult> {
        let mut server = self.start(lab, load.replicas as usize).await?;
        let config = stream::Config {
            max_messages_per_subject: load.max_per_subject.into(),
            ..server.config(STREAM, "s")
        };
        let mut stream = server.stream_as(config).await?;
        let (result, sent) = server.publish_pipelined(load, window, None).await?;
        let state = &stream.info().await?.state;
        let stored = match load.max_per_subject {
            0 => state.messages,
            _ => state.last_sequence,
        };
        ensure!(stored == sent, "{stored} messages stored, {sent} acknowledged");
        let mut details = BTreeMap::new();
        details.insert("publishers".to_owned(), PUBLISHERS.to_string());
        details.insert(
            "window".to_owned(),
            format!("{window} messages per publisher (best of {WINDOWS:?})"),
        );
        let sync = if self.sync_always {
            "always: before each ack"
        } else {
            "its default: every 2 minutes"
        };
        details.insert("sync".to_owned(), sync.to_owned());
        Ok(result.with_details(details))
    }

    /// Publishes sequentially, waiting for each ack, and measures the latency.
    pub async fn one_at_a_time(&self, lab: &Lab, load: &PublishLoad) -> Result<RunResult> {
        let mut server = self.start(lab, load.replicas as usize).await?;
        let mut stream = server.stream("s").await?;
        let (result, sent) = server.publish_sequentially(load, None).await?;
        let stored = stream.info().await?.state.messages;
        ensure!(stored == sent, "{stored} messages stored, {sent} acknowledged");
        Ok(result)
    }
}

impl System for Nats {
    fn name(&self) -> &'static str {
        if self.is_mainstem {
            "mainstem"
        } else {
            system_name(self.sync_always)
        }
    }

    fn publish<'a>(&'a self, lab: &'a Lab, load: &'a PublishLoad) -> BoxFuture<'a, Result<RunResult>> {
        Box::pin(async move {
            let window = self
                .window
                .get_or_try_init(|| async {
                    let trial = PublishLoad {
                        warmup: load.warmup / 2,
                        measure: load.measure / 4,
                        ..load.clone()
                    };
                    let mut best = (0.0, WINDOWS[0]);
                    for window in WINDOWS {
                        let rate = self.run(lab, &trial, window).await?.value;
                        if rate > best.0 {
                            best = (rate, window);
                        }
                    }
                    anyhow::Ok(best.1)
                })
                .await?;
            self.run(lab, load, *window).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_and_ordered() {
        assert_eq!(version_in("nats-server: v2.9.10\n"), Some(Version(2, 9, 10)));
        assert_eq!(version_in("nats-server: v2.15.0-dev"), Some(Version(2, 15, 0)));
        assert_eq!(version_in("something else"), None);
        assert!(version_in("v2.9.10") < Some(SYNC_ALWAYS_SINCE));
        assert!(version_in("v2.10.27") > Some(SYNC_ALWAYS_SINCE));
    }
}
