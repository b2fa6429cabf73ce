//! How a node finds its cluster: without peers, as the founder, as a new member, or as the member that it was before;
//! and the listener for its peers.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;

use super::accept::Incoming;
use super::config::Config;
use super::config::rules::is_private;
use super::tls::{Acceptor, Callers, Certificates};
use crate::base::Tasks;
use crate::base::net::BoundedListener;
use crate::control::membership::{JoinFacts, JoinServer, Joined, Joining, NoPeer, Seeker};
use crate::control::{HintsKeeper, NodeFacts};
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::raft::transport::{Dial, PeerConfig, PeerIdentity, PeerMap, PeerServer, Peers};
use crate::storage::{ClusterHints, FIRST_NODE, PeerHint, Rebuild, Store};
use crate::wire::internal::JoinNode;

/// Maximum number of simultaneous peer connections: two for each, and new ones that arrive before the old ones are
/// closed.
pub const PEER_CONNECTIONS_MAX: usize = 4_096;
/// How long answers in progress may take when a node has found its cluster.
const LAST_ANSWERS_MAX: Duration = Duration::from_secs(1);
/// How long peers must be unreachable before they are searched at the addresses of `--join`: the first time, doubling
/// up to the last.
const SEARCH_MIN: Duration = Duration::from_secs(2);
const SEARCH_MAX: Duration = Duration::from_secs(30);

/// A bound peer listener, to be taken once.
pub type PeerListener = Arc<Mutex<Option<BoundedListener>>>;

/// The parts of a node with peers.
pub struct ClusterNode {
    pub peers: Peers,
    pub keeper: Arc<HintsKeeper>,
    pub cluster_id: String,
    pub meta_replica: ReplicaId,
    pub founder: bool,
    token: Vec<u8>,
    tls: Option<Acceptor>,
    /// How to search for peers that have moved.
    search: Option<Joining>,
}

/// The cluster's token: the contents of the file, without surrounding white space.
fn token(config: &Config) -> Result<Vec<u8>, String> {
    let Some(path) = &config.cluster.token_file else {
        return Ok(Vec::new());
    };
    let invalid = |what: String| format!("cluster.token_file: {} {what}", path.display());
    let bytes = std::fs::read(path).map_err(|error| invalid(format!("cannot be read: {error}")))?;
    let token = bytes.trim_ascii();
    if token.len() < 8 {
        return Err(invalid(format!(
            "holds {} bytes; allowed: at least 8, best 32 random ones, such as `openssl rand -hex 32` writes",
            token.len()
        )));
    }
    Ok(token.to_vec())
}

/// How to connect to the other nodes; `None`: without TLS.
fn dial(certificates: Option<&Arc<Certificates>>) -> Option<Arc<dyn Dial>> {
    certificates.and_then(|certificates| certificates.dial())
}

/// Checks that a node without peers may be started on this store.
pub fn may_be_alone(store: &Store) -> Result<(), String> {
    match ClusterHints::load(&store.options().dir) {
        Ok(None) => Ok(()),
        Ok(Some(_)) => Err(
            "this data directory is that of a node with peers: start it with --peer-listen ADDR, so that the others of \
             its cluster can reach it"
                .into(),
        ),
        Err(error) => Err(error.to_string()),
    }
}

