//! Cluster membership at startup: a node runs standalone, bootstraps a cluster, joins one, or resumes its earlier
//! membership. Also serves the peer listener.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hmac::{Hmac, KeyInit as _, Mac as _};
use parking_lot::Mutex;
use sha2::Sha256;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use super::accept::Incoming;
use super::config::Config;
use super::config::rules::is_loopback;
use super::discovery::{Announcer, DiscoveryError};
use super::engine::Context;
use super::tls::{Acceptor, Callers, Certificates};
use super::token::{Token, TokenError};
use crate::base::blocking::run_blocking;
use crate::base::net::BoundedListener;
use crate::base::{Backoff, Tasks};
use crate::control::membership::{
    AdminKeyError, Announcements, Founder, JoinError, JoinIdentity, JoinServer, Joined, Joining, NoPeer, UnjoinedNode,
    read_admin_key,
};
use crate::control::mode_limits::ModeLimits;
use crate::control::{HintsKeeper, NodeIdentity};
use crate::machine::port::MetaKind;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::raft::transport::{Dial, PeerConfig, PeerConfigError, PeerIdentity, PeerMap, PeerServer, Peers};
use crate::storage::{ClusterHints, FIRST_NODE, FoundingVote, HintsError, PeerHint, Rebuild, RemovedNodes, Store};
use crate::wire::internal::JoinNode;

/// Maximum number of peer connections. Each peer uses two connections, and more while it reconnects.
pub const PEER_CONNECTIONS_MAX: usize = 4_096;
/// Maximum time to finish responding to other nodes' join requests, once this node has joined or bootstrapped a
/// cluster.
const JOIN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum and maximum backoff between searches for unreachable peers at new addresses.
const SEARCH_DELAY_MIN: Duration = Duration::from_secs(2);
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(30);

/// A bound peer listener, shared until the task that serves it takes ownership.
pub type PeerListener = Arc<Mutex<Option<BoundedListener>>>;

