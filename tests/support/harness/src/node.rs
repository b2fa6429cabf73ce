//! One server process and its directory.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mainstem_client::ApiKey;
use tempfile::TempDir;

use super::api::Api;
use super::ports::{ANY_PORT, ReservedPort};
use super::{TIMEOUT, cli, faults};

/// Options for starting a node.
#[derive(Clone, Default)]
pub struct Options {
    /// Run under the fault injection library.
    pub faults: bool,
    /// Track unsynced writes so that power failures can be injected. This slows the node down.
    pub power: bool,
    /// Fault library commands to run at startup.
    pub run: Vec<String>,
    /// Extra flags for `mainstem server`.
    pub flags: Vec<String>,
    pub env: Vec<(String, String)>,
    /// The network namespace to run in.
    pub namespace: Option<String>,
    /// A different server binary, such as an earlier release.
    pub program: Option<PathBuf>,
    /// The key that the harness sends with its own requests.
    pub key: Option<ApiKey>,
}

impl Options {
    pub fn plain() -> Self {
        Self::default()
    }

    /// Enables fault injection for slow, full and failing disks, and for clock jumps.
    pub fn faulty() -> Self {
        Self {
            faults: true,
            ..Self::default()
        }
    }

    /// Enables fault injection, including power failures.
    pub fn powered() -> Self {
        Self {
            faults: true,
            power: true,
            ..Self::default()
        }
    }

    pub fn flag(mut self, flag: &str, value: &str) -> Self {
        self.flags.extend([flag.to_string(), value.to_string()]);
        self
    }

    /// Makes even a light load write payload files, and reclaims them constantly.
    pub fn with_payload_files(self) -> Self {
        self.flag("--storage-payload-min", "0")
            .flag("--storage-min-blob", "256")
            .flag("--storage-blob-file", "1MiB")
            .flag("--storage-reclaim-interval", "200ms")
            .flag("--storage-garbage-min", "0")
            .flag("--storage-flush-interval", "500ms")
            .flag("--storage-flush-min", "0")
    }

    pub fn run(mut self, command: &str) -> Self {
        self.run.push(command.to_string());
        self
    }
}

/// Returns whether all threads of a process are stopped. Also true if the process has exited.
fn is_stopped(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads.into_iter().all(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_none_or(|(_, rest)| rest.starts_with(['T', 't', 'Z', 'X']))
    })
}

/// A server node: its directory and, while it is running, its process.
pub struct Node {
    pub options: Options,
    name: String,
    place: TempDir,
    data: PathBuf,
    /// The peer listener's address, for a cluster node. It is kept across restarts once known.
    peer: Option<String>,
    /// The client listener's address, if it must be stable across restarts.
    client: Option<String>,
    /// The process ID, or 0 if the node is not running. Shared with the proxies.
    pid: Arc<AtomicU32>,
    paused: AtomicBool,
    /// Whether the node will never be started again.
    retired: bool,
    child: Option<Child>,
    starts: u32,
    ports: Option<Ports>,
    /// The ports of all runs, because clients and peers may still use an earlier address.
    reserved: Vec<ReservedPort>,
    /// How long the last start took until the node was ready.
    pub ready_in: Duration,
}

#[derive(Clone)]
struct Ports {
    client: String,
    monitor: String,
}

impl Node {
    /// Starts a node with an empty directory and waits until it is ready.
    pub async fn start(options: Options) -> Self {
        let mut node = Self::new("node", options);
        node.launch();
        node.ready().await;
        node
    }

