//! Server selection, node discovery and retries.
//!
//! A client starts with its configured addresses and discovers the other nodes from the first node that responds. Any
//! node accepts any request, so the client uses one address until it fails. If a response identifies the leader of a
//! stream, requests for that stream go to the leader for as long as it is reachable.

mod call;
mod catalog_problem;
mod certificates;
mod channel;
mod identity;
mod key;
mod linked;
pub(crate) mod liveness;
pub(crate) mod redirect;
mod renewal;
mod version;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tonic::metadata::{Ascii, MetadataValue};

use self::call::{AnyResponse, Attempt};
use self::certificates::Certificates;
pub(crate) use self::channel::Channel;
use self::identity::KnownClusters;
pub(crate) use self::key::{Bearer, Secret};
pub(crate) use self::liveness::Inbox;
use self::liveness::with_liveness_check;
use super::config::ClientConfig;
use super::error::{ClientError, RetryClass, reason};
use crate::backoff::Backoff;
pub(crate) use crate::idempotency::{Idempotency, OpenRetries, should_retry};
use crate::wire::v1;
use crate::wire::v1::server_service_client::ServerServiceClient;

/// Maximum number of known addresses, including those of nodes that have left the cluster.
const ADDRESSES_MAX: usize = 256;
/// Maximum number of cached stream leaders. The cache is cleared when it is full.
const LEADERS_MAX: usize = 4_096;
/// How long a failed address is avoided.
const FAILED_ADDRESS_DELAY: Duration = Duration::from_secs(30);
/// Minimum interval between node discovery requests.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between node discovery requests after an address has failed.
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for best-effort `GetServerInfo` requests.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Connection state shared by a client and all handles created from it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) config: ClientConfig,
    /// All known server addresses. The list is append-only, so that indexes into it stay valid.
    addresses: RwLock<Vec<Arc<Address>>>,
    /// Index of the address that requests use by default.
    current: AtomicUsize,
    /// The cached leader of each stream, as an index into `addresses`.
    leaders: Mutex<HashMap<String, usize>>,
    discovery: Mutex<Discovery>,
    /// The linked cluster to which the servers forward all calls, if any.
    linked: Option<MetadataValue<Ascii>>,
    /// The API key or token that is sent with every call, if any.
    bearer: Option<Bearer>,
    certificates: Mutex<Certificates>,
    /// Forwarding connections for streams that live in linked clusters, by stream name.
    remote_streams: Mutex<HashMap<String, Arc<Connection>>>,
    /// The addresses at which a call has succeeded. Forwarding connections share the set with their parent.
    accepted: Arc<Mutex<HashSet<String>>>,
    /// Shared with every connection that is derived from this one.
    known_clusters: Arc<Mutex<KnownClusters>>,
}

/// The state of node discovery.
#[derive(Debug, Default)]
struct Discovery {
    /// When the node list was last requested.
    at: Option<Instant>,
    /// Whether an address has failed since the node list was last requested.
    stale: bool,
    /// ID of the cluster that the configured addresses belong to.
    cluster: String,
    /// Why the node that was last asked has no quorum of the catalog. Usually empty.
    catalog_problem: String,
}

#[derive(Debug)]
struct Address {
    name: String,
    /// Whether the address is configured or is advertised by a current node.
    in_use: AtomicBool,
    failed: Mutex<Option<Instant>>,
    /// The message of the last error at this address, unless the server was unreachable.
    last_error: Mutex<Option<String>>,
    /// When the server was last verified to belong to the cluster.
    verified: Mutex<Option<Instant>>,
    probes: Arc<liveness::Probes>,
    channel: Mutex<Option<Channel>>,
}

impl Address {
    fn new(name: &str) -> Arc<Self> {
        Arc::new(Address {
            name: name.to_owned(),
            in_use: AtomicBool::new(true),
            failed: Mutex::new(None),
            last_error: Mutex::new(None),
            verified: Mutex::new(None),
            probes: Arc::default(),
            channel: Mutex::new(None),
        })
    }

