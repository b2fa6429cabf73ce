//! Calls that find a server, and retry where that is safe.
//!
//! A client starts with the addresses that it was given, and learns those of the cluster's other nodes from the first
//! node that answers. Any node takes any request, so one address is used for everything until it fails. If an answer
//! names a stream's leader, requests for that stream go there, as long as that address answers.

mod linked;
pub(crate) mod silence;
mod strangers;
mod version;

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use rand::Rng as _;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport;
use tonic::{Response, Status};

pub(crate) use self::silence::Inbox;
use self::silence::unless_silent;
pub(crate) use self::strangers::Channel;
use super::config::ClientConfig;
use super::error::{ClientError, RetryClass, reason};
pub(crate) use super::repeat::{Repeat, may_repeat};
use crate::wire::v1;
use crate::wire::v1::server_service_client::ServerServiceClient;

/// Known addresses, including those of nodes that left long ago.
const ADDRESSES_MAX: usize = 256;
/// Streams whose leader is remembered; beyond that, all are forgotten and learned again.
const LEADERS_MAX: usize = 4_096;
/// For how long an address that failed is avoided.
const AVOID_FOR: Duration = Duration::from_secs(30);
/// The list of nodes is requested at most this often while the client works …
const LEARN_EVERY: Duration = Duration::from_secs(60);
/// … and after an address failed, when something answers again.
const LEARN_AGAIN: Duration = Duration::from_secs(1);
/// How long an optional look at a node may take.
const LOOK: Duration = Duration::from_secs(2);

/// Shared by everything made from one client.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) config: ClientConfig,
    /// Only grows, so that indexes stay valid.
    addresses: RwLock<Vec<Arc<Address>>>,
    /// Index of the address that answered last.
    current: AtomicUsize,
    /// Addresses of the leaders of streams, as indexes.
    leaders: Mutex<HashMap<String, usize>>,
    learned: Mutex<Learned>,
    /// The name of the linked cluster to which everything is forwarded.
    linked: Option<MetadataValue<Ascii>>,
    /// Streams that linked clusters have, and the connections that forward calls there.
    elsewhere: Mutex<HashMap<String, Arc<Connection>>>,
    /// Cluster version 2, or a later one, was seen in force.
    has_version_2: AtomicBool,
}

/// When the list of nodes was last requested.
#[derive(Debug, Default)]
struct Learned {
    at: Option<Instant>,
    /// An address has failed since then.
    stale: bool,
    /// Id of the cluster to which the configured addresses belong.
    cluster: String,
}

#[derive(Debug)]
struct Address {
    name: String,
    /// The client was given this address, or a node of the cluster has it.
    wanted: AtomicBool,
    failed: Mutex<Option<Instant>>,
    /// When the server there was last seen to belong to the cluster.
    verified: Mutex<Option<Instant>>,
    channel: Mutex<Option<transport::Channel>>,
}

impl Address {
    fn new(name: &str) -> Arc<Self> {
        Arc::new(Address {
            name: name.to_owned(),
            wanted: AtomicBool::new(true),
            failed: Mutex::new(None),
            verified: Mutex::new(None),
            channel: Mutex::new(None),
        })
    }

    fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::Relaxed)
    }

    fn has_failed(&self) -> bool {
        self.failed.lock().is_some_and(|at| at.elapsed() < AVOID_FOR)
    }
}

impl Connection {
    pub(crate) fn new(config: ClientConfig) -> Result<Arc<Self>, ClientError> {
        Self::linked_to(None, config)
    }

    /// Connects to nodes that forward everything to a cluster of this name. Its nodes are not learned: they may be
    /// unreachable from here, and direct connections would bypass the link.
    pub(crate) fn by_link(&self, cluster: &str) -> Result<Arc<Self>, ClientError> {
        let bad = |_| ClientError::invalid(reason::BAD_CONFIG, format!("{cluster:?} is not a valid cluster name"));
        let config = ClientConfig {
            learn_nodes: false,
            ..self.config.clone()
        };
        Self::linked_to(Some(cluster.parse().map_err(bad)?), config)
    }

