//! TCP proxies that stall, break, delay or throttle connections between nodes, independently in each direction.
//!
//! A node advertises its proxy's address and listens on another. The proxy identifies the connecting node by looking up
//! the socket's owner in `/proc`. Faults can therefore target one pair of nodes without any knowledge of the protocol.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::RngExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Open,
    /// Bytes are buffered until the link opens again, as in a short network outage.
    Held,
    /// Connections are closed and new ones fail, as with a rejecting firewall or a long outage.
    Broken,
}

/// The properties of a link in one direction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    pub flow: Flow,
    pub delay: Duration,
    /// Probability that a chunk of up to 64 KiB is delayed by [`RETRANSMIT_DELAY`], which simulates packet loss.
    pub loss: f64,
    /// The bandwidth of each connection; `None`: unlimited.
    pub bytes_per_second: Option<u32>,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            flow: Flow::Open,
            delay: Duration::ZERO,
            loss: 0.0,
            bytes_per_second: None,
        }
    }
}

impl From<Flow> for Link {
    fn from(flow: Flow) -> Self {
        Self {
            flow,
            ..Self::default()
        }
    }
}

/// The cost of a lost packet: TCP's minimum retransmission timeout.
pub const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 64;

/// The two directions of a connection. `there` is from the initiator, and `back` is towards it.
#[derive(Clone)]
struct Pair {
    there: watch::Receiver<Link>,
    back: watch::Receiver<Link>,
}

/// A single proxy that treats all connections alike.
pub struct Proxy {
    pub address: String,
    pub connections: Arc<AtomicU64>,
    there: watch::Sender<Link>,
    back: watch::Sender<Link>,
    /// Set to 0 to simulate that the target process has exited.
    pid: Arc<AtomicU32>,
}

impl Proxy {
    pub async fn new(target: String) -> Self {
        let there = watch::Sender::new(Link::default());
        let back = watch::Sender::new(Link::default());
        let pair = Pair {
            there: there.subscribe(),
            back: back.subscribe(),
        };
        let connections = Arc::default();
        let pid = Arc::new(AtomicU32::new(1));
        let address = serve(target, pid.clone(), Arc::clone(&connections), move |_, _| {
            Some(pair.clone())
        })
        .await;
        Self {
            address,
            connections,
            there,
            back,
            pid,
        }
    }

    /// Sets the link properties for both directions.
    pub fn set(&self, link: impl Into<Link>) {
        let link = link.into();
        self.set_each(link, link);
    }

    /// Sets the link properties separately for traffic from and to the initiator.
    pub fn set_each(&self, there: Link, back: Link) {
        self.there.send_replace(there);
        self.back.send_replace(back);
    }

    /// Closes all connections and refuses new ones, as if the target process had exited.
    pub fn shut_down(&self) {
        self.pid.store(0, Ordering::Release);
        self.set(Flow::Broken);
    }

    /// Stalls or resumes traffic. A stalled proxy still accepts connections.
    pub fn stall(&self, stalled: bool) {
        self.set(if stalled { Flow::Held } else { Flow::Open });
    }
}

/// Returns an unused address that stays free across node restarts. Each test process has its own loopback IP address.
pub fn own_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let pid = std::process::id();
    let port = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("127.{}.{}.{}:{port}", 64 + (pid >> 16 & 63), pid >> 8 & 255, pid & 255)
}

/// Interval at which a proxy checks whether its target process is running.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Starts a proxy to `target` and returns its address. While `pid` is 0, connections are refused, as they would be
/// without a proxy.
async fn serve(
    target: String,
    pid: Arc<AtomicU32>,
    connections: Arc<AtomicU64>,
    pair_of: impl Fn(SocketAddr, SocketAddr) -> Option<Pair> + Send + Sync + 'static,
) -> String {
    let mut listener = Some(TcpListener::bind(own_address()).await.unwrap());
    let own = listener.as_ref().expect("bound").local_addr().unwrap();
    let pair_of = Arc::new(pair_of);
    tokio::spawn(async move {
        loop {
            if pid.load(Ordering::Acquire) == 0 {
                listener = None;
            } else if listener.is_none() {
                listener = TcpListener::bind(own).await.ok();
            }
            let Some(open) = &listener else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            let accepted = tokio::time::timeout(POLL_INTERVAL, open.accept()).await;
            let Ok(Ok((inside, from))) = accepted else {
                continue;
            };
            connections.fetch_add(1, Ordering::Relaxed);
            let (target, pair_of) = (target.clone(), pair_of.clone());
            tokio::spawn(async move {
                // The lookup reads `/proc`, which blocks.
                let pair = tokio::task::spawn_blocking(move || pair_of(from, own)).await;
                if let Ok(Some(pair)) = pair {
                    pass(inside, target, pair).await;
                }
            });
        }
    });
    own.to_string()
}