    fn is_in_use(&self) -> bool {
        self.in_use.load(Ordering::Relaxed)
    }

    fn has_failed(&self) -> bool {
        self.failed.lock().is_some_and(|at| at.elapsed() < FAILED_ADDRESS_DELAY)
    }
}

impl Connection {
    pub(crate) fn new(config: ClientConfig) -> Result<Arc<Self>, ClientError> {
        Self::build(None, None, config, Certificates::default(), None, Arc::default())
    }

    /// Creates a connection whose calls are forwarded to the linked cluster with this name.
    ///
    /// Node discovery is disabled: the remote nodes may be unreachable from here, and direct connections would bypass
    /// the link.
    pub(crate) fn via_link(&self, cluster: &str) -> Result<Arc<Self>, ClientError> {
        let bad = |_| ClientError::invalid(reason::BAD_CONFIG, format!("{cluster:?} is not a valid cluster name"));
        let config = ClientConfig {
            learn_nodes: false,
            ..self.config.clone()
        };
        let linked = Self::build(
            Some(cluster.parse().map_err(bad)?),
            self.bearer.clone(),
            config,
            self.certificates.lock().clone(),
            Some(self),
            Arc::clone(&self.known_clusters),
        )?;
        linked.inherit_failures(self);
        Ok(linked)
    }

    /// Creates a connection to the same cluster that authenticates with this key.
    pub(crate) fn with_bearer(&self, bearer: Bearer) -> Result<Arc<Self>, ClientError> {
        let connection = Self::build(
            self.linked.clone(),
            Some(bearer),
            self.config.clone(),
            self.certificates.lock().clone(),
            None,
            Arc::clone(&self.known_clusters),
        )?;
        for address in &connection.config.addresses {
            connection.endpoint(address)?;
        }
        Ok(connection)
    }

    /// Creates a connection to the same cluster that retries for at least `time`.
    pub(crate) fn with_retries_for(&self, time: Duration) -> Result<Arc<Self>, ClientError> {
        let mut config = self.config.clone();
        config.retry_for = config.retry_for.max(time);
        Self::build(
            self.linked.clone(),
            self.bearer.clone(),
            config.bounded(),
            self.certificates.lock().clone(),
            None,
            Arc::clone(&self.known_clusters),
        )
    }

    fn build(
        linked: Option<MetadataValue<Ascii>>,
        bearer: Option<Bearer>,
        config: ClientConfig,
        certificates: Certificates,
        parent: Option<&Self>,
        known_clusters: Arc<Mutex<KnownClusters>>,
    ) -> Result<Arc<Self>, ClientError> {
        config.check()?;
        let addresses = config.addresses.iter().map(|name| Address::new(name)).collect();
        Ok(Arc::new(Connection {
            config,
            addresses: RwLock::new(addresses),
            current: AtomicUsize::new(0),
            leaders: Mutex::default(),
            discovery: Mutex::default(),
            linked,
            bearer,
            certificates: Mutex::new(certificates),
            remote_streams: Mutex::default(),
            accepted: parent.map(|parent| Arc::clone(&parent.accepted)).unwrap_or_default(),
            known_clusters,
        }))
    }

    fn address(&self, index: usize) -> Arc<Address> {
        let addresses = self.addresses.read();
        // There is at least one address, and none is ever removed.
        Arc::clone(&addresses[index.min(addresses.len() - 1)])
    }

    /// Returns the number of addresses in use.
    pub(crate) fn address_count(&self) -> usize {
        self.addresses.read().iter().filter(|a| a.is_in_use()).count().max(1)
    }

    /// Returns the index of the address to use: the stream's leader if known, or else the current address.
    fn choose(&self, stream: Option<&str>) -> usize {
        let leader = stream.and_then(|stream| self.leaders.lock().get(stream).copied());
        leader.unwrap_or_else(|| self.current.load(Ordering::Relaxed))
    }