    fn linked_to(linked: Option<MetadataValue<Ascii>>, config: ClientConfig) -> Result<Arc<Self>, ClientError> {
        config.check()?;
        let addresses = config.addresses.iter().map(|name| Address::new(name)).collect();
        Ok(Arc::new(Connection {
            config,
            addresses: RwLock::new(addresses),
            current: AtomicUsize::new(0),
            leaders: Mutex::default(),
            learned: Mutex::default(),
            linked,
            elsewhere: Mutex::default(),
            has_version_2: AtomicBool::new(false),
        }))
    }

    fn address(&self, index: usize) -> Arc<Address> {
        let addresses = self.addresses.read();
        // There is at least one address, and none is ever removed.
        Arc::clone(&addresses[index.min(addresses.len() - 1)])
    }

    /// How many addresses are worth trying in turn.
    pub(crate) fn choices(&self) -> usize {
        self.addresses.read().iter().filter(|a| a.is_wanted()).count().max(1)
    }

    /// The address to use for this stream, or for a request about none.
    fn choose(&self, stream: Option<&str>) -> usize {
        let leader = stream.and_then(|stream| self.leaders.lock().get(stream).copied());
        leader.unwrap_or_else(|| self.current.load(Ordering::Relaxed))
    }

    /// Unary calls share one connection per address.
    fn shared_channel(&self, index: usize) -> Result<Channel, ClientError> {
        let address = self.address(index);
        let mut slot = address.channel.lock();
        let channel = match &*slot {
            Some(channel) => channel.clone(),
            None => slot.insert(self.config.channel(&address.name)?).clone(),
        };
        Ok(InterceptedService::new(channel, self.destination(index)))
    }

    /// A connection for one session alone, so that bulk data does not delay other calls.
    pub(crate) async fn session_channel(&self, stream: &str) -> Result<(usize, Channel), ClientError> {
        let index = self.choose(Some(stream));
        self.check_forwarding(index)
            .await
            .inspect_err(|e| self.move_on(index, e))?;
        let channel = self.config.channel(&self.address(index).name)?;
        Ok((index, InterceptedService::new(channel, self.destination(index))))
    }