    /// Creates a node without starting it.
    pub fn new(name: &str, options: Options) -> Self {
        let place = tempfile::Builder::new().prefix("mainstem-test-").tempdir().unwrap();
        let data = place.path().canonicalize().unwrap().join("data");
        Self {
            options,
            name: name.into(),
            place,
            data,
            peer: None,
            client: None,
            pid: Arc::default(),
            paused: AtomicBool::new(false),
            retired: false,
            child: None,
            starts: 0,
            ports: None,
            reserved: Vec::new(),
            ready_in: Duration::ZERO,
        }
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Uses another data directory from the next start on.
    pub fn set_data(&mut self, data: &Path) {
        self.data = data.to_path_buf();
    }

    pub fn place(&self) -> &Path {
        self.place.path()
    }

    pub fn ports_file(&self) -> PathBuf {
        self.place.path().join("ports.json")
    }

    fn socket(&self) -> PathBuf {
        self.place.path().join("faults.sock")
    }

    fn log_file(&self) -> PathBuf {
        self.place.path().join(format!("log-{}", self.starts))
    }

    /// Returns a new address on 127.0.0.1 that no other test can get until this node is dropped.
    pub fn reserve_address(&mut self) -> String {
        let port = ReservedPort::any();
        let address = port.address().to_string();
        self.reserved.push(port);
        address
    }

    /// Returns the listen addresses and extra flags for the next start, with a reserved address for each [`ANY_PORT`].
    fn arguments(&mut self) -> Vec<String> {
        let client = self.client.as_deref().unwrap_or(ANY_PORT);
        let mut arguments: Vec<String> = ["--listen", client]
            .into_iter()
            .chain(self.peer.iter().flat_map(|peer| ["--peer-listen", peer]))
            .map(str::to_owned)
            .chain(self.options.flags.clone())
            .collect();
        // A network namespace has its own ports.
        if self.options.namespace.is_none() {
            for argument in arguments.iter_mut().filter(|argument| *argument == ANY_PORT) {
                *argument = self.reserve_address();
            }
        }
        arguments
    }

    /// Starts the process and does not wait for it.
    pub fn launch(&mut self) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        self.starts += 1;
        let _ = std::fs::remove_file(self.ports_file());
        self.ports = None;
        let log = File::create(self.log_file()).unwrap();
        let program = self.options.program.clone().unwrap_or_else(crate::binary);
        let mut c = match &self.options.namespace {
            None => Command::new(program),
            Some(namespace) => {
                // `ip` execs the server, so the process ID stays the same.
                let mut c = Command::new("ip");
                c.args(["netns", "exec", namespace]).arg(program);
                c
            }
        };
        c.arg("server")
            .arg("--data-dir")
            .arg(&self.data)
            .args(["--monitor-listen", ANY_PORT, "--ports-file"])
            .arg(self.ports_file())
            .args(self.arguments())
            // Tests must not depend on the size of the machine.
            .env("MAINSTEM_SCALE", "1")
            // Most tests link their regions without certificates.
            .env("MAINSTEM_GATEWAY_UNAUTHENTICATED", "true")
            .envs(self.options.env.iter().map(|(k, v)| (k, v)))
            .env("RUST_BACKTRACE", "1")
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        if self.options.faults {
            c.env("LD_PRELOAD", faults::library())
                .env("MAINSTEM_FAULTS_DIR", &self.data)
                .env("MAINSTEM_FAULTS_SIDE", self.place.path().join("side"))
                .env("MAINSTEM_FAULTS_SOCKET", self.socket())
                .env("MAINSTEM_FAULTS_POWER", if self.options.power { "1" } else { "0" })
                .env("MAINSTEM_FAULTS_RUN", self.options.run.join(";"));
        }
        let child = c.spawn().unwrap();
        self.pid.store(child.id(), Ordering::Release);
        self.child = Some(child);
        self.paused.store(false, Ordering::Relaxed);
    }

    /// Waits until the node is ready. Panics with its log if it exits or times out.
    pub async fn ready(&mut self) {
        if let Err(status) = self.try_ready().await {
            panic!("{} exited before it was ready: {status}\n{}", self.name, self.log());
        }
    }

    /// Waits until the node is ready. Returns the exit status if it exits first.
    pub async fn try_ready(&mut self) -> Result<(), ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some((ports, peer)) = self.written_ports() {
                self.ports = Some(ports);
                if self.peer.is_some() {
                    self.peer = Some(peer.expect("an address"));
                }
                self.ready_in = start.elapsed();
                return Ok(());
            }
            if let Some(status) = self.child.as_mut().expect("launched").try_wait().unwrap() {
                self.mark_exited();
                return Err(status);
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "{} is not ready after {TIMEOUT:?}\n{}",
                self.name,
                self.log()
            );
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Restarts a node that has exited and waits until it is ready.
    pub async fn restart(&mut self) {
        self.launch();
        self.ready().await;
    }

