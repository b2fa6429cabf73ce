//! A Mainstem server process with its own data directory.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;

use crate::lab::Lab;
use crate::process::{Exit, Process};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A node, which keeps its directory and flags across restarts.
pub struct Node {
    process: Option<Process>,
    ports: Option<Ports>,
    binary: PathBuf,
    flags: Vec<String>,
    env: Vec<(&'static str, String)>,
    /// The preload library and the milliseconds it adds to each sync.
    slow_sync: Option<(PathBuf, u64)>,
    fsync: Option<Duration>,
    clean_exit: bool,
    // Declared after `process`, so that the process is killed before its directory is deleted.
    dir: TempDir,
}

struct Ports {
    client: String,
    prometheus: Option<String>,
    nats: Option<String>,
}

impl Node {
    /// Prepares a node on an empty directory without starting it. `flags` are appended to the command line.
    pub fn new(lab: &Lab, flags: Vec<String>, sync_ms: Option<u64>) -> Result<Self> {
        ensure!(
            lab.mainstem.exists(),
            "no server at {}: build it first",
            lab.mainstem.display()
        );
        if sync_ms.is_some() {
            ensure!(
                lab.faults.exists(),
                "no preload library at {}: build it first",
                lab.faults.display()
            );
        }
        Ok(Self {
            process: None,
            ports: None,
            binary: lab.mainstem.clone(),
            flags,
            env: lab.node_env.clone(),
            slow_sync: sync_ms.map(|ms| (lab.faults.clone(), ms)),
            fsync: lab.fsync(),
            clean_exit: lab.clean_exit,
            dir: lab.dir()?,
        })
    }

    pub fn ports_file(&self) -> PathBuf {
        self.dir.path().join("ports.json")
    }

    /// Starts the process without waiting for it to be ready.
    pub fn launch(&mut self) -> Result<()> {
        // Remove the ports file of a killed predecessor.
        match std::fs::remove_file(self.ports_file()) {
            Ok(()) => {}
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => return Err(e.into()),
        }
        let mut command = Command::new(&self.binary);
        // Keep the caller's environment from overriding the defaults.
        for (name, _) in std::env::vars_os() {
            if ["MAINSTEM_", "AWS_"]
                .iter()
                .any(|prefix| name.to_string_lossy().starts_with(prefix))
            {
                command.env_remove(name);
            }
        }
        command
            .arg("server")
            .arg("--data-dir")
            .arg(self.data_dir())
            .arg("--ports-file")
            .arg(self.ports_file());
        for flag in ["--listen", "--monitor-listen", "--prometheus-listen-on"] {
            if !self.flags.iter().any(|own| own == flag) {
                command.arg(flag).arg("127.0.0.1:0");
            }
        }
        command.args(&self.flags).envs(self.env.clone());
        if let Some((library, sync_ms)) = &self.slow_sync {
            command
                .env("LD_PRELOAD", library)
                .env("MAINSTEM_FAULTS_SYNC_MS", sync_ms.to_string());
        }
        self.process = Some(Process::start_with(command, self.dir.path(), self.fsync)?);
        Ok(())
    }

    /// Waits until the node is ready.
    pub async fn ready(&mut self) -> Result<()> {
        let file = self.ports_file();
        let process = self.process.as_mut().context("the node was not started")?;
        let ports = process
            .ready(START_TIMEOUT, || ports_in(&file))
            .await
            .context("starting the server")?;
        self.ports = Some(ports);
        Ok(())
    }

    /// Returns the process. Panics if the node was never started.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the node was started")
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        self.process.as_mut().context("the node was not started")?.kill()
    }

    pub async fn terminate(&mut self) -> Result<Exit> {
        let process = self.process.as_mut().context("the node was not started")?;
        process.terminate(STOP_TIMEOUT).await
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the client address, once the node has been ready.
    pub fn client_address(&self) -> Option<&str> {
        self.ports.as_ref().map(|ports| ports.client.as_str())
    }

    /// Connects a channel for generated stubs, with tonic's default settings.
    pub async fn channel(&self) -> Result<Channel> {
        let address = self.client_address().context("the node is not ready")?;
        Ok(Channel::from_shared(format!("http://{address}"))?.connect().await?)
    }

    pub fn nats_address(&self) -> Option<&str> {
        self.ports.as_ref()?.nats.as_deref()
    }

    /// Returns a metric summed over all its labels, or `None` if the server does not export it.
    pub async fn metric(&self, name: &str) -> Option<f64> {
        let address = self.ports.as_ref()?.prometheus.as_ref()?;
        let mut connection = tokio::net::TcpStream::connect(address).await.ok()?;
        connection
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await
            .ok()?;
        let mut text = String::new();
        connection.read_to_string(&mut text).await.ok()?;
        let values = text.lines().filter_map(|line| {
            let rest = line.strip_prefix(name)?;
            rest.starts_with([' ', '{'])
                .then(|| rest.rsplit_once(' ')?.1.parse::<f64>().ok())?
        });
        values.reduce(|a, b| a + b)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.clean_exit
            && let Some(process) = &mut self.process
            && let Err(error) = process.terminate_blocking(STOP_TIMEOUT)
        {
            eprintln!("warning: killing a server: {error:#}");
        }
    }
}

fn ports_in(file: &Path) -> Option<Ports> {
    let ports: serde_json::Value = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    let address = |name| Some(ports.get(name)?.as_str()?.to_owned());
    Some(Ports {
        client: address("client")?,
        prometheus: address("prometheus"),
        nats: address("nats"),
    })
}
