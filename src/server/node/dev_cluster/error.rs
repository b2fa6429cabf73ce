//! Errors of starting a development cluster.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::START_TIMEOUT;

/// A development cluster cannot be started in a directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DevClusterError {
    #[error("{} holds a cluster of {count} nodes: start it with --nodes {count}, or use another directory", dir.display())]
    OtherNodeCount { dir: PathBuf, count: usize },
    #[error("{dir} holds the data of a single node: start it with `mainstem dev --data-dir {dir}`, or use another \
         directory for a cluster", dir = dir.display())]
    HoldsSingleNode { dir: PathBuf },
    #[error("{dir} holds a cluster of {count} nodes: start it with `mainstem dev --nodes {count} --data-dir {dir}`, or \
         use another directory", dir = dir.display())]
    HoldsCluster { dir: PathBuf, count: usize },
    #[error("{} holds the regions {regions}: start it with --regions {regions}, or use another directory", dir.display())]
    OtherRegions { dir: PathBuf, regions: String },
    #[error("{} holds a cluster without regions: use another directory", dir.display())]
    HoldsNoRegions { dir: PathBuf },
    #[error("--regions needs at least two different names, as in --regions eu,us")]
    TooFewRegions,
    #[error(
        "--regions cannot link new regions when tls.cert (--tls-cert) is set, because `mainstem dev` connects to its \
         nodes without TLS: omit the TLS settings, or use `mainstem deploy` to configure regions with TLS"
    )]
    NewRegionsWithTls,
    #[error("--listen must be ADDRESS:PORT such as 127.0.0.1:7411, got {0}")]
    ListenAddress(String),
    #[error("cannot read {}: {error}; remove the file, or use another directory", path.display())]
    AddressesFile { path: PathBuf, error: serde_json::Error },
    #[error("{}: {error}", path.display())]
    RegionsFile { path: PathBuf, error: serde_json::Error },
    #[error("cannot read {}: {error}", path.display())]
    PortsFile { path: PathBuf, error: serde_json::Error },
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
    #[error("cannot write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("cannot create {}: {error}", path.display())]
    CreateDir { path: PathBuf, error: io::Error },
    #[error("cannot start {node}: {error}")]
    Launch { node: String, error: io::Error },
    #[error("the first node did not report its peer address")]
    NoPeerAddress,
    #[error("{node} exited unexpectedly ({status}); last lines of {}:\n{last_lines}", log.display())]
    Exited {
        node: String,
        status: String,
        log: PathBuf,
        last_lines: String,
    },
    #[error("{node} is not ready after {START_TIMEOUT:?}:\n{last_lines}")]
    NotReady { node: String, last_lines: String },
}

/// The nodes are running, but the clusters are not yet healthy or linked.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReady {
    #[error("no node has reported its address")]
    NoAddress,
    #[error("no node of {0} has reported its address")]
    NoAddressInRegion(String),
    #[error(transparent)]
    Connect(tonic::transport::Error),
    #[error("{address}: {error}")]
    ConnectTo {
        address: String,
        error: tonic::transport::Error,
    },
    #[error("{0} does not respond")]
    Timeout(SocketAddr),
    #[error("{}", .0.message())]
    Request(Box<tonic::Status>),
    #[error("{0}")]
    Problem(String),
    #[error("{live} of {expected} nodes are online")]
    NodesOffline { live: usize, expected: usize },
    #[error("the catalog has only {0} voters")]
    TooFewVoters(u32),
    #[error("no node has reported its links yet")]
    NoLinks,
    #[error("{reason}")]
    LinkDown { reason: String },
}

impl From<tonic::Status> for NotReady {
    fn from(status: tonic::Status) -> Self {
        Self::Request(Box::new(status))
    }
}
