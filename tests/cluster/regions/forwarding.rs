//! Request forwarding between linked clusters, access rights, and the errors that each side reports.

use std::path::Path;
use std::time::Duration;

use mainstem::client::proto::StreamSpec;
use mainstem::client::{Client, ClientConfig, Message, Start};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::net::{Proxy, own_address};
use crate::harness::{Node, Options, cli, until};

/// A single-node cluster with a gateway listener.
pub struct Region {
    pub node: Node,
    pub gateway: String,
}

impl Region {
    pub async fn start(name: &str, flags: &[(&str, String)]) -> Self {
        let mut node = Node::new(name, Options::plain());
        let gateway = node.reserve_address();
        Self { node, gateway }.launch(flags).await
    }

    async fn launch(mut self, flags: &[(&str, String)]) -> Self {
        let options = Options::plain()
            .flag("--cluster-name", self.node.name())
            .flag("--gateway-listen", &self.gateway);
        self.node.options = flags.iter().fold(options, |o, (flag, value)| o.flag(flag, value));
        self.node.restart().await;
        self
    }

    /// Starts a region that other clusters can reach only through the returned proxy.
    pub async fn behind_proxy(name: &str) -> (Self, Proxy) {
        let gateway = own_address();
        let proxy = Proxy::new(gateway.clone()).await;
        let advertised = [("--gateway-advertise", proxy.address.clone())];
        let node = Node::new(name, Options::plain());
        let region = Self { node, gateway }.launch(&advertised).await;
        let gateway = proxy.address.clone();
        (Self { gateway, ..region }, proxy)
    }

    pub fn client(&self) -> Client {
        let mut config = ClientConfig::new([self.node.client_addr()]);
        config.retry_for = Duration::from_millis(500);
        Client::new(config).unwrap()
    }

    #[track_caller]
    pub fn says(&self, line: &str) -> String {
        let out = cli(&self.node.client_addr(), env!("CARGO_TARGET_TMPDIR"), line)
            .output()
            .unwrap();
        String::from_utf8([out.stdout, out.stderr].concat()).unwrap()
    }

    /// Returns the link's state and the reason why it is not up.
    pub fn link(&self, remote: &str) -> (String, String) {
        let said = self.says(&format!("gateway info {remote} --format json"));
        let status: Value = serde_json::from_str(&said).unwrap_or_else(|e| panic!("{e}: {said}"));
        let reason = status["links"][0]["reason"].as_str().unwrap_or_default();
        (status["state"].as_str().unwrap().into(), reason.into())
    }
}

/// Links two regions in both directions and waits until both links are up.
pub async fn link(eu: &Region, us: &Region, allow: &str) {
    link_named((eu, "eu"), (us, "us"), allow).await;
}

/// Sets the sharing options, such as `names,users`, on both sides of an existing link.
pub fn share(one: &Region, other: &Region, options: &str) {
    for (here, there) in [(one, other), (other, one)] {
        let output = here.says(&format!("gateway add {} --share {options}", there.node.name()));
        assert!(output.contains("rights here"), "{output}");
    }
}

pub async fn link_named((one, its_name): (&Region, &str), (other, name): (&Region, &str), allow: &str) {
    one.says(&format!("gateway add {name} --url {} --allow {allow}", other.gateway));
    other.says(&format!("gateway add {its_name} --url {} --allow {allow}", one.gateway));
    until("both links are up", async || {
        one.link(name).0 == "up" && other.link(its_name).0 == "up"
    })
    .await;
}

async fn get(address: &str, path: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer.split_once("\r\n\r\n").unwrap().1.to_owned()
}

