//! The handle from which all other handles and calls start.

use std::sync::Arc;

use crate::connection::Connection;
use crate::{ClientConfig, ClientError, PublisherBuilder, ReaderBuilder, proto};

/// A handle to a cluster. Cloning is cheap, and clones share connections.
///
/// Connections are opened lazily and reopened after a failure. A failed call is retried if it is known to have had no
/// effect, or if it is idempotent. Retries rotate through the configured addresses and the other nodes of the cluster,
/// which the client discovers from the first node that responds (see [`ClientConfig::learn_nodes`]). Once a response
/// has identified the leader of a stream, publishes go directly to that node.
///
/// At the user's session quota, opening a session fails with `QUOTA_EXCEEDED` within about 2 seconds, and a session that
/// is reconnecting keeps trying for its `retry_for`. A rate quota delays a session without an error.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError};
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// for stream in client.list_streams("").await? {
///     println!("{}", stream.spec.unwrap_or_default().name);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) connection: Arc<Connection>,
    pub(crate) consistency: proto::Consistency,
    /// If set, updates, deletions and purges apply only to the stream with this ID. See [`Client::meaning`].
    pub(crate) pinned_stream_id: Option<Arc<str>>,
    /// Whether publishing and processing create OpenTelemetry spans.
    pub(crate) is_traced: bool,
}

impl Client {
    /// Connects without TLS to one address or a comma-separated list (`a:7411,b:7411`). Fails if no server responds.
    pub async fn connect(addresses: &str) -> Result<Self, ClientError> {
        let client = Self::for_addresses(addresses)?;
        client.server_info().await?;
        Ok(client)
    }

    pub(crate) fn for_addresses(addresses: &str) -> Result<Self, ClientError> {
        let addresses = addresses.split(',').map(str::trim).filter(|a| !a.is_empty());
        Self::new(ClientConfig::new(addresses))
    }

    /// Validates the configuration and creates a client. The first call connects, and requires a Tokio runtime.
    pub fn new(config: ClientConfig) -> Result<Self, ClientError> {
        Connection::new(config.bounded()).map(Self::of)
    }

    pub(crate) fn of(connection: Arc<Connection>) -> Self {
        Client {
            connection,
            consistency: proto::Consistency::Linearizable,
            pinned_stream_id: None,
            is_traced: false,
        }
    }

    /// Sets the consistency level of reads.
    ///
    /// [`Local`](proto::Consistency::Local) reads return the state that one replica has applied. They work without a
    /// leader, and report how stale they may be.
    pub fn with_consistency(mut self, consistency: proto::Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Returns a client whose [`retry_for`](ClientConfig::retry_for) is at least `time`. It has its own connections.
    pub fn with_retries_for(&self, time: std::time::Duration) -> Result<Self, ClientError> {
        Ok(Client {
            connection: self.connection.with_retries_for(time)?,
            ..self.clone()
        })
    }

    /// Returns a client whose stream updates, deletions and purges are pinned to the ID of `stream`.
    ///
    /// These calls fail if the name refers to a different stream by the time they run.
    pub fn meaning(&self, stream: &proto::Stream) -> Self {
        Client {
            pinned_stream_id: Some(stream.stream_id.as_str().into()),
            ..self.clone()
        }
    }

    /// Returns a builder for a publisher to `stream`.
    pub fn publisher(&self, stream: impl Into<String>) -> PublisherBuilder {
        PublisherBuilder::new(Arc::clone(&self.connection), stream.into(), self.is_traced)
    }

    /// Returns a builder for a reader of `stream`.
    pub fn reader(&self, stream: impl Into<String>) -> ReaderBuilder {
        ReaderBuilder::new(Arc::clone(&self.connection), stream.into(), self.consistency)
    }
}
