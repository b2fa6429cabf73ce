//! `mainstem dev --nodes N`: runs a local development cluster, with one process per node. With `--regions`, runs
//! several linked clusters.

mod banner;
mod error;
mod health;
mod regions;
mod restarted;

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_all};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use self::banner::banner;
use self::error::DevClusterError;
use self::health::wait_until_healthy;
use self::regions::Region;
use super::config::{DevArgs, Effective, ServerArgs};
use super::run::Exit;
use super::signals::{self, StopSignals};
use super::terminal::{print_error, print_line};
use crate::storage::{IDENTITY_FILE, Secret};

/// Client port of the first node, if it is free. Each further node's ports are `PORTS_APART` higher.
const FIRST_PORT: u16 = 7411;
const PORTS_APART: u16 = 10;
/// The addresses of the first node with `--nats` and `--kafka`.
pub(super) const NATS_ADDRESS: &str = "127.0.0.1:4222";
pub(super) const NATS_MONITOR_ADDRESS: &str = "127.0.0.1:8222";
pub(super) const KAFKA_ADDRESS: &str = "127.0.0.1:9092";
/// Maximum time for all nodes to become ready and form a healthy cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time for a node to stop. It is longer than the node's drain timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of log lines shown when a node exits.
const LOG_LINES: usize = 8;

/// Flags that are set per node, and so are not passed through.
const PER_NODE_FLAGS: [&str; 19] = [
    "nats-listen",
    "nats-monitor-listen",
    "nats-advertise",
    "nats-websocket-listen",
    "nats-websocket-advertise",
    "kafka-listen",
    "kafka-advertise",
    "data-dir",
    "name",
    "zone",
    "listen",
    "monitor-listen",
    "peer-listen",
    "bootstrap",
    "join",
    "ports-file",
    "prometheus-listen-on",
    "gateway-listen",
    "gateway-advertise",
];

/// The listen addresses of a node. Port 0 selects any free port.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
struct Addresses {
    client: SocketAddr,
    monitor: SocketAddr,
    peer: SocketAddr,
    /// Set only with `--regions`.
    #[serde(default)]
    gateway: Option<SocketAddr>,
}

/// The contents of a node's ports file.
#[derive(Debug, serde::Deserialize)]
struct PortsFile {
    client: SocketAddr,
    monitor: SocketAddr,
    peer: Option<SocketAddr>,
    gateway: Option<SocketAddr>,
    nats: Option<SocketAddr>,
    kafka: Option<SocketAddr>,
    pid: u32,
}

struct Member {
    name: String,
    dir: PathBuf,
    log: PathBuf,
    ports_file: PathBuf,
    args: Vec<String>,
    child: Option<Child>,
    ports: Option<PortsFile>,
}

/// Returns the value of a server flag, if it was passed.
fn flag_value<'a>(args: &'a ServerArgs, flag: &str) -> Option<&'a str> {
    let found = args.settings.iter().find(|(setting, _)| setting.flag == flag);
    found.map(|(_, text)| text.as_str())
}

/// Returns whether the nodes' client ports require TLS. The nodes report an invalid configuration themselves.
fn has_client_tls(args: &ServerArgs) -> bool {
    Effective::load(args, &|name| std::env::var(name).ok(), &[]).is_ok_and(|loaded| loaded.config.tls.cert.is_some())
}

