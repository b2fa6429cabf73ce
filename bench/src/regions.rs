//! Two three-node clusters on this machine, connected by a link with a 40 ms round trip.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mainstem_client::Client;
use mainstem_client::proto::{CreateMirrorRequest, LinkState, Remote, RemoteRight, Sharing, StreamSpec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::process::free_ports;
use crate::report::Rows;
use crate::variant::Variant;

pub const NODES: usize = 3;
/// Message size in most benchmarks.
pub const MESSAGE_BYTES: usize = 128;
const ONE_WAY: Duration = Duration::from_millis(20);
const ROUND_TRIP: Duration = Duration::from_millis(40);
/// Number of round trips that are measured.
const ROUND_TRIPS: usize = 51;
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks in flight per direction of a connection. Enough not to limit throughput.
const CHUNKS_IN_FLIGHT: usize = 1_024;
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Whether the link is up. While it is down, existing connections are closed and new ones fail.
pub type Gate = watch::Sender<bool>;

/// Starts a proxy that forwards connections to `target` with added latency, and returns its address.
pub async fn delay_proxy(target: String, gate: &Gate) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let open = gate.subscribe();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let (target, mut open) = (target.clone(), open.clone());
            tokio::spawn(async move {
                let pass = async {
                    let Ok(far) = TcpStream::connect(target).await else {
                        return;
                    };
                    let _ = (near.set_nodelay(true), far.set_nodelay(true));
                    let ((from_near, to_near), (from_far, to_far)) = (near.into_split(), far.into_split());
                    tokio::join!(forward(from_near, to_far), forward(from_far, to_near));
                };
                tokio::select! {
                    _ = open.wait_for(|open| !open) => {}
                    () = pass => {}
                }
            });
        }
    });
    Ok(address)
}

