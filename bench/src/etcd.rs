//! An etcd cluster with its default settings, and the two calls of its `KV` service that the benchmark needs.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::lab::Lab;
use crate::process::{Process, free_ports};
use crate::regions::until;

/// The name of the system and of its program.
pub const ETCD: &str = "etcd";

/// A `PutRequest`, or without the value a `RangeRequest` for one key.
#[derive(prost::Message)]
struct Request {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(prost::Message)]
struct Response {
    #[prost(message, optional, tag = "2")]
    found: Option<KeyValue>,
}

#[derive(prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

pub struct Etcd {
    nodes: Vec<(Process, TempDir)>,
    urls: Vec<String>,
}

impl Etcd {
    /// Returns the version of the program on the `PATH`, if there is one.
    pub fn version() -> Option<String> {
        let output = String::from_utf8(Command::new(ETCD).arg("--version").output().ok()?.stdout).ok()?;
        Some(output.lines().next()?.rsplit(' ').next()?.to_owned())
    }

    pub async fn start(lab: &Lab, count: usize) -> Result<Self> {
        let mut urls = Vec::from_iter(
            free_ports(2 * count)?
                .iter()
                .map(|port| format!("http://127.0.0.1:{port}")),
        );
        let peers = urls.split_off(count);
        let members = Vec::from_iter(peers.iter().enumerate().map(|(name, url)| format!("{name}={url}"))).join(",");
        let mut nodes = Vec::new();
        for (name, (url, peer)) in urls.iter().zip(&peers).enumerate() {
            let (dir, mut command) = (lab.dir()?, Command::new(ETCD));
            command
                .current_dir(dir.path())
                .args(["--name", &name.to_string(), "--initial-cluster", &members]);
            command.args(["--listen-client-urls", url, "--advertise-client-urls", url]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            nodes.push((Process::start(command, dir.path())?, dir));
        }
        let etcd = Self { nodes, urls };
        for node in 0..count {
            let get = || async { etcd.connect(node).await?.get("ready".into()).await };
            let ready = until("etcd is ready", || async {
                Ok(matches!(
                    tokio::time::timeout(Duration::from_secs(1), get()).await,
                    Ok(Ok(_))
                ))
            });
            ready.await.with_context(|| etcd.nodes[node].0.output_tail())?;
        }
        Ok(etcd)
    }

    /// Opens connection `number`. Successive connections go to different nodes, like the calls of etcd's own client.
    pub async fn connect(&self, number: usize) -> Result<Connection> {
        Ok(Connection(
            Channel::from_shared(self.urls[number % self.urls.len()].clone())?
                .connect()
                .await?,
        ))
    }

    pub fn cpu(&self) -> Result<Duration> {
        self.nodes.iter().map(|(process, _)| process.cpu()).sum()
    }
}

#[derive(Clone)]
pub struct Connection(Channel);

impl Connection {
    pub async fn put(self, key: String, value: Bytes) -> Result<()> {
        self.call("/etcdserverpb.KV/Put", key, value).await.map(drop)
    }

    /// Reads a key linearizably.
    pub async fn get(self, key: String) -> Result<Option<Bytes>> {
        let response = self.call("/etcdserverpb.KV/Range", key, Bytes::new()).await?;
        Ok(response.found.map(|found| found.value))
    }

    async fn call(self, path: &str, key: String, value: Bytes) -> Result<Response> {
        let (mut grpc, request) = (
            tonic::client::Grpc::new(self.0),
            tonic::Request::new(Request { key, value }),
        );
        grpc.ready().await?;
        Ok(grpc
            .unary(request, path.parse()?, tonic_prost::ProstCodec::default())
            .await?
            .into_inner())
    }
}