/// Runs the cluster in `dir` until a signal arrives or all nodes have exited. `kept` means that the directory is not
/// temporary.
pub(super) async fn run(args: &DevArgs, dir: &Path, kept: bool) -> Exit {
    let mut ends = match StopSignals::watch(!signals::ignore_others()) {
        Ok(ends) => ends,
        Err(error) => {
            print_error(format_args!("cannot install signal handlers: {error}"));
            return Exit::Failed;
        }
    };
    let started = tokio::select! {
        started = regions::start(args, dir, kept) => started,
        // Dropping the child handles kills the processes.
        () = ends.next() => return Exit::Failed,
    };
    match started {
        Ok(members) => supervise(args, members, dir, kept, ends).await,
        Err((members, error)) => {
            print_error(error);
            stop(members).await;
            Exit::Failed
        }
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Chooses the nodes' addresses. Reuses the addresses of the previous run if there was one. Otherwise uses the default
/// ports if they are all free, and any free ports if they are not.
fn choose_addresses(args: &DevArgs, region: &Region) -> Result<Vec<Addresses>, DevClusterError> {
    let (nodes, dir) = (u16::from(args.nodes), region.dir.as_path());
    let saved = addresses_file(dir);
    if let Ok(text) = std::fs::read(&saved) {
        let places: Vec<Addresses> =
            serde_json::from_slice(&text).map_err(|error| DevClusterError::AddressesFile { path: saved, error })?;
        if places.len() != usize::from(nodes) {
            return Err(DevClusterError::OtherNodeCount {
                dir: dir.to_owned(),
                count: places.len(),
            });
        }
        return Ok(places);
    }
    if holds_node(dir) {
        return Err(DevClusterError::HoldsSingleNode { dir: dir.to_owned() });
    }
    let first = match flag_value(&args.server, "listen") {
        None => loopback(FIRST_PORT),
        Some(text) => text
            .parse()
            .map_err(|_| DevClusterError::ListenAddress(text.to_owned()))?,
    };
    let anywhere = vec![
        Addresses {
            client: SocketAddr::new(first.ip(), 0),
            monitor: loopback(0),
            peer: loopback(0),
            gateway: region.name.as_ref().map(|_| loopback(0)),
        };
        usize::from(nodes)
    ];
    if first.port() == 0 {
        return Ok(anywhere);
    }
    let usual: Option<Vec<Addresses>> = (0..nodes)
        .map(|i| {
            let port = first.port().checked_add(region.ports + i * PORTS_APART)?;
            Some(Addresses {
                client: SocketAddr::new(first.ip(), port),
                peer: loopback(port.checked_add(1)?),
                monitor: loopback(port.checked_add(2)?),
                gateway: match region.name {
                    Some(_) => Some(loopback(port.checked_add(3)?)),
                    None => None,
                },
            })
        })
        .collect();
    let free = |place: &Addresses| {
        let all = [place.client, place.monitor, place.peer];
        all.iter()
            .chain(&place.gateway)
            .all(|address| TcpListener::bind(address).is_ok())
    };
    Ok(usual.filter(|places| places.iter().all(free)).unwrap_or(anywhere))
}

fn addresses_file(dir: &Path) -> PathBuf {
    dir.join("dev-cluster.json")
}

/// Returns whether `dir` is the data directory of a node.
fn holds_node(dir: &Path) -> bool {
    dir.join(IDENTITY_FILE).exists()
}

/// Returns an error if `dir` holds a multi-node development cluster. A single node started in that directory would be
/// empty, as if the cluster's data had been lost.
pub(super) fn single_node_conflict(dir: &Path) -> Option<DevClusterError> {
    if let Err(error) = regions::check(dir, &[]) {
        return Some(error);
    }
    if holds_node(dir) {
        return None;
    }
    let text = std::fs::read(addresses_file(dir)).ok()?;
    let nodes = serde_json::from_slice::<Vec<Addresses>>(&text).ok()?.len();
    Some(DevClusterError::HoldsCluster {
        dir: dir.to_owned(),
        count: nodes,
    })
}

type Started = Result<Vec<Member>, (Vec<Member>, DevClusterError)>;

async fn start(args: &DevArgs, region: &Region, kept: bool) -> Started {
    let (mut members, dir) = (Vec::new(), region.dir.as_path());
    let places = match choose_addresses(args, region) {
        Ok(places) => places,
        Err(error) => return Err((members, error)),
    };
    let is_restart = addresses_file(dir).exists();
    for (i, place) in places.iter().enumerate() {
        let member = Member::new(i, region, *place, args);
        members.push(member);
    }
    let started = Instant::now();
    // In a new cluster, the first node bootstraps and the others join it. Existing nodes start in parallel.
    let first_peer = places.first().map(|place| place.peer).filter(|peer| peer.port() != 0);
    for i in 0..members.len() {
        let role = match (i, first_peer, members[0].ports.as_ref().and_then(|ports| ports.peer)) {
            (0, _, _) => vec!["--bootstrap".to_owned()],
            (_, Some(peer), _) | (_, None, Some(peer)) => vec!["--join".to_owned(), peer.to_string()],
            (_, None, None) => {
                return Err((members, DevClusterError::NoPeerAddress));
            }
        };
        members[i].args.extend(role);
        let launched = copy_token(&members[0].dir, &members[i].dir).and_then(|()| members[i].launch());
        if let Err(error) = launched {
            let node = members[i].name.clone();
            return Err((members, DevClusterError::Launch { node, error }));
        }
        // Start new nodes one at a time, so that their ids follow the order of their names.
        if !is_restart && let Err(error) = members[i].ready(started).await {
            return Err((members, error));
        }
    }
    for i in 0..members.len() {
        if let Err(error) = members[i].ready(started).await {
            return Err((members, error));
        }
    }
    if kept && let Err(error) = save(&members, dir) {
        return Err((members, error));
    }
    // The health check uses plaintext, so with TLS it could only time out.
    if !has_client_tls(&args.server)
        && let Err(error) = wait_until_healthy(&members, started).await
    {
        print_error(format_args!(
            "the nodes are running, but the cluster is not healthy yet: {error}"
        ));
    }
    Ok(members)
}

/// Gives a new node the token that the first node has generated, because a closed cluster does not.
fn copy_token(first: &Path, dir: &Path) -> std::io::Result<()> {
    let token = Secret::Token.path(first);
    if !token.exists() || holds_node(dir) || dir == first {
        return Ok(());
    }
    std::fs::create_dir_all(dir)?;
    Secret::Token.store(dir, mainstem_protocol::text::read(&token)?.trim())
}

/// Saves the nodes' addresses, so that they find each other after a restart.
fn save(members: &[Member], dir: &Path) -> Result<(), DevClusterError> {
    let addresses = members.iter().filter_map(|member| {
        let ports = member.ports.as_ref()?;
        Some(Addresses {
            client: ports.client,
            monitor: ports.monitor,
            peer: ports.peer?,
            gateway: ports.gateway,
        })
    });
    let path = addresses_file(dir);
    let text = serde_json::to_vec_pretty(&addresses.collect::<Vec<_>>())?;
    std::fs::write(&path, text).map_err(|error| DevClusterError::Write { path, error })
}

/// Returns the NATS and Kafka flags of the node at `position` among all nodes. The nodes use consecutive ports.
fn listener_flags(args: &DevArgs, position: usize) -> impl Iterator<Item = String> {
    let defaults = [
        ("nats-listen", args.nats.then_some(NATS_ADDRESS)),
        ("nats-monitor-listen", args.nats.then_some(NATS_MONITOR_ADDRESS)),
        ("kafka-listen", args.kafka.then_some(KAFKA_ADDRESS)),
        ("nats-websocket-listen", None),
    ];
    defaults.into_iter().filter_map(move |(flag, default)| {
        let first = flag_value(&args.server, flag).or(default)?;
        Some(match first.parse::<SocketAddr>() {
            Ok(first) if first.port() != 0 => format!(
                "--{flag}={}",
                SocketAddr::new(first.ip(), first.port().saturating_add(position as u16))
            ),
            Ok(_) | Err(_) => format!("--{flag}={first}"),
        })
    })
}

impl Member {
    fn new(index: usize, region: &Region, place: Addresses, args: &DevArgs) -> Self {
        let (dir, prefix) = (region.dir.as_path(), region.name.as_deref().unwrap_or("n"));
        let name = format!("{prefix}{}", index + 1);
        let data = dir.join(&name);
        let ports_file = dir.join(format!("{name}.ports.json"));
        let zone = char::from(b'a' + index as u8).to_string();
        let mut flags = vec!["server".to_owned()];
        for (flag, value) in [
            ("--data-dir", data.display().to_string()),
            ("--name", name.clone()),
            ("--zone", zone),
            ("--listen", place.client.to_string()),
            ("--monitor-listen", place.monitor.to_string()),
            ("--peer-listen", place.peer.to_string()),
            ("--ports-file", ports_file.display().to_string()),
        ] {
            flags.extend([flag.to_owned(), value]);
        }
        if let (Some(cluster), Some(gateway)) = (&region.name, place.gateway) {
            let gateway = gateway.to_string();
            flags.extend([
                "--cluster-name".to_owned(),
                cluster.clone(),
                "--gateway-listen".to_owned(),
                gateway,
            ]);
        }
        let earlier_regions = args
            .regions
            .iter()
            .take_while(|name| Some(*name) != region.name.as_ref())
            .count();
        flags.extend(listener_flags(args, earlier_regions * usize::from(args.nodes) + index));
        for (flag, default) in crate::command::DEV_DEFAULTS {
            if flag_value(&args.server, flag).is_none() {
                flags.push(format!("--{flag}={default}"));
            }
        }
        if let Some(config) = &args.server.config {
            flags.extend(["--config".to_owned(), config.display().to_string()]);
        }
        for (setting, value) in &args.server.settings {
            let is_regions = region.name.is_some() && setting.flag == "cluster-name";
            if !PER_NODE_FLAGS.contains(&setting.flag) && !is_regions {
                flags.push(format!("--{}={value}", setting.flag));
            }
        }
        Self {
            log: dir.join(format!("{name}.log")),
            dir: data,
            name,
            ports_file,
            args: flags,
            child: None,
            ports: None,
        }
    }

    fn launch(&mut self) -> std::io::Result<()> {
        // Remove the previous process's ports file, so that it is not mistaken for this one's.
        match std::fs::remove_file(&self.ports_file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(&self.args)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group, so that Ctrl-C reaches only the supervisor, which forwards it once.
            .process_group(0)
            .kill_on_drop(true);
        terminate_with_parent(&mut command);
        self.child = Some(command.spawn()?);
        Ok(())
    }

    /// Waits until the node has written its ports file.
    async fn ready(&mut self, started_at: Instant) -> Result<(), DevClusterError> {
        loop {
            if let Ok(text) = std::fs::read(&self.ports_file) {
                let ports = serde_json::from_slice(&text).map_err(|error| DevClusterError::PortsFile {
                    path: self.ports_file.clone(),
                    error,
                })?;
                self.ports = Some(ports);
                return Ok(());
            }
            if let Some(child) = &mut self.child
                && let Ok(Some(status)) = child.try_wait()
            {
                self.child = None;
                return Err(self.exit_report(&status.to_string()));
            }
            if started_at.elapsed() > START_TIMEOUT {
                return Err(DevClusterError::NotReady {
                    node: self.name.clone(),
                    last_lines: self.last_lines(),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn exit_report(&self, status: &str) -> DevClusterError {
        DevClusterError::Exited {
            node: self.name.clone(),
            status: status.to_owned(),
            log: self.log.clone(),
            last_lines: self.last_lines(),
        }
    }

    fn last_lines(&self) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().collect();
        let from = lines.len().saturating_sub(LOG_LINES);
        lines[from..]
            .iter()
            .fold(String::new(), |all, line| all + "    " + line + "\n")
    }

    /// Returns the shell command that restarts the node.
    fn command_line(&self) -> String {
        let quoted = self.args.iter().map(|arg| {
            let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,%".contains(c);
            if arg.chars().all(plain) && !arg.is_empty() {
                arg.clone()
            } else {
                format!("'{}'", arg.replace('\'', r"'\''"))
            }
        });
        format!("mainstem {}", quoted.collect::<Vec<_>>().join(" "))
    }
}

/// Makes the child receive SIGTERM when this process exits, even if this process is killed.
#[allow(unsafe_code)]
fn terminate_with_parent(command: &mut Command) {
    let parent = rustix::process::getpid();
    // SAFETY: the closure only makes two system calls, which are async-signal-safe.
    unsafe {
        command.pre_exec(move || {
            rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?;
            // The parent may have exited before that call took effect.
            if rustix::process::getppid() != Some(parent) {
                return Err(std::io::Error::other("the parent process has exited"));
            }
            Ok(())
        });
    }
}

/// Supervises the nodes until a signal arrives or all have exited.
async fn supervise(args: &DevArgs, mut members: Vec<Member>, dir: &Path, kept: bool, mut ends: StopSignals) -> Exit {
    print_line(match args.regions.as_slice() {
        [] => banner(&args.server, &members, dir, kept),
        regions => regions::banner(&args.server, regions, &members, dir, kept),
    });
    loop {
        if members.iter().all(|member| member.child.is_none()) {
            if restarted::find(&members).is_empty() {
                print_error("all nodes have exited");
                return Exit::Failed;
            }
            tokio::select! {
                () = ends.next() => break,
                () = tokio::time::sleep(POLL_INTERVAL) => continue,
            }
        }
        let running: Vec<_> = members
            .iter_mut()
            .enumerate()
            .filter_map(|(i, member)| Some((i, member.child.as_mut()?)))
            .map(|(i, child)| child.wait().map(move |status| (i, status)).boxed())
            .collect();
        let (i, status) = tokio::select! {
            () = ends.next() => break,
            (ended, _, _) = select_all(running) => ended,
        };
        members[i].child = None;
        let how = status.map_or_else(|e| e.to_string(), |status| status.to_string());
        let (ended, line) = (members[i].exit_report(&how), members[i].command_line());
        print_error(format_args!("{ended}  restart it with:\n    {line}"));
    }
    print_error(format_args!("stopping {} nodes", members.len()));
    // Also stop the nodes that the user restarted, because their directories may be removed next.
    let revived = restarted::find(&members);
    let exit = tokio::select! {
        ((), ()) = async { tokio::join!(stop(members), restarted::stop(&revived)) } => Exit::Done,
        () = ends.next() => {
            print_error("received a second signal: exiting immediately");
            Exit::Failed
        }
    };
    restarted::kill(&revived);
    exit
}

/// Sends SIGTERM to every node and waits. Dropping the handles then kills any node that is still running.
async fn stop(members: Vec<Member>) {
    let waits = members.into_iter().filter_map(|member| {
        let mut child = member.child?;
        // The child has not been reaped, so its pid is not reused.
        let _ = kill_process(Pid::from_raw(child.id()?.try_into().ok()?)?, Signal::TERM);
        Some(async move {
            if tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                let name = member.name;
                print_error(format_args!("{name} did not stop within {STOP_TIMEOUT:?}; killing it"));
            }
        })
    });
    // Collect first, so that all nodes are signalled before any is awaited.
    let waits: Vec<_> = waits.collect();
    join_all(waits).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tls_is_rejected_only_for_new_regions() {
        let dir = tempfile::tempdir().unwrap();
        let args = |names: &[&str], section| {
            let mut args = DevArgs {
                regions: names.iter().map(|&name| name.to_owned()).collect(),
                ..DevArgs::default()
            };
            let cert = crate::config::table::find(section, "cert").unwrap();
            args.server.settings.push((cert, "cert.pem".to_owned()));
            args
        };
        let names = ["eu", "us"];
        regions::check_tls(&args(&[], "tls"), dir.path()).unwrap();
        regions::check_tls(&args(&names, "gateway"), dir.path()).unwrap();
        for name in names {
            let refused = regions::check_tls(&args(&names, "tls"), dir.path());
            assert!(matches!(refused, Err(DevClusterError::NewRegionsWithTls)));
            let region = dir.path().join(name);
            std::fs::create_dir(&region).unwrap();
            std::fs::write(addresses_file(&region), "[]").unwrap();
        }
        regions::check_tls(&args(&names, "tls"), dir.path()).unwrap();
    }

    #[test]
    fn saved_ports_are_reused_and_node_count_must_match() {
        let dir = tempfile::tempdir().unwrap();
        let args = |nodes| DevArgs {
            nodes,
            ..DevArgs::default()
        };
        let place = |port| Addresses {
            client: loopback(port),
            monitor: loopback(port + 1),
            peer: loopback(port + 2),
            gateway: None,
        };
        let text = serde_json::to_vec(&[place(1000), place(2000), place(3000)]).unwrap();
        std::fs::write(addresses_file(dir.path()), &text).unwrap();
        let saved = choose_addresses(&args(3), &Region::only(dir.path())).unwrap();
        assert_eq!((saved.len(), saved[2].peer.port()), (3, 3002));
        let refused = choose_addresses(&args(4), &Region::only(dir.path()))
            .unwrap_err()
            .to_string();
        assert!(refused.contains("--nodes 3"), "{refused}");
        let refused = single_node_conflict(dir.path()).unwrap().to_string();
        assert!(refused.contains("--nodes 3"), "{refused}");

        // A cluster cannot start in a single node's directory. If a directory holds the data of both, either can start.
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(IDENTITY_FILE), "").unwrap();
        let refused = choose_addresses(&args(3), &Region::only(dir.path()))
            .unwrap_err()
            .to_string();
        assert!(refused.contains("data of a single node"), "{refused}");
        std::fs::write(addresses_file(dir.path()), text).unwrap();
        assert_eq!(
            (
                choose_addresses(&args(3), &Region::only(dir.path())).unwrap().len(),
                single_node_conflict(dir.path()).map(|error| error.to_string())
            ),
            (3, None)
        );
    }
}