    /// Returns the connection to the address at `index` that all unary calls share, creating it on first use.
    fn shared_channel(&self, index: usize) -> Result<Channel, ClientError> {
        self.reload_certificates();
        let address = self.address(index);
        let mut slot = address.channel.lock();
        Ok(match &*slot {
            Some(channel) => channel.with_destination(self.destination(index)),
            None => slot.insert(self.channel(index)?).clone(),
        })
    }

    /// Creates a new connection to the address at `index`.
    fn channel(&self, index: usize) -> Result<Channel, ClientError> {
        let address = self.address(index);
        let endpoint = Arc::new(self.endpoint(&address.name)?);
        Ok(Channel::new(
            endpoint,
            self.destination(index),
            Arc::clone(&address.probes),
        ))
    }

    /// Opens a dedicated connection for a session, so that bulk data does not delay other calls.
    pub(crate) fn session_channel(&self, stream: &str) -> Result<(usize, Channel), ClientError> {
        self.reload_certificates();
        let index = self.choose(Some(stream));
        Ok((index, self.channel(index)?.renewable()))
    }

    /// Returns the index of an advertised address, adding it if necessary. Returns `None` if the address is invalid, if
    /// it must not receive the API key, or if the list is full.
    fn index_of(&self, name: &str) -> Option<usize> {
        if let Some(index) = self.addresses.read().iter().position(|a| a.name == name) {
            return Some(index);
        }
        if !self.config.learn_nodes || self.endpoint(name).is_err() {
            return None;
        }
        let mut addresses = self.addresses.write();
        if let Some(index) = addresses.iter().position(|a| a.name == name) {
            return Some(index);
        }
        if addresses.len() >= ADDRESSES_MAX {
            return None;
        }
        addresses.push(Address::new(name));
        Some(addresses.len() - 1)
    }

    /// Returns the index of an advertised address, unless the address failed recently.
    fn usable(&self, name: &str) -> Option<usize> {
        let index = self.index_of(name)?;
        (!self.address(index).has_failed()).then_some(index)
    }

    /// Like [`fail_over`](Self::fail_over), but if the server did respond, first asks it for the cluster's node list so
    /// that there are other nodes to try.
    pub(crate) async fn discover_and_fail_over(&self, index: usize, channel: Channel, error: &ClientError) {
        if !error.is_connection_failure() && should_retry(error, Idempotency::Safe) {
            self.discover_nodes(index, channel).await;
        }
        self.fail_over(index, error);
    }

