//! Runs Apache Kafka as a peer: three nodes that are brokers and controllers.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use tempfile::TempDir;

use crate::cloud::Relay;
use crate::lab::Lab;
use crate::process::{Process, free_ports};

const CLUSTER_ID: &str = "bWFpbnN0ZW0tYmVuY2gtMQ";
const START_TIMEOUT: Duration = Duration::from_secs(90);

pub struct Kafka {
    nodes: Vec<(Process, TempDir)>,
    pub brokers: String,
    _relays: Vec<Relay>,
}

fn java(installation: &Path, class: &str) -> Command {
    let mut command = Command::new("java");
    command.args(["-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-cp"]);
    command.arg(installation.join("libs/*")).arg(class);
    command
}

impl Kafka {
    /// Topics are created on first use, with a replica on each node. `settings` are further lines of the configuration.
    pub async fn start(lab: &Lab, installation: &Path, count: usize, settings: &str) -> Result<Self> {
        let ports = free_ports(3 * count)?;
        let (clients, rest) = ports.split_at(count);
        let (peers, controllers) = rest.split_at(count);
        let relays = lab.relays(peers.iter().copied())?;
        let voters = Vec::from_iter((0..count).map(|id| format!("{id}@127.0.0.1:{}", controllers[id]))).join(",");
        let mut nodes = Vec::new();
        for id in 0..count {
            let (dir, client, peer, controller) = (lab.dir()?, clients[id], peers[id], controllers[id]);
            let advertised = relays.get(id).map_or(peer, |relay| relay.port);
            let (config, data) = (dir.path().join("server.properties"), dir.path().join("data"));
            let text = format!(
                "process.roles=broker,controller\nnode.id={id}\ncontroller.quorum.voters={voters}\n\
                 listeners=CLIENT://127.0.0.1:{client},PEER://127.0.0.1:{peer},CONTROLLER://127.0.0.1:{controller}\n\
                 advertised.listeners=CLIENT://127.0.0.1:{client},PEER://127.0.0.1:{advertised}\n\
                 listener.security.protocol.map=CLIENT:PLAINTEXT,PEER:PLAINTEXT,CONTROLLER:PLAINTEXT\n\
                 inter.broker.listener.name=PEER\ncontroller.listener.names=CONTROLLER\nlog.dirs={}\n\
                 default.replication.factor={count}\nmin.insync.replicas=2\n{settings}\n",
                data.display()
            );
            std::fs::write(&config, text)?;
            let mut format = java(installation, "kafka.tools.StorageTool");
            let output = format.args(["format", "-t", CLUSTER_ID, "-c"]).arg(&config).output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            let mut broker = java(installation, "kafka.Kafka");
            broker.arg(&config);
            nodes.push((Process::start_with(broker, dir.path(), lab.fsync())?, dir));
        }
        for ((process, _), port) in nodes.iter_mut().zip(clients) {
            let is_listening = || TcpStream::connect(("127.0.0.1", *port)).ok();
            process.ready(START_TIMEOUT, is_listening).await?;
        }
        Ok(Self {
            nodes,
            brokers: Vec::from_iter(clients.iter().map(|port| format!("127.0.0.1:{port}"))).join(","),
            _relays: relays,
        })
    }

    pub fn cpu(&self) -> Result<Duration> {
        self.nodes.iter().map(|(process, _)| process.cpu()).sum()
    }
}