async fn pass(inside: TcpStream, target: String, pair: Pair) {
    let Pair { there, back } = pair;
    let (mut cut_there, mut cut_back) = (there.clone(), back.clone());
    let work = async {
        let Ok(outside) = TcpStream::connect(target).await else {
            return;
        };
        let _ = (inside.set_nodelay(true), outside.set_nodelay(true));
        let (from_inside, to_inside) = inside.into_split();
        let (from_outside, to_outside) = outside.into_split();
        tokio::join!(
            pump(from_inside, to_outside, there),
            pump(from_outside, to_inside, back)
        );
    };
    // Dropping the streams closes both connections.
    tokio::select! {
        () = work => {}
        _ = cut_there.wait_for(|link| link.flow == Flow::Broken) => {}
        _ = cut_back.wait_for(|link| link.flow == Flow::Broken) => {}
    }
}

/// Copies one direction of a connection. Each chunk is written after the link's delay, once the link is open.
async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, link: watch::Receiver<Link>) {
    let (pieces, mut due) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let mut gate = link.clone();
    let take = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut rng = crate::rng();
        let mut last = Instant::now();
        while let Ok(n) = from.read(&mut buffer).await {
            if n == 0 {
                break;
            }
            let now = *link.borrow();
            if let Some(rate) = now.bytes_per_second {
                tokio::time::sleep(Duration::from_secs_f64(n as f64 / f64::from(rate))).await;
            }
            let again = rng.random_bool(now.loss.clamp(0.0, 1.0));
            let at = Instant::now() + now.delay + if again { RETRANSMIT_DELAY } else { Duration::ZERO };
            // TCP preserves order, so later chunks wait for a retransmitted one.
            last = last.max(at);
            if pieces.send((last, buffer[..n].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let give = async move {
        while let Some((at, piece)) = due.recv().await {
            tokio::time::sleep_until(at).await;
            if gate.wait_for(|link| link.flow != Flow::Held).await.is_err() || to.write_all(&piece).await.is_err() {
                return;
            }
        }
        // A held link also delays the close.
        let _ = gate.wait_for(|link| link.flow != Flow::Held).await;
    };
    tokio::join!(take, give);
}

/// The links between the nodes of a cluster. Clones share it.
#[derive(Clone, Default)]
pub struct Net {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Links by sender and receiver index.
    links: Mutex<HashMap<(usize, usize), watch::Sender<Link>>>,
    /// The process ID of each node, or 0 if it is not running.
    pids: Mutex<Vec<Arc<AtomicU32>>>,
}

impl Net {
    /// Adds a node whose peer listener is at `target` and whose process ID will be stored in `pid`. Returns the address
    /// that the node must advertise.
    pub async fn add(&self, target: String, pid: Arc<AtomicU32>) -> String {
        let number = {
            let mut pids = self.inner.pids.lock().unwrap();
            pids.push(pid.clone());
            pids.len() - 1
        };
        let net = self.clone();
        let serving = serve(target, pid, Arc::default(), move |from, own| {
            let who = net.owner_of(from, own)?;
            Some(Pair {
                there: net.link(who, number).subscribe(),
                back: net.link(number, who).subscribe(),
            })
        });
        serving.await
    }

    fn link(&self, from: usize, to: usize) -> watch::Sender<Link> {
        let mut links = self.inner.links.lock().unwrap();
        links.entry((from, to)).or_default().clone()
    }

    /// Sets the properties of the link from `from` to `to`.
    pub fn set(&self, from: usize, to: usize, link: impl Into<Link>) {
        self.link(from, to).send_replace(link.into());
    }

    /// Resets all links to open, with no delay or loss.
    pub fn heal(&self) {
        for link in self.inner.links.lock().unwrap().values() {
            link.send_replace(Link::default());
        }
    }

    /// Returns the index of the node that opened a connection.
    fn owner_of(&self, from: SocketAddr, own: SocketAddr) -> Option<usize> {
        let inode = socket_inode(from, own)?;
        let wanted = format!("socket:[{inode}]");
        let pids: Vec<u32> = {
            let pids = self.inner.pids.lock().unwrap();
            pids.iter().map(|pid| pid.load(Ordering::Acquire)).collect()
        };
        pids.iter().position(|pid| {
            *pid > 0
                && std::fs::read_dir(format!("/proc/{pid}/fd"))
                    .into_iter()
                    .flatten()
                    .flatten()
                    .any(|fd| std::fs::read_link(fd.path()).is_ok_and(|to| to.as_os_str() == wanted.as_str()))
        })
    }
}

/// Returns the inode of the IPv4 socket with these local and remote addresses.
fn socket_inode(local: SocketAddr, remote: SocketAddr) -> Option<String> {
    let hex = |address: SocketAddr| match address {
        SocketAddr::V4(v4) => format!("{:08X}:{:04X}", u32::from_ne_bytes(v4.ip().octets()), v4.port()),
        SocketAddr::V6(_) => unreachable!("the proxies listen on an IPv4 address"),
    };
    let (local, remote) = (hex(local), hex(remote));
    let table = std::fs::read_to_string("/proc/net/tcp").ok()?;
    let (_, line) = table.split_once(&format!(": {local} {remote} "))?;
    line.split_whitespace().nth(6).map(ToString::to_string)
}