    /// Records a failure of the address at `index`. The next attempt goes to the leader named in the error, or else to
    /// the next address.
    pub(crate) fn fail_over(&self, index: usize, error: &ClientError) {
        if error.is_access_denied() {
            // The node is healthy, and every other node would deny the request too.
            return;
        }
        if error.reason == reason::NOT_THIS_CLUSTER && !self.address(index).has_failed() {
            tracing::warn!(address = self.address(index).name, %error, "skipping a server of another cluster");
        }
        *self.address(index).last_error.lock() = (error.reason != reason::UNREACHABLE).then(|| error.message.clone());
        if error.is_connection_failure() {
            *self.address(index).failed.lock() = Some(Instant::now());
            // The connection may be dead although it is still open.
            *self.address(index).channel.lock() = None;
            self.discovery.lock().stale = true;
        } else if error.reason == "NO_QUORUM" {
            // Otherwise it would be asked again before the nodes that it cannot reach.
            *self.address(index).failed.lock() = Some(Instant::now());
        }
        self.leaders.lock().retain(|_, leader| *leader != index);
        let leader = if error.cluster().is_none() {
            error.leader.as_deref()
        } else {
            None
        };
        let next = leader.and_then(|leader| self.usable(leader));
        let next = next.unwrap_or_else(|| self.next_after(index));
        // Advance only if no other caller has done so, or concurrent failures would skip an address.
        let _ = self
            .current
            .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Returns the next address in order, preferring addresses that have not failed recently.
    fn next_after(&self, index: usize) -> usize {
        let addresses = self.addresses.read();
        let count = addresses.len();
        let candidates = || (1..=count).map(|step| (index + step) % count);
        let good = candidates().find(|i| addresses[*i].is_in_use() && !addresses[*i].has_failed());
        let wanted = || candidates().find(|i| addresses[*i].is_in_use());
        good.or_else(wanted).unwrap_or(0)
    }

    /// Records that a call to the address at `index` has succeeded.
    pub(crate) fn mark_reachable(&self, index: usize) {
        let address = self.address(index);
        *address.failed.lock() = None;
        let mut accepted = self.accepted.lock();
        if !accepted.contains(&address.name) {
            accepted.insert(address.name.clone());
        }
    }

    /// Caches the leader of a stream for later requests.
    pub(crate) fn follow(&self, stream: &str, leader: &v1::ShardLeader) {
        let Some(index) = self.usable(&leader.address) else {
            return;
        };
        self.prefer(stream, index);
    }

    /// Routes all requests for this stream to the address at `index` until that address fails.
    pub(crate) fn prefer(&self, stream: &str, index: usize) {
        let mut leaders = self.leaders.lock();
        if leaders.len() >= LEADERS_MAX && !leaders.contains_key(stream) {
            leaders.clear();
        }
        leaders.insert(stream.to_owned(), index);
    }

    /// Returns the index of an address if a node of this cluster responds there. Otherwise marks the address as failed,
    /// unless the node only rejected the client's credential.
    pub(crate) async fn probe(&self, name: &str) -> Option<usize> {
        let index = self.usable(name)?;
        let request = async {
            let mut client = ServerServiceClient::new(self.shared_channel(index)?);
            Ok::<_, ClientError>(client.get_server_info(v1::GetServerInfoRequest::default()).await?)
        };
        match tokio::time::timeout(PROBE_TIMEOUT, request).await {
            Ok(Ok(response)) if self.verify_cluster(index, response.get_ref()) => Some(index),
            Ok(Err(error)) if error.is_credential_rejected() => None,
            Ok(_) | Err(_) => {
                *self.address(index).failed.lock() = Some(Instant::now());
                None
            }
        }
    }

    /// Refreshes the cluster's ID and the node list, unless they were requested recently.
    pub(crate) async fn discover_nodes(&self, index: usize, channel: Channel) {
        let is_unidentified = self.known_clusters.lock().is_empty();
        // A forwarding connection only has to identify the cluster that forwards its calls.
        if self.linked.is_some() && !is_unidentified {
            return;
        }
        {
            let mut learned = self.discovery.lock();
            if !self.config.learn_nodes && !is_unidentified && !learned.stale {
                return;
            }
            let wait = if learned.stale || is_unidentified {
                DISCOVERY_RETRY_INTERVAL
            } else {
                DISCOVERY_INTERVAL
            };
            if learned.at.is_some_and(|at| at.elapsed() < wait) {
                return;
            }
            // Update the time first, so that concurrent callers skip the request.
            learned.at = Some(Instant::now());
            learned.stale = false;
        }
        let mut client = ServerServiceClient::new(channel.with_destination(self.destination(index).direct()));
        let request = client.get_server_info(v1::GetServerInfoRequest::default());
        // On failure, keep using the known nodes.
        if let Ok(Ok(response)) = tokio::time::timeout(PROBE_TIMEOUT, request).await {
            let info = response.into_inner();
            if self.verify_cluster(index, &info) && self.linked.is_none() {
                self.set_nodes(&info.nodes);
                self.discovery.lock().catalog_problem = info.catalog_problem;
            }
        }
    }

    /// Replaces the list of advertised nodes.
    pub(crate) fn set_nodes(&self, nodes: &[v1::ServerNode]) {
        if nodes.is_empty() || !self.config.learn_nodes {
            return;
        }
        let announced: Vec<usize> = nodes.iter().filter_map(|n| self.index_of(&n.client_address)).collect();
        let given = self.config.addresses.len();
        for (index, address) in self.addresses.read().iter().enumerate() {
            // Configured addresses always stay in use. One may be a load balancer, which no node advertises.
            address
                .in_use
                .store(index < given || announced.contains(&index), Ordering::Relaxed);
        }
    }

    /// Formats the addresses in use for an error message.
    pub(crate) fn names(&self) -> String {
        let addresses = self.addresses.read();
        let wanted = addresses.iter().filter(|a| a.is_in_use());
        wanted.map(|a| a.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Makes a call with retries, without following redirects to linked clusters.
    async fn call_with_retries(
        &self,
        stream: Option<&str>,
        repeat: Idempotency,
        attempt: &mut Attempt<'_>,
    ) -> Result<AnyResponse, ClientError> {
        let started = Instant::now();
        let mut backoff = retry_backoff();
        let mut failed_here = 0;
        let mut earlier = None;
        let mut may_have_happened = false;
        loop {
            let index = self.choose(stream);
            let channel = self.shared_channel(index)?;
            let has_next = failed_here + 1 < self.address_count();
            let ready = if has_next && !repeat.is_safe() {
                self.check_before_sending(index, &channel).await
            } else {
                Ok(())
            };
            let error = match ready {
                Ok(()) => {
                    let call = attempt(channel.clone());
                    // The only server gets the full call timeout, because it may be starting or briefly paused.
                    let response = if self.address_count() > 1 {
                        with_liveness_check(&channel, repeat.is_safe() && has_next, call).await
                    } else {
                        call.await
                    };
                    match response {
                        Ok(response) => {
                            self.mark_reachable(index);
                            self.discover_nodes(index, channel).await;
                            return Ok(response);
                        }
                        Err(status) => ClientError::from(status),
                    }
                }
                Err(error) => error,
            };
            let error = self.explain(error);
            let error = self.verify_error(index, &channel, error).await;
            if !should_retry(&error, repeat) {
                if error.is_connection_failure() {
                    // Otherwise the next call would wait for the same server.
                    self.fail_over(index, &error);
                } else if error.is_not_found() || error.code == tonic::Code::FailedPrecondition {
                    // This reveals whether the node's catalog may be outdated.
                    self.discover_nodes(index, channel).await;
                }
                return Err(repeat.final_error(error, may_have_happened));
            }
            may_have_happened |= error.retry == RetryClass::MayHaveHappened;
            failed_here += 1;
            self.discover_and_fail_over(index, channel, &error).await;
            // An error from a server is more informative than a later connection failure.
            let error = error.merge_earlier(earlier.take());
            earlier = Some(error.clone());
            if failed_here < self.address_count() {
                continue;
            }
            let pause = backoff.next_delay();
            if started.elapsed() + pause >= self.config.retry_for {
                return Err(repeat.final_error(error, may_have_happened));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Lists the unreachable addresses with `cause`, and then the error of a server that was reached, if any.
    fn describe_unreachable(&self, cause: &str) -> String {
        let (mut unreachable, mut reached) = (Vec::new(), None);
        for address in self.addresses.read().iter().filter(|a| a.is_in_use()) {
            match &*address.last_error.lock() {
                Some(error) => reached = Some(format!("the request failed at {}: {error}", address.name)),
                None => unreachable.push(address.name.clone()),
            }
        }
        match reached {
            Some(reached) if !unreachable.is_empty() => {
                format!(
                    "cannot reach a server at {}: {cause}; {reached}",
                    unreachable.join(", ")
                )
            }
            Some(_) | None => format!("cannot reach a server at {}: {cause}", self.names()),
        }
    }

    /// Adds the list of addresses to an `UNREACHABLE` error, and names an expired client certificate.
    pub(crate) fn explain(&self, mut error: ClientError) -> ClientError {
        if error.reason == reason::UNREACHABLE {
            error.message = self.describe_unreachable(&error.message);
        }
        if [reason::UNREACHABLE, reason::CONNECTION_LOST].contains(&error.reason.as_str())
            && let Some(expired) = self.expired_certificate()
        {
            error.message = format!("{expired}: {}", error.message);
        }
        error
    }
}

impl crate::Client {
    /// Returns whether any call of this client has succeeded. It sends no request.
    pub fn has_reached_a_server(&self) -> bool {
        !self.connection.accepted.lock().is_empty()
    }
}

/// Returns the backoff between attempts of a call or session.
pub(crate) fn retry_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(10), Duration::from_secs(1)).with_jitter()
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Response, Status};
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;

    fn connection(addresses: &[&str]) -> Arc<Connection> {
        Connection::new(ClientConfig::new(addresses.iter().copied())).expect("good addresses")
    }

    fn node(address: &str) -> v1::ServerNode {
        v1::ServerNode {
            client_address: address.to_owned(),
            ..v1::ServerNode::default()
        }
    }

    fn unreachable_error() -> ClientError {
        ClientError::local(Code::Unavailable, reason::UNREACHABLE, "gone")
    }

    fn chosen(connection: &Connection, stream: Option<&str>) -> String {
        connection.address(connection.choose(stream)).name.clone()
    }

    /// A publish whose first response was lost may have been stored, even if every later attempt is rejected.
    #[tokio::test]
    async fn unknown_publish_outcome_survives_later_rejections() {
        let rejected = |reason: &str, retry: &str, code| {
            let details = std::collections::HashMap::from([("retry".to_owned(), retry.to_owned())]);
            let details = ErrorDetails::with_error_info(reason, "mainstem.dev", details);
            Status::with_error_details(code, "x", details)
        };
        let unknown = || rejected("OUTCOME_UNKNOWN", "may_have_happened", Code::Unknown);
        let no_quorum = || rejected("NO_QUORUM", "did_not_happen", Code::Unavailable);
        let removed = || rejected("STREAM_REMOVED", "cannot_work", Code::NotFound);
        for (repeat, first, then, retry) in [
            (Idempotency::ById, unknown(), no_quorum(), RetryClass::MayHaveHappened),
            (Idempotency::ById, unknown(), removed(), RetryClass::MayHaveHappened),
            (Idempotency::ById, no_quorum(), no_quorum(), RetryClass::DidNotHappen),
            (Idempotency::ById, no_quorum(), removed(), RetryClass::CannotWork),
            (Idempotency::Safe, unknown(), removed(), RetryClass::CannotWork),
        ] {
            let mut config = ClientConfig::new(["127.0.0.1:1"]);
            config.retry_for = Duration::from_millis(200);
            config.learn_nodes = false;
            let c = Connection::new(config).expect("good addresses");
            let mut first = Some(first);
            let response = c.call(repeat, |_| {
                let status = first.take().unwrap_or_else(|| then.clone());
                std::future::ready(Err::<Response<()>, _>(status))
            });
            let error = response.await.expect_err("every attempt fails");
            assert_eq!(error.retry, retry, "{repeat:?} {error}");
        }
    }

    #[tokio::test]
    async fn discovered_nodes_are_tried_in_order() {
        let c = connection(&["a:1"]);
        c.set_nodes(&[node("a:1"), node("b:1"), node("nonsense"), node("")]);
        assert_eq!((c.names().as_str(), c.address_count()), ("a:1, b:1", 2));
        c.fail_over(0, &unreachable_error());
        assert_eq!(chosen(&c, None), "b:1");
        // A second failure of the same address does not skip the next address.
        c.fail_over(0, &unreachable_error());
        assert_eq!(chosen(&c, None), "b:1");
        // A node that left is no longer tried; configured addresses always are.
        c.set_nodes(&[node("c:1")]);
        assert_eq!(c.names(), "a:1, c:1");
        c.fail_over(1, &unreachable_error());
        assert_eq!(chosen(&c, None), "c:1", "a recently failed address is tried last");
    }

    #[tokio::test]
    async fn server_that_was_reached_is_not_called_unreachable() {
        let c = connection(&["a:1", "b:1", "c:1"]);
        c.fail_over(
            0,
            &ClientError::local(Code::DeadlineExceeded, reason::TIMED_OUT, "slow"),
        );
        c.fail_over(1, &unreachable_error());
        let message = || c.explain(unreachable_error()).message;
        assert_eq!(
            message(),
            "cannot reach a server at b:1, c:1: gone; the request failed at a:1: slow"
        );
        c.fail_over(0, &unreachable_error());
        assert_eq!(message(), "cannot reach a server at a:1, b:1, c:1: gone");
    }

    #[tokio::test]
    async fn stream_requests_go_to_leader_until_it_fails() {
        let c = connection(&["a:1", "b:1"]);
        let leader = |address: &str| v1::ShardLeader {
            address: address.to_owned(),
            ..v1::ShardLeader::default()
        };
        c.follow("s", &leader("c:1"));
        assert_eq!(
            (chosen(&c, Some("s")), chosen(&c, Some("t"))),
            ("c:1".into(), "a:1".into())
        );
        c.fail_over(2, &unreachable_error());
        assert_eq!(chosen(&c, Some("s")), "a:1");
        c.follow("s", &leader("c:1"));
        assert_eq!(chosen(&c, Some("s")), "a:1", "the leader failed recently");
        c.mark_reachable(2);
        c.follow("s", &leader("c:1"));
        assert_eq!(chosen(&c, Some("s")), "c:1");
        // An error that names another node redirects the next attempt.
        let mut error = ClientError::local(Code::Unavailable, "NOT_LEADER", "elsewhere");
        error.leader = Some("b:1".to_owned());
        c.fail_over(0, &error);
        assert_eq!(chosen(&c, None), "b:1");
    }

    #[tokio::test]
    async fn server_error_takes_precedence_over_connection_errors() {
        // Nothing listens on these ports. The first response is simulated below.
        let mut config = ClientConfig::new(["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]);
        config.retry_for = Duration::ZERO;
        let c = Connection::new(config).expect("good addresses");
        let attempts = AtomicUsize::new(0);
        let attempts = &attempts;
        let call = c.call(Idempotency::Unsafe, |channel| async move {
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                let retry = HashMap::from([("retry".to_owned(), "did_not_happen".to_owned())]);
                let details = ErrorDetails::with_error_info("NO_QUORUM", "mainstem.dev", retry);
                return Err(Status::with_error_details(Code::Unavailable, "1 of 3", details));
            }
            let mut client = ServerServiceClient::new(channel);
            client.get_server_info(v1::GetServerInfoRequest {}).await
        });
        let e = call.await.expect_err("no server has a quorum");
        assert_eq!(attempts.load(Ordering::Relaxed), 3, "every address is tried");
        assert_eq!((e.reason.as_str(), e.retry), ("NO_QUORUM", RetryClass::DidNotHappen));
    }

    #[tokio::test]
    async fn call_fails_over_from_unresponsive_server() {
        // The kernel accepts connections on this socket, but nothing ever responds.
        let paused = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let paused = (paused.local_addr().expect("bound").to_string(), paused);
        let c = connection(&[&paused.0, "127.0.0.1:1"]);
        let attempts = AtomicUsize::new(0);
        let attempts = &attempts;
        let started = Instant::now();
        let call = c.call(Idempotency::Safe, |_| async move {
            match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => std::future::pending().await,
                _ => Ok(Response::new(())),
            }
        });
        call.await.expect("the second server responds");
        let took = started.elapsed();
        assert!(
            took >= 2 * super::liveness::CALL_PROBE_DELAY && took < Duration::from_secs(5),
            "{took:?}"
        );
    }

    #[tokio::test]
    async fn discovery_can_be_disabled() {
        let mut config = ClientConfig::new(["a:1"]);
        config.learn_nodes = false;
        let c = Connection::new(config).expect("a good address");
        c.set_nodes(&[node("a:1"), node("b:1")]);
        assert_eq!(c.names(), "a:1");
    }
}
