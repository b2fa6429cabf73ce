//! The clusters of a case, and the operator's access to them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mainstem::client::{ApiKey, Client, ClientConfig, Start, TlsConfig, proto};
use tempfile::TempDir;

use super::case::{Case, Entry, Event, Feature, Link, Protocol, Security};
use crate::harness::ports::ANY_PORT;
use crate::harness::{Cluster, Node, Options, TIMEOUT, cli, until};

/// A protected stream that is created after a failover.
pub const LATE: &str = "late";

/// Retries `attempt` until it succeeds. Panics with the last error after [`TIMEOUT`].
pub async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> T {
    let start = std::time::Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "still failing after {TIMEOUT:?}: {error:#}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Derives the application's password from its key, so that a recreated user has a new one.
pub fn password(key: &ApiKey) -> String {
    xxhash_rust::xxh3::xxh3_64(key.expose().as_bytes()).to_string()
}

fn address(node: &Node, listener: &str) -> String {
    let ports: serde_json::Value = serde_json::from_slice(&std::fs::read(node.ports_file()).unwrap()).unwrap();
    ports[listener].as_str().unwrap().to_owned()
}

/// A client's connection settings.
#[derive(Clone)]
pub struct Route {
    pub config: ClientConfig,
    pub nats: Vec<String>,
    pub kafka: Vec<String>,
    pub ca: Option<PathBuf>,
    pub key: Option<ApiKey>,
    /// The linked cluster that requests are forwarded to.
    pub remote: Option<&'static str>,
    /// The cluster that reads are addressed to, because a local mirror can be stale.
    pub read_from: Option<&'static str>,
}

impl Route {
    pub fn client(&self) -> Client {
        let mut client = Client::new(self.config.clone()).unwrap();
        if let Some(key) = &self.key {
            client = client.with_key(key.clone()).unwrap();
        }
        if let Some(remote) = self.remote {
            client = client.of_cluster(remote).unwrap();
        }
        client
    }
}

pub struct Region {
    pub name: &'static str,
    pub cluster: Cluster,
    pub admin: Client,
    pub admin_route: Route,
    app_key: Option<ApiKey>,
    uses_password: bool,
    pub dir: PathBuf,
}

impl Region {
    async fn start(name: &'static str, nodes: usize, case: Case, dir: PathBuf) -> Self {
        let listeners = ["nats", "kafka", "gateway"];
        let mut options = Options::faulty()
            .with_payload_files()
            .flag("--cluster-name", name)
            .flag("--storage-min-free", "64MiB")
            // On a single node, all streams share the fate of one Raft group.
            .flag("--raft-pool-groups", if nodes == 1 { "1" } else { "2" });
        if case.event == Event::DamagedTable {
            // Store every batch in a table.
            let at = options.flags.iter().position(|flag| flag == "--storage-min-blob");
            options.flags[at.unwrap() + 1] = "1MiB".into();
        }
        for listener in listeners {
            options = options.flag(&format!("--{listener}-listen"), ANY_PORT);
        }
        let (mut key, mut ca) = (None, None);
        if case.security == Security::ClosedTls {
            let (certificate, private_key) = (format!("{name}.pem"), format!("{name}-key.pem"));
            let admin_key = format!("{name}.key");
            std::fs::write(dir.join(&admin_key), key.insert(ApiKey::generate()).expose()).unwrap();
            ca = Some(dir.join("ca.pem"));
            for (flag, file) in [
                ("--admin-key-file", admin_key.as_str()),
                ("--tls-cert", &certificate),
                ("--tls-key", &private_key),
                ("--tls-peer-ca", "ca.pem"),
                ("--gateway-cert", &certificate),
                ("--gateway-key", &private_key),
                ("--gateway-ca", "ca.pem"),
            ] {
                options = options.flag(flag, dir.join(file).to_str().unwrap());
            }
        }
        let mut cluster = Cluster::start(nodes, options).await;
        // Keep the addresses across restarts.
        for node in &mut cluster.nodes {
            node.set_client_listen(&node.client_addr());
            for listener in listeners {
                let flag = format!("--{listener}-listen");
                let at = node.options.flags.iter().position(|known| *known == flag).unwrap();
                node.options.flags[at + 1] = address(node, listener);
            }
        }
        let mut config = ClientConfig::new(cluster.addresses());
        // Otherwise clients would bypass the entry node.
        config.learn_nodes = false;
        config.tls = ca.as_ref().map(|ca| TlsConfig {
            ca_pem: Some(std::fs::read(ca).unwrap()),
            ..TlsConfig::default()
        });
        let admin_route = Route {
            config,
            nats: cluster.nodes.iter().map(|node| address(node, "nats")).collect(),
            kafka: cluster.nodes.iter().map(|node| address(node, "kafka")).collect(),
            ca,
            key,
            remote: None,
            read_from: None,
        };
        let admin = admin_route.client();
        eventually(async || {
            let latest = admin.nodes(false).await?[0].cluster_version_max;
            ensure!(admin.server_info().await?.cluster_version == latest);
            Ok(())
        })
        .await;
        Self {
            name,
            cluster,
            admin,
            admin_route,
            app_key: None,
            uses_password: case.feature == Feature::Password,
            dir,
        }
    }

    /// Returns the application's settings, with the node `first` at the head of its server lists.
    pub fn route(&self, first: usize) -> Route {
        let mut route = self.admin_route.clone();
        route.key.clone_from(&self.app_key);
        route.config.addresses.rotate_left(first);
        route.nats.rotate_left(first);
        route.kafka.rotate_left(first);
        route
    }

    /// Starts a command as the administrator, with the node `first` at the head of its server list.
    pub fn spawn(&self, first: usize, line: &str) -> BoxFuture<'static, Result<()>> {
        let servers = self.route(first).config.addresses.join(",");
        let mut command = tokio::process::Command::from(cli(&servers, &self.dir, line));
        if let Some(key) = &self.admin_route.key {
            command.env("MAINSTEM_KEY", key.expose()).args(["--tls-ca", "ca.pem"]);
        }
        let output = command.current_dir(&self.dir).kill_on_drop(true).output();
        let line = line.to_owned();
        async move {
            let output = tokio::time::timeout(TIMEOUT, output).await.context(line.clone())??;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(output.status.success(), "`{line}` failed: {text}");
            Ok(())
        }
        .boxed()
    }

    /// Repeats a command until it succeeds.
    pub async fn run(&self, line: &str) {
        eventually(async || self.spawn(0, line).await).await;
    }

    /// Creates the application's user, with a new key and only the grants that the workload needs.
    pub async fn create_app_user(&mut self, stream: &str) {
        let key = ApiKey::generate();
        let mut user = app_user("app", stream);
        user.credentials.push((&key).into());
        self.admin.create_user(user).await.unwrap();
        if self.uses_password {
            std::fs::write(self.dir.join("password"), password(&key)).unwrap();
            self.run("user edit app --password-file password").await;
        }
        self.app_key = Some(key);
    }

    /// Waits until every shard has a leader, and returns the shards.
    pub async fn shards(&self, stream: &str) -> Vec<proto::Shard> {
        eventually(async || {
            let shards = self.admin.get_stream(stream).await?.shards;
            ensure!(shards.iter().all(|shard| shard.leader_node.is_some() && shard.tail > 0));
            Ok(shards)
        })
        .await
    }

    pub async fn leader(&self, stream: &str, shard: u32) -> usize {
        self.shards(stream).await[shard as usize].leader_node.unwrap() as usize - 1
    }

    async fn link_to(&self, other: &Region, case: Case) {
        let share = match case.link {
            // Without shared names, NATS publishes need this right to reach the other region's streams.
            Link::Separate if case.protocol == Protocol::Nats && case.entry == Entry::OtherRegion => ",messages",
            Link::Separate => "",
            Link::SharedNames => " --share names",
            Link::Protected => " --share names,users",
        };
        let url = address(&other.cluster[0], "gateway");
        self.run(&format!(
            "gateway add {} --url {url} --allow read,publish,mirror,take-over{share}",
            other.name
        ))
        .await;
    }
}

