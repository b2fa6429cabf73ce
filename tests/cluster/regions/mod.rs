//! Multi-region tests (links, forwarding, mirrors, sources and failover) and their shared helpers.

mod anywhere;
mod clients;
mod consumers;
mod failback;
mod fencing;
pub(super) mod forwarding;
pub(super) mod link_setup;
pub(super) mod mirror_edge_cases;
pub(super) mod mirrors;
mod multi_node;
mod names;
mod network_faults;
mod paused;
mod pitfalls;
mod policy;
mod retention;
mod routing;
pub(super) mod sources;
mod standby;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem::wire::v1;
use rand::Rng;

use crate::harness::api::Read;
use crate::harness::batch::Record;
use crate::harness::copies::is_prefix;
use crate::harness::messages::message_of;
use crate::harness::net::{Link, Proxy};
use crate::harness::traffic::{Watcher, Writers};
use crate::harness::{Failure, History, Node, TIMEOUT};
use forwarding::{Region, link, spec};
use mirrors::ALL;

const ORDERS: &str = "orders";

/// Retries `attempt` until it succeeds. Panics with the last error on timeout.
async fn eventually<T, E: Debug>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let begun = Instant::now();
    loop {
        let attempted = tokio::time::timeout(TIMEOUT, attempt()).await;
        match attempted.unwrap_or_else(|_| panic!("no response within {TIMEOUT:?}: {what}")) {
            Ok(done) => return done,
            Err(error) => assert!(
                begun.elapsed() < TIMEOUT,
                "timed out after {TIMEOUT:?}: {what}: {error:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Polls a value until it satisfies `is_wanted`. Panics with the last value on timeout.
async fn wait_for<T: Debug>(what: &str, mut poll: impl AsyncFnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> T {
    eventually(what, async || {
        let seen = poll().await;
        if is_wanted(&seen) { Ok(seen) } else { Err(seen) }
    })
    .await
}

/// Repeats a CLI command until its output contains `words`.
async fn wait_for_output(node: &Node, line: &str, words: &str) -> String {
    wait_for(line, async || node.cli_output(line), |said| said.contains(words)).await
}

/// The network between eu and us. Each region reaches the other through a proxy.
struct Wan {
    to_eu: Proxy,
    to_us: Proxy,
}

impl Wan {
    fn set(&self, link: impl Into<Link>) {
        let link = link.into();
        self.set_each(link, link);
    }

    /// Sets the conditions for the traffic that each region sends, regardless of which one opened the connection.
    fn set_each(&self, from_eu: Link, from_us: Link) {
        self.to_us.set_each(from_eu, from_us);
        self.to_eu.set_each(from_us, from_eu);
    }
}

/// Starts eu and us behind proxies, with all rights in each other.
async fn two_regions_with_wan() -> (Region, Region, Wan) {
    let (eu, to_eu) = Region::behind_proxy("eu").await;
    let (us, to_us) = Region::behind_proxy("us").await;
    link(&eu, &us, ALL).await;
    (eu, us, Wan { to_eu, to_us })
}

async fn create(node: &Node, spec: v1::StreamSpec) -> v1::Stream {
    eventually("the stream is created", async || {
        node.api().await.create(spec.clone()).await
    })
    .await
}

async fn create_mirror(node: &Node, stream: &str, from: &str) {
    wait_for_output(node, &format!("mirror create {stream} --from {from}"), " follows ").await;
}

async fn describe(node: &Node, stream: &str) -> v1::Stream {
    eventually("the stream is described", async || {
        node.api().await.stream(stream).await
    })
    .await
}

async fn read(node: &Node, stream: &str) -> Vec<Read> {
    eventually("the stream is read", async || node.api().await.read_all(stream).await).await
}

async fn status(node: &Node, stream: &str) -> v1::Mirror {
    let request = v1::ListMirrorsRequest {
        name: stream.into(),
        ..Default::default()
    };
    let ask = async || node.api().await.gateway().list_mirrors(request.clone()).await;
    eventually("the mirror's status", ask)
        .await
        .into_inner()
        .mirrors
        .remove(0)
}

async fn has_role(node: &Node, stream: &str, role: v1::MirrorRole) -> v1::Mirror {
    let what = format!("{stream} is {role:?}");
    wait_for(&what, async || status(node, stream).await, |now| now.role() == role).await
}

/// Returns the links of all nodes of a cluster.
async fn links(node: &Node) -> Vec<v1::GatewayLink> {
    let ask = async || node.api().await.gateway().list_remotes(v1::ListRemotesRequest {}).await;
    let remotes = eventually("the links' status", ask).await.into_inner().remotes;
    remotes.into_iter().flat_map(|remote| remote.links).collect()
}

async fn links_are(node: &Node, state: v1::LinkState) {
    let all_are = |links: &Vec<v1::GatewayLink>| !links.is_empty() && links.iter().all(|link| link.state() == state);
    wait_for(&format!("the links are {state:?}"), async || links(node).await, all_are).await;
}

async fn rejoin(node: &Node, stream: &str) -> v1::RejoinMirrorResponse {
    let request = v1::RejoinMirrorRequest {
        name: stream.into(),
        ..Default::default()
    };
    let ask = async || node.api().await.gateway().rejoin_mirror(request.clone()).await;
    eventually("the stream rejoins", ask).await.into_inner()
}

async fn tails(node: &Node, stream: &str) -> Vec<u64> {
    // A shard without a leader reports no tail.
    let are_known = |stream: &v1::Stream| {
        stream
            .shards
            .iter()
            .all(|shard| shard.leader_node.is_some() && shard.tail > 0)
    };
    let stream = wait_for(
        "every shard has a leader",
        async || describe(node, stream).await,
        are_known,
    )
    .await;
    stream.shards.iter().map(|shard| shard.tail).collect()
}

async fn reaches(what: &str, node: &Node, stream: &str, wanted: &[u64]) {
    let are_reached = |now: &Vec<u64>| now.iter().zip(wanted).all(|(now, wanted)| now >= wanted);
    let what = format!("{what}: tails {wanted:?}");
    wait_for(&what, async || tails(node, stream).await, are_reached).await;
}

/// Waits until every shard has grown by more messages than [`Writers`] can have in flight.
async fn grows(node: &Node, stream: &str) {
    let more: Vec<u64> = tails(node, stream).await.iter().map(|tail| tail + 20).collect();
    reaches("the stream grows", node, stream, &more).await;
}

/// Waits until a mirror reaches its origin's current tails.
async fn catches_up(mirror: &Node, origin: &Node, stream: &str) {
    reaches("the mirror catches up", mirror, stream, &tails(origin, stream).await).await;
}

/// Waits until a mirror has copied messages that were published after this call.
async fn follows(mirror: &Node, origin: &Node, stream: &str) {
    grows(origin, stream).await;
    catches_up(mirror, origin, stream).await;
}

/// Waits until a mirror equals an origin that receives no more publishes, and returns their messages.
async fn wait_until_equal(mirror: &Node, origin: &Node, stream: &str) -> Vec<Read> {
    eventually("the mirror has caught up", async || {
        let (copied, stored) = (read(mirror, stream).await, read(origin, stream).await);
        is_prefix(&copied, &stored).unwrap();
        if copied.len() == stored.len() {
            Ok(stored)
        } else {
            Err(format!("{} of {} messages", copied.len(), stored.len()))
        }
    })
    .await
}

/// Publishes one batch to a single-shard stream.
async fn publish(history: &History, node: &Node, stream: &str, count: usize) -> Result<(), Failure> {
    let mut records = vec![Record::new(stream, "x"); count];
    let number = history.sending(stream, 0, 0, &mut records);
    let messages = records.iter().map(message_of).collect();
    let acks = node.api().await.publish(stream, messages).await?.acks;
    history.acked(number, 0, acks[0].sequence, acks[count - 1].sequence);
    Ok(())
}

/// Publishes incompressible data in messages of 256 KiB.
async fn publish_bulk(node: &Node, stream: &str, mebibytes: usize) {
    let mut payload = vec![0; 256 << 10];
    crate::harness::rng().fill_bytes(&mut payload);
    let message = message_of(&Record::new(stream, payload));
    let api = node.api().await;
    for _ in 0..mebibytes * 4 {
        api.publish(stream, vec![message.clone()]).await.unwrap();
    }
}

fn two_shards(name: &str) -> v1::StreamSpec {
    v1::StreamSpec {
        shards: 2,
        ..spec(name)
    }
}

/// Publish load on `orders`, together with a watcher of its mirror.
struct Mirrored {
    history: Arc<History>,
    writers: Writers,
    watcher: Watcher,
}

impl Mirrored {
    /// Publishes through the addresses in `writers`. See [`Watcher::start`] for `mirror` and `origin`.
    fn start(stream: &v1::Stream, seed: u64, writers: &[String], (mirror, origin): (&[String], &[String])) -> Self {
        let history = Arc::<History>::default();
        Self {
            writers: Writers::start(&history, writers, stream, seed),
            watcher: Watcher::start(ORDERS, mirror, origin),
            history,
        }
    }

    /// Stops the load. Checks that both copies hold each acknowledged message exactly once, and that the mirror never
    /// held anything else.
    async fn check(self, mirror: &Node, origin: &Node) {
        self.writers.stop().await;
        let stored = wait_until_equal(mirror, origin, ORDERS).await;
        let reads = self.watcher.stop().await.check(&stored).unwrap();
        let tally = self.history.check(ORDERS, &stored).unwrap();
        println!("{reads} reads of the mirror, {tally:?}");
        assert!(reads > 0 && tally.acked_batches > 0);
    }
}