pub fn spec(name: &str) -> StreamSpec {
    StreamSpec {
        name: name.into(),
        ..StreamSpec::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_reaches_remote_streams_through_its_own_cluster() {
    let mut eu = Region::start("eu", &[("--drain-timeout", "1h".into())]).await;
    let us = Region::start("us", &[]).await;
    link(&eu, &us, "read,publish,admin").await;
    let (here, there) = (eu.client(), us.client());
    let far = here.of_cluster("us").unwrap();

    far.create_stream(spec("orders")).await.unwrap();
    assert!(
        here.list_streams("").await.unwrap().is_empty(),
        "the stream exists only in the other cluster"
    );
    assert_eq!(there.list_streams("").await.unwrap().len(), 1);
    let publisher = far.publisher("orders").open().await.unwrap();
    let mut acks = Vec::new();
    for n in 0..1_000 {
        let message = Message::new("orders", format!("{n}"));
        acks.push(publisher.publish(&message).await.unwrap());
    }
    for (ack, n) in acks.into_iter().zip(1..) {
        assert_eq!(ack.await.unwrap().sequence, Some(n));
    }
    publisher.close().await.unwrap();
    let mut reader = far
        .reader("orders")
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    let mut read = 0;
    while let Some(message) = reader.next().await.unwrap() {
        assert_eq!(message.payload, read.to_string().as_bytes());
        read += 1;
    }
    assert_eq!(read, 1_000);

    // The CLI forwards too, and a cluster accepts its own name.
    assert!(eu.says("pub orders from-eu --cluster us").contains("1001"));
    assert!(eu.says("sub orders --from last-1 --cluster us").contains("from-eu"));
    assert!(us.says("stream info orders --cluster us").contains("orders"));
    let unknown = here.of_cluster("ap").unwrap().list_streams("").await.unwrap_err();
    assert_eq!(unknown.reason, "CLUSTER_NOT_FOUND");
    assert!(unknown.message.contains("linked clusters: us"), "{unknown}");

    for path in ["/v1/gateways", "/gatewayz"] {
        let text = get(&eu.node.monitor_addr(), path).await;
        let report: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (&report["cluster"], &report["links"][0]["state"]),
            (&"eu".into(), &"up".into())
        );
    }

    // An open link with a forwarded session does not make the node wait for its drain timeout.
    let _following = far.reader("orders").from(Start::New).open().await.unwrap();
    eu.node.term();
    assert!(eu.node.wait_exit().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cluster_controls_remote_rights() {
    let (eu, us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    // Add the link on one side only.
    let said = eu.says(&format!("gateway add us --url {} --allow read", us.gateway));
    assert!(
        said.contains("refused") && said.contains("has no link to \"eu\""),
        "{said}"
    );
    let turned_away = us.says("gateway report");
    assert!(
        turned_away.contains("REJECTED") && turned_away.contains("eu"),
        "{turned_away}"
    );
    us.says(&format!("gateway add eu --url {} --allow read", eu.gateway));
    until("the link is up", async || eu.link("us").0 == "up").await;

    us.client().create_stream(spec("orders")).await.unwrap();
    us.says("pub orders hello");
    let far = eu.client().of_cluster("us").unwrap();
    assert_eq!(far.list_streams("").await.unwrap().len(), 1);
    assert!(eu.says("sub orders --from last-1 --cluster us").contains("hello"));
    let refused = far.create_stream(spec("more")).await.unwrap_err();
    assert_eq!(refused.reason, "REMOTE_DENIED", "{refused}");
    assert!(eu.says("pub orders hello --cluster us").contains("REMOTE_DENIED"));
    // The link may read that the lock is held, but the caller must get the denial.
    us.client().create_bucket("locks", Default::default()).await.unwrap();
    let lease = Duration::from_secs(60);
    let _held = us.client().bucket("locks").lock("l", lease).await.unwrap();
    let refused = far.bucket("locks").try_lock("l", lease, Duration::ZERO).await;
    assert_eq!(refused.unwrap_err().reason, "REMOTE_DENIED");
    us.says("gateway add eu --allow read,publish");
    until("publishing is allowed", async || {
        eu.says("pub orders hello --cluster us").contains('2')
    })
    .await;

    // During a pause, open sessions wait and new ones are rejected.
    let mut following = far.reader("orders").from(Start::New).open().await.unwrap();
    us.says("gateway pause eu");
    us.says("pub orders during-the-pause");
    let waits = tokio::time::timeout(Duration::from_secs(1), following.next()).await;
    assert!(waits.is_err(), "{waits:?}");
    us.says("gateway resume eu");
    assert_eq!(following.next().await.unwrap().unwrap().payload, "during-the-pause");
    us.says("gateway pause eu");
    let said = eu.says("sub orders --from last-1 --cluster us");
    assert!(said.contains("paused"), "{said}");
    us.says("gateway rm eu");
    assert!(us.says("gateway ls").contains("has no links"));
}

/// Losing a remote cluster does not affect local streams.
#[tokio::test(flavor = "multi_thread")]
async fn remote_outage_does_not_affect_local_streams() {
    let (eu, mut us) = (Region::start("eu", &[]).await, Region::start("us", &[]).await);
    link(&eu, &us, "read,publish,admin").await;
    let here = eu.client();
    let far = here.of_cluster("us").unwrap();
    far.create_stream(spec("orders")).await.unwrap();
    here.create_stream(spec("local")).await.unwrap();
    us.node.kill9().await;
    until("the link is down", async || eu.link("us").0 == "down").await;
    let error = far.list_streams("").await.unwrap_err();
    assert_eq!(error.reason, "CLUSTER_UNREACHABLE", "{error}");
    let publisher = here.publisher("local").open().await.unwrap();
    publisher
        .publish(&Message::new("local", "x"))
        .await
        .unwrap()
        .await
        .unwrap();
    us.node.restart().await;
    until("the link is up again", async || eu.link("us").0 == "up").await;
    assert_eq!(far.list_streams("").await.unwrap().len(), 1);
}

/// A cluster's identity comes from its certificate.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_identify_clusters() {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("certs");
    let made = cli(
        "",
        place.path(),
        &format!("certs --clusters eu,us,ap --out {}", dir.display()),
    )
    .output()
    .unwrap();
    assert!(made.status.success(), "{made:?}");
    let files = |dir: &Path, name: &str| {
        let file = |file: String| dir.join(file).display().to_string();
        [
            ("--gateway-cert", file(format!("{name}.pem"))),
            ("--gateway-key", file(format!("{name}-key.pem"))),
            ("--gateway-ca", file("ca.pem".into())),
        ]
    };
    let eu = Region::start("eu", &files(&dir, "eu")).await;
    let us = Region::start("us", &files(&dir, "us")).await;
    link(&eu, &us, "read,publish,admin").await;
    eu.client()
        .of_cluster("us")
        .unwrap()
        .create_stream(spec("orders"))
        .await
        .unwrap();

    // This cluster is named ap but presents the certificate of eu.
    let ap = Region::start("ap", &files(&dir, "eu")).await;
    let said = ap.says(&format!("gateway add us --url {}", us.gateway));
    assert!(said.contains("refused") && said.contains("mainstem://ap"), "{said}");
    let said = us.says("gateway report");
    assert!(said.contains("mainstem://ap"), "{said}");
    // Outbound connections to it are rejected too.
    let said = us.says(&format!("gateway add ap --url {}", ap.gateway));
    assert!(said.contains("mainstem://ap"), "{said}");
    assert_ne!(us.link("ap").0, "up");
}