fn app_user(name: &str, stream: &str) -> proto::User {
    crate::harness::access::user(
        name,
        &[&format!("publish,read,consume {stream}"), &format!("publish {LATE}")],
    )
}

pub struct Deployment {
    /// The cluster that writes the stream.
    pub home: Region,
    /// A linked cluster, if the case needs one.
    pub other: Option<Region>,
    _dir: TempDir,
}

impl Deployment {
    pub async fn start(case: Case) -> Self {
        let dir = tempfile::Builder::new().prefix("mainstem-test-").tempdir().unwrap();
        if case.security == Security::ClosedTls {
            let mut certs = cli(ANY_PORT, &dir, "certs --clusters eu,us --hosts 127.0.0.1 --out");
            let output = certs.arg(dir.path()).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let nodes = match case.entry {
            Entry::Standalone => 1,
            Entry::Leader | Entry::Follower | Entry::OtherRegion => 3,
            Entry::NoReplica => 4,
        };
        let mut regions = vec![Region::start("eu", nodes, case, dir.path().into()).await];
        if case.has_two_regions() {
            regions.push(Region::start("us", 1, case, dir.path().into()).await);
            for (here, there) in [(&regions[0], &regions[1]), (&regions[1], &regions[0])] {
                here.link_to(there, case).await;
                if case.link != Link::Protected {
                    let user = app_user(&format!("{}/app", there.name), case.stream());
                    here.admin.create_user(user).await.unwrap();
                }
            }
        }
        for region in &mut regions {
            let has_user = if case.link == Link::Protected {
                region.name == "eu"
            } else {
                case.security == Security::ClosedTls || case.event == Event::Revocation
            };
            if has_user {
                region.create_app_user(case.stream()).await;
            }
            until("the links are up", async || {
                region.admin.remotes().await.is_ok_and(|response| {
                    let mut links = response.remotes.iter().flat_map(|remote| &remote.links);
                    links.all(|link| link.state() == proto::LinkState::Up)
                })
            })
            .await;
        }
        if case.link == Link::Protected {
            regions[1]
                .run(&format!("region protect --from eu {} {LATE}", case.stream()))
                .await;
        }
        Self {
            home: regions.remove(0),
            other: regions.pop(),
            _dir: dir,
        }
    }

    /// Waits until the policy has mirrored the stream, and the application's key from home can read the mirror.
    pub async fn wait_for_protection(&mut self, stream: &str) {
        let other = self.other.as_mut().unwrap();
        other.app_key.clone_from(&self.home.app_key);
        let app = other.route(0).client().of_cluster(other.name).unwrap();
        eventually(async || Ok(app.fetch(stream, Start::Beginning, Vec::new(), 1).await?)).await;
    }

    /// Returns a route through the entry node of the case. The node's role refers to the first shard.
    pub async fn route(&self, case: Case) -> Route {
        let shard = self.home.shards(case.stream()).await.remove(0);
        let has_replica = |id: u64| shard.replicas.iter().any(|replica| replica.node_id == id);
        let id = match case.entry {
            Entry::Standalone | Entry::Leader => shard.leader_node,
            Entry::Follower => (1..=3).find(|id| has_replica(*id) && Some(*id) != shard.leader_node),
            // Every node has a replica while one is being moved.
            Entry::NoReplica => (1..=4).min_by_key(|id| has_replica(*id)),
            Entry::OtherRegion => {
                let mut route = self.other.as_ref().unwrap().route(0);
                if case.link == Link::Separate {
                    route.remote = Some(self.home.name);
                } else if case.link == Link::Protected || case.changes_writer() {
                    route.read_from = Some(self.home.name);
                }
                return route;
            }
        };
        self.home.route(id.unwrap() as usize - 1)
    }
}