/// A node cannot establish or resume its cluster membership.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error(
        "this data directory belongs to a cluster member: start the node with --peer-listen ADDR, so that \
         the other nodes can reach it"
    )]
    NotStandalone,
    #[error("{reason}")]
    UnusableCertificate { reason: String },
    #[error("the file `cluster` is missing: pass the peer address of a member with --join HOST:PORT")]
    HintsMissing,
    #[error(
        "this node is not in a cluster yet: create one with --bootstrap, or join one with --join HOST:PORT \
         (the peer address of any member)"
    )]
    NoCluster,
    #[error("no other node of the cluster is known; pass one with --join HOST:PORT")]
    NoKnownPeer,
    #[error("the peer listener is in use")]
    ListenerInUse,
    #[error("the peer listener stopped: {0:?}")]
    ListenerStopped(Result<(), tonic::transport::Error>),
    #[error(transparent)]
    LoadRebuild(io::Error),
    #[error("cannot remove the file RENEWAL: {0}")]
    FinishRebuild(io::Error),
    #[error("cannot store the cluster membership: {0}")]
    Store(io::Error),
    #[error("cannot load this node's vote for the founder of the cluster: {0}; empty the data directory")]
    LoadVote(io::Error),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    AdminKey(#[from] AdminKeyError),
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    #[error(transparent)]
    Hints(#[from] HintsError),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    PeerConfig(#[from] PeerConfigError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The cluster membership of a node that has peers.
pub struct ClusterNode {
    pub peers: Peers,
    pub keeper: Arc<HintsKeeper>,
    pub cluster_id: String,
    pub meta_replica: ReplicaId,
    pub founder: bool,
    token: Token,
    tls: Option<Acceptor>,
    /// The addresses and credentials used to search for peers that have moved.
    search: Option<Joining>,
    /// The addresses found on the local network, if discovery is on.
    announcements: Option<Arc<Announcements>>,
}

/// Returns the TLS dialer for peer connections, or `None` if they are plaintext.
fn dial(certificates: Option<&Arc<Certificates>>) -> Option<Arc<dyn Dial>> {
    certificates.and_then(|certificates| certificates.dial())
}

/// Checks that the store can be used by a standalone node.
pub fn check_standalone(store: &Store) -> Result<(), MembershipError> {
    match ClusterHints::load(&store.options().dir)? {
        None => Ok(()),
        Some(_) => Err(MembershipError::NotStandalone),
    }
}

impl ClusterNode {
    /// Loads the node's membership, or joins or bootstraps a cluster. Joining waits until a member responds or the node
    /// is stopped. In the meantime, the peer listener responds that this node is not in a cluster yet.
    pub async fn find(
        context: &Context,
        store: &Arc<Store>,
        listener: &PeerListener,
        facts: &mut NodeIdentity,
        tasks: &Tasks,
    ) -> Result<Self, MembershipError> {
        let (config, certificates, stop) = (&*context.config, context.certificates.as_ref(), &context.stop);
        let mut token = Token::load(config)?;
        let (tls, dial) = (
            certificates.and_then(|all| all.acceptor(Callers::Peers)),
            dial(certificates),
        );
        let dir = store.options().dir.clone();
        let identity = store.identity();
        if tls.is_some()
            && let Some(unfit) = certificates.and_then(|all| all.peer_incompatibility(&facts.peer_address))
        {
            // The certificate is fatal only for a new node. An existing member can still run, as long as no other node
            // has to connect to it.
            match identity.cluster_id {
                Some(_) => tracing::error!("other nodes cannot connect to this node: {unfit}"),
                None => return Err(MembershipError::UnusableCertificate { reason: unfit }),
            }
        }
        let rebuild = Rebuild::load(&dir).map_err(MembershipError::LoadRebuild)?;
        let joining = |addresses, cluster_id, token: &Token| Joining {
            addresses,
            token: token.bytes.clone(),
            mode_limits: super::access::listener_limits(config),
            dial: dial.clone(),
            facts: JoinIdentity {
                cluster_name: config.cluster.name.clone(),
                cluster_id,
                store_id: identity.store_id,
                node: JoinNode {
                    rejoin: config.cluster.rejoin,
                    ..facts.join_node()
                },
            },
            wait_reason: context.wait_reason.clone(),
        };
        let addresses = join_addresses(config, rebuild.as_ref());
        let known = known_hints(store)?;
        let announcer = Announcer::start(config, &facts.peer_address, known.is_some(), addresses.clone(), tasks)?;
        let announcements = announcer.as_ref().map(|announcer| announcer.announcements.clone());
        // A node may have an earlier cluster but no hints: either it is being rebuilt, or it lost its copy of the join
        // response before it took part in any Raft group. Joining again returns the same response.
        let rebuilt_for = rebuild.as_ref().map(|rebuild| rebuild.cluster_id.clone());
        let earlier_cluster = identity.cluster_id.clone().or(rebuilt_for);
        let was_member = known.is_some();
        let hints = if let Some(hints) = known {
            hints
        } else if earlier_cluster.is_none() && config.cluster.bootstrap && config.cluster.join.is_none() {
            bootstrap(config, store).await?
        } else if addresses.is_empty() && announcer.is_none() {
            return Err(match identity.cluster_id {
                Some(_) => MembershipError::HintsMissing,
                None => MembershipError::NoCluster,
            });
        } else {
            let joining = joining(addresses, earlier_cluster.clone(), &token);
            let announcements = announcements.as_deref();
            let joined = if earlier_cluster.is_some() {
                // This node must not claim that it has no cluster, so it serves no join requests until it has rejoined.
                join(&joining, announcements, None, stop).await
            } else {
                let seeker = UnjoinedNode::new(&facts.peer_address, config.cluster.admin_key_file.is_some());
                let join_server = JoinServer::unjoined(&seeker, config.cluster.name.clone(), token.bytes.clone());
                let vote = FoundingVote::load(&dir).map_err(MembershipError::LoadVote)?;
                let founder = config.cluster.bootstrap_expect.map(|expected_nodes| Founder {
                    node: &seeker,
                    expected_nodes,
                    dir: dir.clone(),
                    vote,
                });
                let search = async {
                    if config.cluster.bootstrap {
                        joining.run_or_found(&seeker, stop).await
                    } else {
                        join(&joining, announcements, founder, stop).await
                    }
                };
                serve_joins_during(listener, tls.clone(), &join_server, search).await?
            };
            match joined? {
                Some(mut joined) => {
                    // Store the token first, because a member without it could not reach its peers.
                    if let Some(given) = joined.token.take() {
                        token = Token::store(&dir, given)?;
                    }
                    record_join(store, joined).await?
                }
                None => bootstrap(config, store).await?,
            }
        };
        if token.bytes.is_empty() && is_alone(store, &hints) {
            token = Token::generate(&dir)?;
        }
        context.wait_reason.joined();
        if let Some(announcer) = announcer.filter(|_| !was_member) {
            announcer.announce(true)?;
        }
        let searches = config.cluster.join.is_some() || announcements.is_some();
        let search = searches.then(|| joining(join_addresses(config, None), store.identity().cluster_id, &token));
        if rebuild.is_some() {
            Rebuild::finish(&dir).map_err(MembershipError::FinishRebuild)?;
        }
        let identity = store.identity();
        facts.node = identity.node_id;
        let cluster_id = identity.cluster_id.unwrap_or_default();
        let mut peer_config = PeerConfig::new(
            PeerIdentity {
                cluster_id: cluster_id.clone(),
                node: identity.node_id,
                store_id: identity.store_id,
                incarnation: identity.incarnation,
                starts: identity.starts,
            },
            token.bytes.clone(),
        );
        // The configuration check allows an empty token only on a loopback address.
        peer_config.allow_empty_token =
            config.listen.peer.is_some_and(is_loopback) && (token.bytes.is_empty() || config.cluster.token_optional);
        peer_config.dial = dial;
        peer_config.snapshot_bytes_per_second = config.raft.snapshot_rate.0;
        let (meta_replica, founder) = (hints.meta_replica, hints.founder);
        let map = Arc::new(PeerMap::default());
        match RemovedNodes::load(&dir) {
            Ok(RemovedNodes(nodes)) => map.set_removed(nodes),
            Err(error) => tracing::warn!(%error, "cannot read the file removed-nodes; relying on the catalog"),
        }
        let keeper = HintsKeeper::new(dir, hints);
        keeper.seed(&map);
        map.set_replica(meta_replica, identity.node_id);
        let peers = Peers::with_memory(peer_config, map, keeper.clone())?;
        Ok(Self {
            peers,
            keeper,
            cluster_id,
            meta_replica,
            founder,
            token,
            tls,
            search,
            announcements,
        })
    }

    /// Serves peers and join requests until `tasks` is cancelled.
    pub fn serve(&self, listener: BoundedListener, server: &PeerServer, join: &JoinServer, tasks: &Tasks) {
        let incoming = Incoming::new(Arc::new(listener), self.tls.clone());
        let serving = server
            .tuned()
            .add_service(server.service())
            .add_service(server.tunnel_service())
            .add_service(join.service())
            .serve_with_incoming(incoming.stream());
        let token = tasks.token();
        tasks.spawn_vital("peer listener", async move {
            // Peer sessions have no natural end, so drop them instead of waiting. The peers detect the disconnect.
            if let Some(Err(error)) = token.run_until_cancelled(serving).await {
                tracing::error!(%error, "the peer listener failed");
            }
        });
        if let Some(joining) = self.search.clone() {
            let search = search_for_peers(joining, self.announcements.clone(), self.peers.clone());
            let search = tasks.token().run_until_cancelled_owned(search);
            tasks.spawn_vital("search for peers", async move {
                search.await;
            });
        }
    }

    pub fn has_token(&self) -> bool {
        !self.token.bytes.is_empty()
    }

    /// Derives the secret that authenticates console sessions on every node. Returns `None` if there is no token.
    pub fn session_secret(&self) -> Option<[u8; 32]> {
        if !self.has_token() {
            return None;
        }
        let mac = Hmac::<Sha256>::new_from_slice(&crate::base::cluster_token::key(&self.token.bytes, true)).ok()?;
        let mac = mac
            .chain_update(b"mainstem console session ")
            .chain_update(&self.cluster_id);
        Some(mac.finalize().into_bytes().into())
    }

    /// Creates this node's join service.
    pub fn join_server(&self, control: &Arc<crate::control::Control>, config: &Config) -> JoinServer {
        JoinServer::new(
            control,
            self.cluster_id.clone(),
            config.cluster.name.clone(),
            self.token.bytes.clone(),
            self.token.origin,
        )
    }
}

/// Runs `work` while serving join requests on the peer listener. Afterwards the listener stays bound, so new
/// connections queue until it is served again.
async fn serve_joins_during<T>(
    listener: &PeerListener,
    tls: Option<Acceptor>,
    join_server: &JoinServer,
    work: impl Future<Output = T>,
) -> Result<T, MembershipError> {
    let taken = listener.lock().take();
    let taken = Arc::new(taken.ok_or(MembershipError::ListenerInUse)?);
    let over = CancellationToken::new();
    let done = {
        let incoming = Incoming::new(taken.clone(), tls);
        let serving = Server::builder()
            .add_service(join_server.service())
            .add_service(NoPeer::service())
            .serve_with_incoming_shutdown(incoming.stream(), over.cancelled());
        let mut serving = pin!(serving);
        let done = tokio::select! {
            done = work => done,
            ended = &mut serving => return Err(MembershipError::ListenerStopped(ended)),
        };
        over.cancel();
        // A request that gets no response in time is retried by its sender.
        let _ = tokio::time::timeout(JOIN_DRAIN_TIMEOUT, serving).await;
        done
    };
    *listener.lock() = Arc::into_inner(taken);
    Ok(done)
}

/// Joins a cluster through the announced addresses if discovery is on, and otherwise through the configured ones.
/// Returns `None` if this node was elected to found the cluster.
async fn join(
    joining: &Joining,
    announcements: Option<&Announcements>,
    founder: Option<Founder<'_>>,
    stop: &CancellationToken,
) -> Result<Option<Joined>, JoinError> {
    match announcements {
        Some(announcements) => joining.run_discovered(announcements, founder, stop).await,
        None => joining.run(stop).await.map(Some),
    }
}

/// Searches the `--join` addresses and the local network for unreachable peers. This is needed when all node addresses
/// change together, because no node can then reach the others to register its new address.
async fn search_for_peers(joining: Joining, announcements: Option<Arc<Announcements>>, peers: Peers) {
    let lost = || peers.links().into_iter().filter(|link| !link.up).map(|link| link.node);
    let update = |node: NodeId, address: &str| {
        if lost().any(|lost| lost == node) && peers.map().address(node).as_deref() != Some(address) {
            tracing::warn!(%node, address, "found a peer at a new address");
            peers.map().set_moved(node, address);
        }
    };
    let mut backoff = Backoff::new(SEARCH_DELAY_MIN, SEARCH_DELAY_MAX);
    loop {
        tokio::time::sleep(backoff.next_delay()).await;
        if lost().next().is_none() {
            backoff.reset();
        } else if let Some(announcements) = &announcements {
            for (node, address) in joining.locate_members(announcements).await {
                update(node, &address);
            }
        } else {
            for address in &joining.addresses {
                if let Some(node) = joining.identify(address).await {
                    update(node, address);
                }
            }
        }
    }
}

/// Returns the addresses to send join requests to, without duplicates.
fn join_addresses(config: &Config, rebuild: Option<&Rebuild>) -> Vec<String> {
    let configured = config.cluster.join.iter().flat_map(|join| join.0.iter());
    let known = rebuild.iter().flat_map(|rebuild| rebuild.peers.iter());
    let mut all: Vec<String> = Vec::new();
    for address in known.chain(configured) {
        if !all.contains(address) {
            all.push(address.clone());
        }
    }
    all
}

/// Asks the cluster to remove this node's current identity, unless it has been removed already, and to add `node` in
/// its place. Waits until a member agrees or the node is stopped.
pub async fn request_replacement(context: &Context, rebuild: &Rebuild, node: JoinNode) -> Result<(), MembershipError> {
    let config = &*context.config;
    let addresses = join_addresses(config, Some(rebuild));
    if addresses.is_empty() {
        return Err(MembershipError::NoKnownPeer);
    }
    let joining = Joining {
        addresses,
        token: Token::load(config)?.bytes,
        mode_limits: ModeLimits::default(),
        dial: dial(context.certificates.as_ref()),
        wait_reason: context.wait_reason.clone(),
        facts: JoinIdentity {
            cluster_name: config.cluster.name.clone(),
            cluster_id: Some(rebuild.cluster_id.clone()),
            store_id: rebuild.store_id,
            node: JoinNode {
                former_node_id: rebuild.former_node.get(),
                former_store_id: format!("{:032x}", rebuild.former_store_id),
                rejoin: config.cluster.rejoin,
                ..node
            },
        },
    };
    joining.run(&context.stop).await?;
    Ok(())
}

/// Loads the locally stored peer addresses and catalog replica id (the cluster hints). Returns `None` if the node still
/// has to join or bootstrap a cluster.
fn known_hints(store: &Store) -> Result<Option<ClusterHints>, MembershipError> {
    let identity = store.identity();
    if identity.cluster_id.is_none() {
        return Ok(None);
    }
    if let Some(hints) = ClusterHints::load(&store.options().dir)? {
        return Ok(Some(hints));
    }
    // Without the hints file, the node either ran standalone, which makes it the founder, or has lost the file.
    let owner = store.log().meta(GroupId::META).ok().and_then(|meta| meta.owner);
    Ok(match owner.filter(|owner| *owner != founder().meta_replica) {
        None => (identity.node_id == FIRST_NODE).then(founder),
        Some(meta_replica) => Some(ClusterHints {
            founder: false,
            meta_replica,
            peers: Vec::new(),
        }),
    })
}

/// Returns whether this node founded its cluster and no other node has joined.
fn is_alone(store: &Store, hints: &ClusterHints) -> bool {
    let own = store.identity().node_id;
    let nodes = store.state().meta_records(MetaKind::Node);
    hints.founder && hints.peers.iter().all(|peer| peer.node == own) && nodes.is_ok_and(|nodes| nodes.len() <= 1)
}

/// Returns the membership record of a node that bootstraps a cluster: it holds the first catalog replica and has no
/// peers yet.
fn founder() -> ClusterHints {
    ClusterHints {
        founder: true,
        meta_replica: ReplicaId::new(crate::machine::meta::FIRST_META_REPLICA),
        peers: Vec::new(),
    }
}

/// Bootstraps a new cluster.
async fn bootstrap(config: &Config, store: &Arc<Store>) -> Result<ClusterHints, MembershipError> {
    // Fail before the decision is stored, so that another node can still found the cluster.
    if let Some(path) = &config.cluster.admin_key_file {
        read_admin_key(path)?;
    }
    let cluster_id = uuid::Uuid::now_v7().simple().to_string();
    tracing::info!(cluster_id, "bootstrapping a new cluster");
    record(store, founder(), cluster_id, store.identity().node_id).await?;
    Ok(founder())
}

/// Stores the membership from a successful join response.
async fn record_join(store: &Arc<Store>, joined: Joined) -> Result<ClusterHints, MembershipError> {
    let peers = joined.peers.into_iter().map(|(node, address, meta_replica)| PeerHint {
        node,
        address,
        meta_replica,
        seen: None,
    });
    let mut hints = ClusterHints {
        founder: false,
        meta_replica: joined.meta_replica,
        peers: peers.collect(),
    };
    hints.peers.sort_by_key(|peer| peer.node);
    record(store, hints.clone(), joined.cluster_id, joined.node).await?;
    tracing::info!(node = %joined.node, "joined the cluster");
    Ok(hints)
}

/// Stores the membership on disk. The peer addresses are written before the cluster id, so that a crash cannot leave a
/// cluster id without them.
async fn record(
    store: &Arc<Store>,
    hints: ClusterHints,
    cluster_id: String,
    node: NodeId,
) -> Result<(), MembershipError> {
    let store = store.clone();
    let recorded = run_blocking(move || {
        hints.store(&store.options().dir)?;
        store.join_cluster(&cluster_id, node)
    });
    recorded.await?.map_err(MembershipError::Store)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::storage::StoreOptions;

    #[test]
    fn only_first_node_is_founder_without_hints_file() {
        for (node, expected) in [(FIRST_NODE, Some(founder())), (NodeId::new(2), None)] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(StoreOptions::new(dir.path()), None).unwrap();
            assert_eq!(known_hints(&store).unwrap(), None);
            store.join_cluster("c", node).unwrap();
            assert_eq!(known_hints(&store).unwrap(), expected);
        }
    }
}