    fn mark_exited(&mut self) {
        self.child = None;
        self.pid.store(0, Ordering::Release);
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("runs").id()
    }

    /// Returns a shared cell that holds the process ID, or 0 while the node is not running.
    pub fn pid_cell(&self) -> Arc<AtomicU32> {
        self.pid.clone()
    }

    /// Sets a client address that is stable across restarts.
    pub fn set_client_listen(&mut self, address: &str) {
        self.client = Some(address.into());
    }

    pub fn client_addr(&self) -> String {
        match &self.client {
            Some(fixed) => fixed.clone(),
            None => self.ports_now().client,
        }
    }

    /// Runs a CLI command against this node and returns its standard output followed by its standard error.
    pub fn cli_output(&self, line: &str) -> String {
        let out = cli(&self.client_addr(), self.place(), line).output().unwrap();
        String::from_utf8([out.stdout, out.stderr].concat()).unwrap()
    }

    /// Returns the current addresses. They can change, because a rebuilt node restarts itself.
    fn ports_now(&self) -> Ports {
        let known = self.ports.as_ref().expect("ready");
        self.written_ports().map_or_else(|| known.clone(), |(ports, _)| ports)
    }

    /// Reads the ports file. The second value is the peer address.
    fn written_ports(&self) -> Option<(Ports, Option<String>)> {
        let text = std::fs::read_to_string(self.ports_file()).ok()?;
        let written: serde_json::Value = serde_json::from_str(&text).expect("the ports file is written at once");
        if let Some(child) = &self.child {
            assert_eq!(
                written["pid"].as_u64(),
                Some(u64::from(child.id())),
                "the ports file names the process"
            );
        }
        let of = |name: &str| written[name].as_str().map(str::to_owned);
        let ports = Ports {
            client: of("client").expect("an address"),
            monitor: of("monitor").expect("an address"),
        };
        Some((ports, of("peer")))
    }

    /// Sets the peer address for the next start.
    pub fn set_peer_listen(&mut self, address: &str) {
        self.peer = Some(address.into());
    }

    pub fn peer_addr(&self) -> String {
        self.peer.clone().expect("a node with peers")
    }

    /// Returns whether a line in the current run's log contains all of `words`.
    pub fn has_logged(&self, words: &[&str]) -> bool {
        let text = std::fs::read(self.log_file()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        text.lines().any(|line| words.iter().all(|word| line.contains(word)))
    }

    pub fn monitor_addr(&self) -> String {
        self.ports_now().monitor
    }

    /// Opens a new connection to the node. Its requests carry [`Options::key`].
    pub async fn api(&self) -> Api {
        self.try_api().await.expect("a ready node takes connections")
    }

    pub async fn try_api(&self) -> Result<Api, tonic::transport::Error> {
        let api = Api::connect(&self.client_addr()).await?;
        Ok(self.options.key.as_ref().map(|key| api.with_key(key)).unwrap_or(api))
    }

    pub fn signal(&self, number: i32) {
        signal(self.pid(), number);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill9(&mut self) {
        self.signal(libc::SIGKILL);
        let status = self.wait_exit().await;
        assert!(status.signal() == Some(libc::SIGKILL) || !status.success(), "{status}");
    }

    /// Requests a graceful shutdown with SIGTERM.
    pub fn term(&self) {
        self.signal(libc::SIGTERM);
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
        self.paused.store(true, Ordering::Relaxed);
        let begun = Instant::now();
        while begun.elapsed() < TIMEOUT && !is_stopped(self.pid()) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
        self.paused.store(false, Ordering::Relaxed);
    }

    pub fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed)
    }

    /// Waits for the process to exit.
    pub async fn wait_exit(&mut self) -> ExitStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.as_mut().expect("runs").try_wait().unwrap() {
                self.mark_exited();
                return status;
            }
            assert!(start.elapsed() < TIMEOUT, "{} did not exit\n{}", self.name, self.log());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Returns the exit status if the process has exited on its own.
    pub async fn ended(&mut self) -> Option<ExitStatus> {
        if self.was_launched() && !self.is_running() {
            Some(self.wait_exit().await)
        } else {
            None
        }
    }

    /// Marks a stopped node as never to be started again.
    pub fn retire(&mut self) {
        assert!(!self.is_running(), "{} runs", self.name);
        self.retired = true;
    }