impl ClusterNode {
    /// Finds the cluster, joining or founding it if necessary: then this waits until the others answer, or for `stop`.
    /// Meanwhile, nodes that connect to `listener` are informed that this node is in no cluster.
    pub async fn find(
        config: &Config,
        certificates: Option<&Arc<Certificates>>,
        store: &Arc<Store>,
        listener: &PeerListener,
        facts: &mut NodeFacts,
        stop: &CancellationToken,
    ) -> Result<Self, String> {
        let token = token(config)?;
        let (tls, dial) = (
            certificates.and_then(|all| all.acceptor(Callers::Peers)),
            dial(certificates),
        );
        let dir = store.options().dir.clone();
        let identity = store.identity();
        let unfit = certificates.filter(|_| tls.is_some());
        if let Some(unfit) = unfit.and_then(|all| all.unfit_for_peers(&facts.peer_address)) {
            // A member can do without as long as no node needs to connect to it.
            match identity.cluster_id {
                Some(_) => tracing::error!("the other nodes cannot speak with this one: {unfit}"),
                None => return Err(unfit),
            }
        }
        let rebuild = Rebuild::load(&dir).map_err(|e| e.to_string())?;
        let joining = |addresses, cluster_id| Joining {
            addresses,
            token: token.clone(),
            dial: dial.clone(),
            facts: JoinFacts {
                cluster_name: config.cluster.name.clone(),
                cluster_id,
                store_id: identity.store_id,
                node: facts.join_node(),
            },
        };
        let alone = config.cluster.bootstrap && config.cluster.join.is_none();
        let hints = match (known_hints(store)?, &rebuild) {
            (Some(hints), _) => hints,
            // It was admitted, and has lost the answer before it took part in anything. The cluster gives it again.
            (None, _) if identity.cluster_id.is_some() => {
                let addresses = ways_in(config, rebuild.as_ref());
                if addresses.is_empty() {
                    return Err(
                        "the file `cluster` is missing: name a node of the cluster with --join HOST:PORT".into(),
                    );
                }
                let joined = joining(addresses, identity.cluster_id.clone()).run(stop).await;
                enter(store, joined.map_err(|e| e.to_string())?).await?
            }
            (None, None) if alone => found(store).await?,
            (None, _) => {
                let addresses = ways_in(config, rebuild.as_ref());
                if addresses.is_empty() {
                    return Err(
                        "this data directory is in no cluster yet: found one with --bootstrap, or join one with --join \
                         HOST:PORT (the peer address of any of its nodes)"
                            .into(),
                    );
                }
                let joining = joining(addresses, rebuild.as_ref().map(|rebuild| rebuild.cluster_id.clone()));
                let joined = match &rebuild {
                    // It has a cluster, and answers nothing until it is back in it.
                    Some(_) => joining.run(stop).await.map(Some),
                    None => {
                        let seeker = Seeker::new(&facts.peer_address);
                        let room = JoinServer::outside(&seeker, config.cluster.name.clone(), token.clone());
                        let look = async {
                            match config.cluster.bootstrap {
                                true => joining.run_or_found(&seeker, stop).await,
                                false => joining.run(stop).await.map(Some),
                            }
                        };
                        answering(listener, tls.clone(), &room, look).await?
                    }
                };
                match joined.map_err(|e| e.to_string())? {
                    Some(joined) => enter(store, joined).await?,
                    None => found(store).await?,
                }
            }
        };
        let search = config.cluster.join.as_ref().map(|join| {
            let cluster_id = store.identity().cluster_id;
            joining(join.0.clone(), cluster_id)
        });
        if rebuild.is_some() {
            Rebuild::finish(&dir).map_err(|e| format!("the file RENEWAL cannot be removed: {e}"))?;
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
            token.clone(),
        );
        // The configuration allows that only on loopback.
        peer_config.allow_empty_token = config.listen.peer.is_some_and(is_private);
        peer_config.dial = dial;
        peer_config.snapshot_bytes_per_second = config.raft.snapshot_rate.0;
        let (meta_replica, founder) = (hints.meta_replica, hints.founder);
        let keeper = HintsKeeper::new(dir, hints);
        let map = Arc::new(PeerMap::default());
        keeper.tell(&map);
        map.set_replica(meta_replica, identity.node_id);
        let peers = Peers::with_memory(peer_config, map, keeper.clone()).map_err(|e| e.to_string())?;
        Ok(Self {
            peers,
            keeper,
            cluster_id,
            meta_replica,
            founder,
            token,
            tls,
            search,
        })
    }

    /// Serves peers, and nodes that want to join, until `tasks` end.
    pub fn serve(
        &self,
        listener: BoundedListener,
        server: &PeerServer,
        join: &JoinServer,
        tasks: &Tasks,
    ) -> Result<(), String> {
        let incoming = Incoming::new(Arc::new(listener), self.tls.clone());
        let serving = server
            .tuned()
            .add_service(server.service())
            .add_service(join.service())
            .serve_with_incoming(incoming.stream());
        let token = tasks.token();
        tasks.spawn_vital("peer listener", async move {
            // Sessions of peers do not end by themselves: they are closed, and the peers notice it.
            if let Some(Err(error)) = token.run_until_cancelled(serving).await {
                tracing::error!(%error, "the peer listener failed");
            }
        });
        if let Some(joining) = self.search.clone() {
            let peers = self.peers.clone();
            tasks.spawn_vital("search for peers", search(joining, peers, tasks.token()));
        }
        Ok(())
    }

    /// The join service of this node.
    pub fn join_server(&self, control: &Arc<crate::control::Control>, config: &Config) -> JoinServer {
        JoinServer::new(
            control,
            self.cluster_id.clone(),
            config.cluster.name.clone(),
            self.token.clone(),
        )
    }
}

/// Does `work`, and meanwhile answers at the peer listener. Afterwards the listener is as before: new connections are
/// not refused, but wait until it is served again.
async fn answering<T>(
    listener: &PeerListener,
    tls: Option<Acceptor>,
    room: &JoinServer,
    work: impl Future<Output = T>,
) -> Result<T, String> {
    let taken = listener.lock().take();
    let taken = Arc::new(taken.ok_or("the peer listener is in use")?);
    let over = CancellationToken::new();
    let done = {
        let incoming = Incoming::new(taken.clone(), tls);
        let serving = Server::builder()
            .add_service(room.service())
            .add_service(NoPeer::service())
            .serve_with_incoming_shutdown(incoming.stream(), over.cancelled());
        let mut serving = pin!(serving);
        let done = tokio::select! {
            done = work => done,
            ended = &mut serving => return Err(format!("the peer listener ended: {ended:?}")),
        };
        over.cancel();
        // A request without an answer by then is repeated to a member.
        let _ = tokio::time::timeout(LAST_ANSWERS_MAX, serving).await;
        done
    };
    *listener.lock() = Arc::into_inner(taken);
    Ok(done)
}