/// Forwards one direction of a connection with added latency.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (chunks, mut due) = mpsc::channel::<(Instant, Bytes)>(CHUNKS_IN_FLIGHT);
    let take = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length) = from.read(&mut buffer).await {
            let chunk = Bytes::copy_from_slice(&buffer[..length]);
            if length == 0 || chunks.send((Instant::now() + ONE_WAY, chunk)).await.is_err() {
                break;
            }
        }
    };
    let give = async move {
        while let Some((at, chunk)) = due.recv().await {
            tokio::time::sleep_until(at).await;
            if to.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(take, give);
}

/// Measures the median round trip of one byte through the proxy. It slightly exceeds the nominal value, because timers
/// have millisecond resolution.
pub async fn measured_round_trip(gate: &Gate) -> Result<Duration> {
    let echo = TcpListener::bind("127.0.0.1:0").await?;
    let mut near = TcpStream::connect(delay_proxy(echo.local_addr()?.to_string(), gate).await?).await?;
    let (mut far, _) = echo.accept().await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    tokio::spawn(async move {
        while let Ok(byte) = far.read_u8().await {
            if far.write_u8(byte).await.is_err() {
                break;
            }
        }
    });
    let mut times = Vec::new();
    for _ in 0..ROUND_TRIPS {
        let sent = Instant::now();
        near.write_u8(0).await?;
        near.read_u8().await?;
        times.push(sent.elapsed());
    }
    times.sort_unstable();
    Ok(times[ROUND_TRIPS / 2])
}

/// Returns a row builder with the conditions of a two-region benchmark.
pub fn rows_of(lab: &Lab, name: &str, rounds: usize) -> Rows {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("regions", format!("2 of {NODES} nodes each, on one machine"));
    rows.condition("round_trip", format!("{} ms", ROUND_TRIP.as_millis()));
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("replicas", NODES);
    rows.condition("rounds", rounds);
    rows
}

/// Two linked clusters.
pub struct Regions {
    pub eu: Server,
    pub us: Server,
    pub gate: Gate,
}

impl Regions {
    pub async fn start(lab: &Lab) -> Result<Self> {
        Self::start_with(lab, &[]).await
    }

    /// Starts regions that have NATS listeners, and that share names and users.
    pub async fn sharing(lab: &Lab) -> Result<Self> {
        let regions = Self::start_with(lab, &[crate::nats::LISTEN_FLAG]).await?;
        set_sharing(&regions.eu.client().await?, &regions.us.client().await?, true).await?;
        Ok(regions)
    }

    async fn start_with(lab: &Lab, flags: &[&str]) -> Result<Self> {
        let gate = Gate::new(true);
        let (eu, eu_at) = region(lab, "eu", &gate, flags).await?;
        let (us, us_at) = region(&lab.with_variant(Variant::PLAIN), "us", &gate, flags).await?;
        for (server, other, addresses) in [(&eu, "us", us_at), (&us, "eu", eu_at)] {
            let remote = Remote {
                name: other.to_owned(),
                addresses,
                rights: [
                    RemoteRight::Read,
                    RemoteRight::Publish,
                    RemoteRight::Admin,
                    RemoteRight::Mirror,
                    RemoteRight::TakeOver,
                ]
                .map(i32::from)
                .to_vec(),
                ..Remote::default()
            };
            server.client().await?.set_remote(remote, false).await?;
        }
        let regions = Self { eu, us, gate };
        for server in [&regions.eu, &regions.us] {
            until_linked(&server.client().await?).await?;
        }
        Ok(regions)
    }

    /// Creates the stream in `eu`.
    pub async fn create(&self) -> Result<()> {
        let spec = StreamSpec {
            name: STREAM.to_owned(),
            replicas: NODES as u32,
            ..StreamSpec::default()
        };
        self.eu.create_as(spec).await
    }

    /// Creates a mirror of the stream in `us`.
    pub async fn mirror(&self) -> Result<()> {
        let request = CreateMirrorRequest {
            name: STREAM.to_owned(),
            cluster: "eu".to_owned(),
            ..CreateMirrorRequest::default()
        };
        self.us.client().await?.create_mirror(request).await?;
        Ok(())
    }

    /// Waits until the mirror has `messages` messages.
    pub async fn mirrored(&self, messages: u64) -> Result<()> {
        let client = &self.us.client().await?;
        until("the mirror has everything", || async move {
            let stream = client.get_stream(STREAM).await?;
            let has = stream.shards.iter().map(|shard| shard.messages).sum::<u64>();
            ensure!(has <= messages, "the mirror has {has} messages of {messages}");
            Ok(has == messages)
        })
        .await
    }
}

/// Waits until the link of every node in the client's region is up.
pub async fn until_linked(client: &Client) -> Result<()> {
    until("the link is up", || async move {
        let links = client
            .remotes()
            .await?
            .remotes
            .into_iter()
            .flat_map(|remote| remote.links);
        Ok(links.filter(|link| link.state() == LinkState::Up).count() >= NODES)
    })
    .await
}

/// Makes both regions share names and users, or neither.
pub async fn set_sharing(eu: &Client, us: &Client, is_shared: bool) -> Result<()> {
    for (client, other) in [(eu, "us"), (us, "eu")] {
        until("the cluster has its latest version", || async move {
            let latest = client.nodes(false).await?[0].cluster_version_max;
            Ok(client.server_info().await?.cluster_version == latest)
        })
        .await?;
        let mut sharing = Sharing::default();
        (sharing.names, sharing.users) = (is_shared, is_shared);
        client.set_link_sharing(other, sharing).await?;
    }
    Ok(())
}

async fn region(lab: &Lab, name: &str, gate: &Gate, extra_flags: &[&str]) -> Result<(Server, Vec<String>)> {
    let listen: Vec<String> = (free_ports(NODES + usize::from(lab.variant.remote))?.iter())
        .map(|port| format!("127.0.0.1:{port}"))
        .collect();
    let mut advertised = Vec::new();
    for address in &listen {
        // In a remote variant, every advertised address leads to the additional node, which has no replica.
        let address = listen.get(NODES).unwrap_or(address);
        advertised.push(delay_proxy(address.clone(), gate).await?);
    }
    let flags = |node: usize| {
        let own = [
            ("--cluster-name", name.to_owned()),
            ("--gateway-listen", listen[node].clone()),
            ("--gateway-advertise", advertised[node].clone()),
        ];
        own.into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value])
            .chain(extra_flags.iter().map(ToString::to_string))
            .collect()
    };
    let server = Server::cluster_with(lab, NODES, None, flags).await;
    Ok((server.with_context(|| format!("cluster {name}"))?, advertised))
}

/// Polls `condition` until it holds.
pub async fn until<F: Future<Output = Result<bool>>>(what: &str, mut condition: impl FnMut() -> F) -> Result<()> {
    let begin = Instant::now();
    while !condition().await? {
        ensure!(
            begin.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?} waiting until {what}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