    pub fn is_retired(&self) -> bool {
        self.retired
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the last error in the current run's log, or the last line if there is none.
    pub fn last_error(&self) -> String {
        let text = std::fs::read(self.log_file()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let error = text.lines().rfind(|line| line.contains("ERROR"));
        error.or(text.lines().last()).unwrap_or_default().to_string()
    }

    /// Returns whether the process was started and has not been reaped.
    pub fn was_launched(&self) -> bool {
        self.child.is_some()
    }

    /// Returns whether the process is running.
    pub fn is_running(&mut self) -> bool {
        match &mut self.child {
            None => false,
            Some(child) => child.try_wait().unwrap().is_none(),
        }
    }

    /// Sends a command to the fault library. Panics if the command fails.
    pub fn faults(&self, line: &str) -> String {
        match faults::command(&self.socket(), line) {
            Some(Ok(answer)) => answer,
            Some(Err(e)) => panic!("{line}: {e}"),
            None => panic!("{line}: no response\n{}", self.log()),
        }
    }

    /// Cuts the power and waits for the process to exit. The seed determines which unsynced writes are lost.
    pub async fn power_fail(&mut self, seed: u64) {
        self.power_off(seed);
        self.powered_off().await;
    }

    /// Cuts the power without waiting, so that several nodes can fail together. A paused node is resumed so that it
    /// handles the command.
    pub fn power_off(&mut self, seed: u64) {
        let socket = self.socket();
        // The process dies without responding.
        std::thread::spawn(move || faults::command(&socket, &format!("power-fail {seed}")));
        if self.is_paused() {
            self.resume();
        }
    }

    /// Waits for the process to exit after a power failure.
    pub async fn powered_off(&mut self) {
        let status = self.wait_exit().await;
        assert_eq!(status.signal(), Some(libc::SIGKILL), "{status}\n{}", self.log());
    }

    /// Returns the last 200 lines of the current run's log.
    pub fn log(&self) -> String {
        let text = std::fs::read(self.log_file()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(200);
        format!(
            "--- {} (run {}), last {} lines ---\n{}\n",
            self.name,
            self.starts,
            lines.len() - from,
            lines[from..].join("\n")
        )
    }

    /// Fetches a page from the monitor listener over plain HTTP.
    pub async fn monitor(&self, path: &str) -> String {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let mut stream = tokio::net::TcpStream::connect(self.monitor_addr()).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
            .split_once("\r\n\r\n")
            .expect("a head and a body")
            .1
            .to_string()
    }

    /// Returns the value of a series, such as `mainstem_base_budget_used_bytes{budget="read"}`, or 0 if it does not exist yet.
    pub async fn metric(&self, name: &str) -> f64 {
        assert!(name.starts_with("mainstem_"), "{name} would always be 0");
        let page = self.monitor("/metrics").await;
        let line = page.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' '));
        line.map_or(0.0, |value| value.trim().parse().unwrap())
    }

    /// Waits until the node's logs are nearly empty.
    pub async fn wait_for_log_purge(&self) {
        // The metric is up to a second old.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let few = async || self.metric("mainstem_raft_log_entries").await < 5.0;
        crate::until("the log is purged", few).await;
    }

    /// Returns the peak and current resident memory in bytes.
    pub fn memory(&self) -> (u64, u64) {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let of = |name: &str| {
            let line = status.lines().find(|l| l.starts_with(name)).unwrap();
            line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
        };
        (of("VmHWM:"), of("VmRSS:"))
    }
}

/// Sends a signal to a child process. The child must not have been reaped, or its ID could belong to another process.
#[allow(unsafe_code)]
pub fn signal(pid: u32, number: i32) {
    // SAFETY: takes numbers only.
    let r = unsafe { libc::kill(pid as i32, number) };
    assert_eq!(r, 0, "{pid}: {}", std::io::Error::last_os_error());
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("{}", self.log());
            if std::env::var_os("MAINSTEM_KEEP").is_some() {
                self.place.disable_cleanup(true);
                eprintln!("kept: {}", self.place.path().display());
            } else {
                eprintln!("(MAINSTEM_KEEP=1 keeps the directory)");
            }
        }
    }
}
