//! A node of a region, started as `mainstem server` starts it.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use clap::{Args as _, FromArgMatches as _};
use futures_util::FutureExt as _;
use mainstem::node::config::Effective;
use mainstem::node::start::{OpenStore, start_with};
use mainstem::node::{Config, Exit, ServerArgs};
use mainstem::storage::{Store, StoreOptions};
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::api::Region;
use crate::env::disk::Disk;
use crate::env::host;
use crate::env::net::NodeNo;
use crate::env::sockets::address;

const PEER_PORT: u16 = 1;
pub const CLIENT_PORT: u16 = 2;
pub const GATEWAY_PORT: u16 = 3;
const MONITOR_PORT: u16 = 4;
pub const NATS_PORT: u16 = 5;
pub const KAFKA_PORT: u16 = 6;

/// A node, running or not.
pub struct Node {
    /// The node's number in the network, which is unique across regions.
    pub no: NodeNo,
    pub region: Region,
    config: Config,
    pub disk: Disk,
    /// Error of the node's wall clock.
    pub wall_offset_ms: i64,
    /// When the node is started again, if it is down.
    pub restart_at: Option<u64>,
    /// Whether a file of the node has been damaged, so that it may exit.
    pub is_damaged: bool,
    pub run: Option<Run>,
}

/// A running node.
pub struct Run {
    pub runtime: Runtime,
    /// The store, once the node has opened it.
    pub store: Option<Arc<Store>>,
    opened: Arc<Mutex<Option<Arc<Store>>>>,
    /// Set once the node serves clients.
    pub ready: Arc<OnceLock<()>>,
    /// Stops the node as SIGTERM does.
    pub stop: CancellationToken,
    process: JoinHandle<Exit>,
    /// Time of the node's next timer.
    pub deadline: Option<u64>,
    pub paused_until: u64,
    /// When the log write that is in flight completes.
    pub write_done_at: Option<u64>,
    pub flush_at: u64,
}

impl Node {
    /// Configures a node that joins the cluster of `founder`, or founds it.
    pub fn new(no: NodeNo, region: Region, founder: NodeNo, dir: PathBuf, has_kafka: bool) -> Self {
        let membership = if no == founder {
            "--bootstrap".to_owned()
        } else {
            format!("--join {}", address(founder, PEER_PORT))
        };
        let [peer, client, gateway, monitor, nats] =
            [PEER_PORT, CLIENT_PORT, GATEWAY_PORT, MONITOR_PORT, NATS_PORT].map(|port| address(no, port));
        let mut line = format!(
            "server --name node-{no} --cluster-name {region} {membership} --data-dir {} --zone {} --listen {client} \
             --peer-listen {peer} --gateway-listen {gateway} --monitor-listen {monitor} --nats-listen {nats} \
             --raft-pool-groups 1 --replace-after 10m --upgrade-delay 0s --storage-log-write-buffer 16MiB \
             --gateway-unauthenticated",
            dir.display(),
            super::rescue::zone(no),
        );
        if has_kafka {
            line += &format!(" --kafka-listen {}", address(no, KAFKA_PORT));
        }
        let matches = ServerArgs::augment_args(clap::Command::new("server")).get_matches_from(line.split(' '));
        let effective = Effective::load(&ServerArgs::from_arg_matches(&matches).unwrap(), &|_| None, &[]).unwrap();
        effective.check().unwrap();
        Self {
            no,
            region,
            config: effective.config,
            disk: Disk::new(dir),
            wall_offset_ms: 0,
            restart_at: None,
            is_damaged: false,
            run: None,
        }
    }

    /// Starts the node's process, which makes progress when its runtime runs.
    pub fn start(&mut self) {
        let (runtime, stop) = (new_runtime(), CancellationToken::new());
        let (opened, ready) = (Arc::<Mutex<_>>::default(), Arc::<OnceLock<()>>::default());
        let (slot, signal) = (opened.clone(), ready.clone());
        let open: OpenStore = Arc::new(move |options| {
            let threads = false;
            Store::open(StoreOptions { threads, ..options }, None).inspect(|store| *slot.lock() = Some(store.clone()))
        });
        let process = runtime.spawn(mainstem::node::run(
            self.config.clone(),
            |context| start_with(context, open),
            stop.clone(),
            move |_| signal.set(()).unwrap(),
        ));
        self.restart_at = None;
        self.run = Some(Run {
            runtime,
            store: None,
            opened,
            ready,
            stop,
            process,
            deadline: Some(host::now()),
            paused_until: 0,
            write_done_at: None,
            flush_at: host::now(),
        });
    }
}

impl Run {
    /// Returns the next time at which the node has work that does not come from the network.
    pub fn next_at(&self) -> u64 {
        let times = [self.deadline, self.write_done_at].into_iter().flatten();
        times.fold(self.flush_at, u64::min).max(self.paused_until)
    }

    /// Returns whether the node has opened its store since the previous call.
    pub fn has_opened_store(&mut self) -> bool {
        let Some(store) = self.opened.lock().take() else {
            return false;
        };
        self.store = Some(store);
        true
    }

    /// Returns the exit code if the process has ended.
    pub fn exit(&mut self) -> Option<Exit> {
        let ended = self.process.is_finished().then(|| (&mut self.process).now_or_never())?;
        ended.map(|exit| exit.expect("the node does not panic"))
    }

    /// Stops all of the node's tasks immediately, and returns the store.
    pub fn end(self) -> Option<Arc<Store>> {
        self.store
    }
}

pub fn new_runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime can be made")
}