    /// The index of an address that a node announced; `None` if it is invalid or there are too many.
    fn index_of(&self, name: &str) -> Option<usize> {
        if let Some(index) = self.addresses.read().iter().position(|a| a.name == name) {
            return Some(index);
        }
        if !self.config.learn_nodes || self.config.channel(name).is_err() {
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

    /// The index of an announced address that is worth trying.
    fn usable(&self, name: &str) -> Option<usize> {
        let index = self.index_of(name)?;
        (!self.address(index).has_failed()).then_some(index)
    }

    /// As [`move_on`](Self::move_on), for an attempt over this channel. If the server answers but cannot serve now, it
    /// is first asked for the other nodes.
    pub(crate) async fn failed(&self, index: usize, channel: Channel, error: &ClientError) {
        if !error.is_silence() && may_repeat(error, Repeat::Safe) {
            self.learn(index, channel).await;
        }
        self.move_on(index, error);
    }

    /// Records that the address at `index` failed like this. The next attempt goes to the node that the error names, or
    /// else to the next address.
    pub(crate) fn move_on(&self, index: usize, error: &ClientError) {
        if error.is_silence() {
            *self.address(index).failed.lock() = Some(Instant::now());
            self.learned.lock().stale = true;
        }
        self.leaders.lock().retain(|_, leader| *leader != index);
        let leader = error.leader.as_deref().filter(|_| error.cluster().is_none());
        let next = leader.and_then(|leader| self.usable(leader));
        let next = next.unwrap_or_else(|| self.next_after(index));
        // Only if no other caller moved on before: two callers that fail together must not skip an address.
        let _ = self
            .current
            .compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// The next address in order, preferring those that have not failed recently.
    fn next_after(&self, index: usize) -> usize {
        let addresses = self.addresses.read();
        let count = addresses.len();
        let line = || (1..=count).map(|step| (index + step) % count);
        let good = line().find(|i| addresses[*i].is_wanted() && !addresses[*i].has_failed());
        let wanted = || line().find(|i| addresses[*i].is_wanted());
        good.or_else(wanted).unwrap_or(0)
    }

    /// The address at `index` has answered.
    pub(crate) fn answered(&self, index: usize) {
        let address = self.address(index);
        let mut failed = address.failed.lock();
        if failed.is_some() {
            *failed = None;
        }
    }

    /// Remembers the leader of a stream for the next request.
    pub(crate) fn follow(&self, stream: &str, leader: &v1::ShardLeader) {
        let Some(index) = self.usable(&leader.address) else {
            return;
        };
        self.prefer(stream, index);
    }

    /// Sends everything about this stream to the address at `index`, until that fails.
    pub(crate) fn prefer(&self, stream: &str, index: usize) {
        let mut leaders = self.leaders.lock();
        if leaders.len() >= LEADERS_MAX && !leaders.contains_key(stream) {
            leaders.clear();
        }
        leaders.insert(stream.to_owned(), index);
    }

    /// The index of an address, if a server answers there; else it is avoided for a while.
    pub(crate) async fn probe(&self, name: &str) -> Option<usize> {
        let index = self.usable(name)?;
        let look = async {
            let mut client = ServerServiceClient::new(self.shared_channel(index).ok()?);
            client.get_server_info(v1::GetServerInfoRequest {}).await.ok()
        };
        match tokio::time::timeout(LOOK, look).await {
            Ok(Some(answer)) if self.is_known(index, answer.get_ref()) => Some(index),
            Ok(Some(_) | None) | Err(_) => {
                *self.address(index).failed.lock() = Some(Instant::now());
                None
            }
        }
    }

    /// Requests the list of nodes, unless that was done recently.
    pub(crate) async fn learn(&self, index: usize, channel: Channel) {
        if !self.config.learn_nodes {
            return;
        }
        {
            let mut learned = self.learned.lock();
            let wait = if learned.stale { LEARN_AGAIN } else { LEARN_EVERY };
            if learned.at.is_some_and(|at| at.elapsed() < wait) {
                return;
            }
            // One caller asks, the others continue.
            learned.at = Some(Instant::now());
            learned.stale = false;
        }
        let mut client = ServerServiceClient::new(channel);
        let request = client.get_server_info(v1::GetServerInfoRequest {});
        // If this fails, the known nodes are good enough.
        if let Ok(Ok(answer)) = tokio::time::timeout(LOOK, request).await {
            let info = answer.into_inner();
            if self.is_known(index, &info) {
                self.take_nodes(&info.nodes);
            }
        }
    }

    /// Replaces the list of all nodes.
    pub(crate) fn take_nodes(&self, nodes: &[v1::ServerNode]) {
        if nodes.is_empty() || !self.config.learn_nodes {
            return;
        }
        let announced: Vec<usize> = nodes.iter().filter_map(|n| self.index_of(&n.client_address)).collect();
        let given = self.config.addresses.len();
        for (index, address) in self.addresses.read().iter().enumerate() {
            // Configured addresses stay in use: one may be a way in that no node knows, such as a load balancer.
            address
                .wanted
                .store(index < given || announced.contains(&index), Ordering::Relaxed);
        }
    }

    /// The addresses in use, for error messages.
    pub(crate) fn names(&self) -> String {
        let addresses = self.addresses.read();
        let wanted = addresses.iter().filter(|a| a.is_wanted());
        wanted.map(|a| a.name.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Makes a call and retries it where that is safe, until it succeeds or `retry_for` has passed. Every address is
    /// tried at least once.
    pub(crate) async fn call<T, F, Fut>(&self, repeat: Repeat, mut f: F) -> Result<T, ClientError>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_here(None, repeat, &mut f).await
    }

    /// Makes a call and retries it, in the cluster of this connection.
    async fn call_here<T, F, Fut>(&self, stream: Option<&str>, repeat: Repeat, f: &mut F) -> Result<T, ClientError>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let begun = Instant::now();
        let mut backoff = Backoff::new();
        let mut failed_here = 0;
        let mut earlier = None;
        let mut may_have = false;
        loop {
            let index = self.choose(stream);
            let channel = self.shared_channel(index)?;
            let error = match self.check_forwarding(index).await {
                Ok(()) => {
                    let call = f(channel.clone());
                    // The last address gets the whole time of the call: all of them may be slow.
                    let answer = match repeat.is_safe() && failed_here + 1 < self.choices() {
                        true => unless_silent(channel.clone(), call).await,
                        false => call.await,
                    };
                    match answer {
                        Ok(answer) => {
                            self.answered(index);
                            self.learn(index, channel).await;
                            return Ok(answer.into_inner());
                        }
                        Err(status) => ClientError::from(status),
                    }
                }
                Err(error) => error,
            };
            let error = self.explain(error);
            let error = self.suspect(index, &channel, error).await;
            if !may_repeat(&error, repeat) {
                return Err(repeat.after_all(error, may_have));
            }
            may_have |= error.retry == RetryClass::MayHaveHappened;
            failed_here += 1;
            self.failed(index, channel, &error).await;
            // A real answer from one address explains more than the silence of the next.
            let error = error.after(earlier.take());
            if failed_here < self.choices() {
                earlier = Some(error);
                continue;
            }
            let pause = backoff.next();
            if begun.elapsed() + pause >= self.config.retry_for {
                return Err(repeat.after_all(error, may_have));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Adds to the error which servers could not be reached.
    pub(crate) fn explain(&self, mut error: ClientError) -> ClientError {
        if error.reason == reason::UNREACHABLE {
            error.message = format!("no server answers at {}: {}", self.names(), error.message);
        }
        error
    }
}

/// Growing pauses with a random part, so that clients do not all return at once.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(10);
    const MAX: Duration = Duration::from_secs(1);

    pub(crate) fn new() -> Self {
        Backoff { next: Self::FIRST }
    }

    /// The pause to make now: between half of the step and the step.
    pub(crate) fn next(&mut self) -> Duration {
        let step = self.next;
        self.next = (step * 2).min(Self::MAX);
        step.mul_f64(rand::rng().random_range(0.5..1.0))
    }

    pub(crate) fn reset(&mut self) {
        self.next = Self::FIRST;
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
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

    fn gone() -> ClientError {
        ClientError::local(Code::Unavailable, reason::UNREACHABLE, "gone")
    }

    fn chosen(connection: &Connection, stream: Option<&str>) -> String {
        connection.address(connection.choose(stream)).name.clone()
    }

    /// A publish whose first answer was lost may be stored, however often later attempts are refused.
    #[tokio::test]
    async fn a_publish_that_may_have_happened_once_stays_uncertain() {
        let refused = |reason: &str, retry: &str, code| {
            let details = std::collections::HashMap::from([("retry".to_owned(), retry.to_owned())]);
            let details = ErrorDetails::with_error_info(reason, "mainstem.dev", details);
            Status::with_error_details(code, "x", details)
        };
        let unknown = || refused("OUTCOME_UNKNOWN", "may_have_happened", Code::Unknown);
        let no_quorum = || refused("NO_QUORUM", "did_not_happen", Code::Unavailable);
        let removed = || refused("STREAM_REMOVED", "cannot_work", Code::NotFound);
        for (repeat, first, then, retry) in [
            (Repeat::ById, unknown(), no_quorum(), RetryClass::MayHaveHappened),
            (Repeat::ById, unknown(), removed(), RetryClass::MayHaveHappened),
            (Repeat::ById, no_quorum(), no_quorum(), RetryClass::DidNotHappen),
            (Repeat::ById, no_quorum(), removed(), RetryClass::CannotWork),
            (Repeat::Safe, unknown(), removed(), RetryClass::CannotWork),
        ] {
            let mut config = ClientConfig::new(["127.0.0.1:1"]);
            config.retry_for = Duration::from_millis(200);
            config.learn_nodes = false;
            let c = Connection::new(config).expect("good addresses");
            let mut first = Some(first);
            let answer = c.call(repeat, |_| {
                let status = first.take().unwrap_or_else(|| then.clone());
                std::future::ready(Err::<Response<()>, _>(status))
            });
            let error = answer.await.expect_err("every attempt fails");
            assert_eq!(error.retry, retry, "{repeat:?} {error}");
        }
    }

    #[tokio::test]
    async fn nodes_are_learned_and_tried_in_turn() {
        let c = connection(&["a:1"]);
        c.take_nodes(&[node("a:1"), node("b:1"), node("nonsense"), node("")]);
        assert_eq!((c.names().as_str(), c.choices()), ("a:1, b:1", 2));
        c.move_on(0, &gone());
        assert_eq!(chosen(&c, None), "b:1");
        // A second one that failed with the same address does not skip the next.
        c.move_on(0, &gone());
        assert_eq!(chosen(&c, None), "b:1");
        // A node that left is no longer tried; configured addresses always are.
        c.take_nodes(&[node("c:1")]);
        assert_eq!(c.names(), "a:1, c:1");
        c.move_on(1, &gone());
        assert_eq!(chosen(&c, None), "c:1", "the one that failed last comes last");
    }

    #[tokio::test]
    async fn leaders_are_followed_for_their_stream_until_they_fail() {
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
        c.move_on(2, &gone());
        assert_eq!(chosen(&c, Some("s")), "a:1");
        c.follow("s", &leader("c:1"));
        assert_eq!(chosen(&c, Some("s")), "a:1", "it failed just now");
        c.answered(2);
        c.follow("s", &leader("c:1"));
        assert_eq!(chosen(&c, Some("s")), "c:1");
        // An error that names another node is followed at once.
        let mut error = ClientError::local(Code::Unavailable, "NOT_LEADER", "elsewhere");
        error.leader = Some("b:1".to_owned());
        c.move_on(0, &error);
        assert_eq!(chosen(&c, None), "b:1");
    }

    #[tokio::test]
    async fn what_one_server_answers_outweighs_that_others_are_gone() {
        // No server listens at these; the first answer is simulated below.
        let mut config = ClientConfig::new(["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]);
        config.retry_for = Duration::ZERO;
        let c = Connection::new(config).expect("good addresses");
        let attempts = AtomicUsize::new(0);
        let attempts = &attempts;
        let call = c.call(Repeat::Unsafe, |channel| async move {
            if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
                let retry = HashMap::from([("retry".to_owned(), "did_not_happen".to_owned())]);
                let details = ErrorDetails::with_error_info("NO_QUORUM", "mainstem.dev", retry);
                return Err(Status::with_error_details(Code::Unavailable, "1 of 3", details));
            }
            let mut client = ServerServiceClient::new(channel);
            client.get_server_info(v1::GetServerInfoRequest {}).await
        });
        let e = call.await.expect_err("nobody has a quorum");
        assert_eq!(attempts.load(Ordering::Relaxed), 3, "every address is tried");
        assert_eq!((e.reason.as_str(), e.retry), ("NO_QUORUM", RetryClass::DidNotHappen));
    }

    #[tokio::test]
    async fn a_server_that_stands_still_is_left_for_the_next() {
        // The kernel accepts connections for it, but no server ever answers.
        let paused = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let paused = (paused.local_addr().expect("bound").to_string(), paused);
        let c = connection(&[&paused.0, "127.0.0.1:1"]);
        let attempts = AtomicUsize::new(0);
        let attempts = &attempts;
        let begun = Instant::now();
        let call = c.call(Repeat::Safe, |_| async move {
            match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => std::future::pending().await,
                _ => Ok(Response::new(())),
            }
        });
        call.await.expect("the second answers");
        let took = begun.elapsed();
        assert!(took >= 2 * silence::SILENT && took < Duration::from_secs(5), "{took:?}");
    }

    #[tokio::test]
    async fn only_what_was_given_is_used_if_that_is_wanted() {
        let mut config = ClientConfig::new(["a:1"]);
        config.learn_nodes = false;
        let c = Connection::new(config).expect("a good address");
        c.take_nodes(&[node("a:1"), node("b:1")]);
        assert_eq!(c.names(), "a:1");
    }
}