/// Searches for peers that are unreachable at their known addresses: all of them may have moved at once, and then no
/// node can report the cluster's new addresses.
async fn search(joining: Joining, peers: Peers, token: CancellationToken) {
    let lost = || peers.links().into_iter().filter(|link| !link.up).map(|link| link.node);
    let mut pause = SEARCH_MIN;
    while token.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        if lost().next().is_none() {
            pause = SEARCH_MIN;
            continue;
        }
        for address in &joining.addresses {
            let Some(found) = token.run_until_cancelled(joining.who(address)).await else {
                return;
            };
            let moved = found.filter(|node| lost().any(|lost| lost == *node));
            if let Some(node) = moved.filter(|node| peers.map().address(*node).as_ref() != Some(address)) {
                tracing::warn!(%node, address, "a peer was found at an address of --join, and not where it was");
                peers.map().set_moved(node, address);
            }
        }
        pause = (pause * 2).min(SEARCH_MAX);
    }
}

/// The addresses at which a node without a cluster may ask to join.
fn ways_in(config: &Config, rebuild: Option<&Rebuild>) -> Vec<String> {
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

/// Replaces a node with damaged data: the cluster removes it, and adds `node` in its place. Waits until a member
/// agrees, or for `stop`.
pub async fn give_up(
    config: &Config,
    certificates: Option<&Arc<Certificates>>,
    rebuild: &Rebuild,
    node: JoinNode,
    stop: &CancellationToken,
) -> Result<(), String> {
    let addresses = ways_in(config, Some(rebuild));
    if addresses.is_empty() {
        return Err("it knows no other node of its cluster; name one with --join HOST:PORT".into());
    }
    let joining = Joining {
        addresses,
        token: token(config)?,
        dial: dial(certificates),
        facts: JoinFacts {
            cluster_name: config.cluster.name.clone(),
            cluster_id: Some(rebuild.cluster_id.clone()),
            store_id: rebuild.store_id,
            node: JoinNode {
                former_node_id: rebuild.former_node.get(),
                former_store_id: format!("{:032x}", rebuild.former_store_id),
                ..node
            },
        },
    };
    joining.run(stop).await.map_err(|e| e.to_string())?;
    Ok(())
}

/// What a store says of its cluster; `None`: the node has to join one, or to found one.
fn known_hints(store: &Store) -> Result<Option<ClusterHints>, String> {
    let identity = store.identity();
    if identity.cluster_id.is_none() {
        return Ok(None);
    }
    if let Some(hints) = ClusterHints::load(&store.options().dir).map_err(|e| e.to_string())? {
        return Ok(Some(hints));
    }
    // A node that had no peers so far has founded its cluster. Any other has lost the file.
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

/// What the founder of a cluster knows about it.
fn founder() -> ClusterHints {
    ClusterHints {
        founder: true,
        meta_replica: ReplicaId::new(crate::machine::meta::FIRST_META_REPLICA),
        peers: Vec::new(),
    }
}

/// Founds a cluster.
async fn found(store: &Arc<Store>) -> Result<ClusterHints, String> {
    let cluster_id = uuid::Uuid::now_v7().simple().to_string();
    tracing::info!(cluster_id, "founding a new cluster");
    record(store, founder(), cluster_id, store.identity().node_id).await?;
    Ok(founder())
}

/// Records the answer to a node that was admitted.
async fn enter(store: &Arc<Store>, joined: Joined) -> Result<ClusterHints, String> {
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

/// Records the cluster on disk: the hints first, so that a directory with a cluster id always has them.
async fn record(store: &Arc<Store>, hints: ClusterHints, cluster_id: String, node: NodeId) -> Result<(), String> {
    let store = store.clone();
    let recorded = tokio::task::spawn_blocking(move || {
        hints.store(&store.options().dir)?;
        store.join_cluster(&cluster_id, node)
    });
    let recorded = recorded.await.map_err(|e| e.to_string())?;
    recorded.map_err(|e| format!("the cluster could not be noted: {e}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::storage::StoreOptions;

    #[test]
    fn without_the_file_of_its_cluster_only_the_first_node_is_a_founder() {
        for (node, expected) in [(FIRST_NODE, Some(founder())), (NodeId::new(2), None)] {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(StoreOptions::new(dir.path()), None).unwrap();
            assert_eq!(known_hints(&store), Ok(None));
            store.join_cluster("c", node).unwrap();
            assert_eq!(known_hints(&store), Ok(expected));
        }
    }
}
