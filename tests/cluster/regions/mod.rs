//! Regions to which things happen while streams are mirrored, held against the history.
//!
//! | file | what |
//! |------|------|
//! | `nodes.rs` | regions of three nodes, of which some are killed |
//! | `paused.rs` | a region that stands still, is replaced, and comes back |
//! | `lines.rs` | lines that are cut one way, slow, or flapping |
//! | `pitfalls.rs` | mistakes that are easy to make in mirrors and promotions |
//! | `retention.rs` | promotions of streams whose consumers decide what is retained |
//! | `takeover.rs` | reads, consumers and health in a region that was taken over or cut off |
//! | `calls.rs` | where calls go, who may make them, and the metrics |

mod calls;
mod lines;
mod nodes;
mod paused;
mod pitfalls;
mod retention;
mod takeover;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem::wire::v1;
use rand::RngCore;

use crate::gateways::{Region, link, spec};
use crate::harness::api::Read;
use crate::harness::batch::Record;
use crate::harness::copies::is_prefix;
use crate::harness::messages::message_of;
use crate::harness::net::{Link, Proxy};
use crate::harness::traffic::{Watcher, Writers};
use crate::harness::{Failure, History, Node, TIMEOUT};
use crate::mirrors::ALL;

const ORDERS: &str = "orders";

/// Repeats something until it works. Tells the last error if it never does.
async fn eventually<T, E: Debug>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let begun = Instant::now();
    loop {
        let attempted = tokio::time::timeout(TIMEOUT, attempt()).await;
        match attempted.unwrap_or_else(|_| panic!("no answer within {TIMEOUT:?}: {what}")) {
            Ok(done) => return done,
            Err(error) => assert!(
                begun.elapsed() < TIMEOUT,
                "waited {TIMEOUT:?} in vain: {what}: {error:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Looks at something until it is as wanted. Tells how it was last if it never is.
async fn wait_for<T: Debug>(what: &str, mut look: impl AsyncFnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> T {
    eventually(what, async || {
        let seen = look().await;
        if is_wanted(&seen) { Ok(seen) } else { Err(seen) }
    })
    .await
}

/// Repeats a command until it says this.
async fn until_it_says(node: &Node, line: &str, words: &str) -> String {
    wait_for(line, async || node.says(line), |said| said.contains(words)).await
}

/// What lies between eu and us. Each calls the other through a proxy.
struct Line {
    to_eu: Proxy,
    to_us: Proxy,
}

impl Line {
    fn set(&self, link: impl Into<Link>) {
        let link = link.into();
        self.set_each(link, link);
    }

    /// What happens to the bytes that each region sends, whichever of them has made the connection.
    fn set_each(&self, from_eu: Link, from_us: Link) {
        self.to_us.set_each(from_eu, from_us);
        self.to_eu.set_each(from_us, from_eu);
    }
}

/// eu and us, each of which may do everything in the other.
async fn two_with_line() -> (Region, Region, Line) {
    let (eu, to_eu) = Region::behind_proxy("eu").await;
    let (us, to_us) = Region::behind_proxy("us").await;
    link(&eu, &us, ALL).await;
    (eu, us, Line { to_eu, to_us })
}

async fn create(node: &Node, spec: v1::StreamSpec) -> v1::Stream {
    eventually("the stream is created", async || {
        node.api().await.create(spec.clone()).await
    })
    .await
}

async fn create_mirror(node: &Node, stream: &str, from: &str) {
    until_it_says(node, &format!("mirror create {stream} --from {from}"), " follows ").await;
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

/// The links of all nodes of a cluster.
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
    eventually("it rejoins", ask).await.into_inner()
}

async fn tails(node: &Node, stream: &str) -> Vec<u64> {
    // A shard without a leader has no tail to tell.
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

/// Waits until every shard has taken more messages than [`Writers`] can have without an answer.
async fn grows(node: &Node, stream: &str) {
    let more: Vec<u64> = tails(node, stream).await.iter().map(|tail| tail + 20).collect();
    reaches("the stream grows", node, stream, &more).await;
}

/// Waits until a mirror has what its origin has now.
async fn catches_up(mirror: &Node, origin: &Node, stream: &str) {
    reaches("the mirror catches up", mirror, stream, &tails(origin, stream).await).await;
}

/// Waits until a mirror has messages that its origin does not have yet.
async fn follows(mirror: &Node, origin: &Node, stream: &str) {
    grows(origin, stream).await;
    catches_up(mirror, origin, stream).await;
}

/// Waits until a mirror has everything of an origin that takes no more. Returns what both have.
async fn ends_equal(mirror: &Node, origin: &Node, stream: &str) -> Vec<Read> {
    eventually("the mirror has everything", async || {
        let (copied, stored) = (read(mirror, stream).await, read(origin, stream).await);
        is_prefix(&copied, &stored).unwrap();
        match copied.len() == stored.len() {
            true => Ok(stored),
            false => Err(format!("{} of {} messages", copied.len(), stored.len())),
        }
    })
    .await
}

/// Publishes one batch to a stream of one shard.
async fn publish(history: &History, node: &Node, stream: &str, count: usize) -> Result<(), Failure> {
    let mut records = vec![Record::new(stream, "x"); count];
    let number = history.sending(stream, 0, 0, &mut records);
    let messages = records.iter().map(message_of).collect();
    let acks = node.api().await.publish(stream, messages).await?.acks;
    history.acked(number, 0, acks[0].sequence, acks[count - 1].sequence);
    Ok(())
}

/// Publishes so many MiB that cannot be compressed, in messages of a quarter of one.
async fn publish_bulk(node: &Node, stream: &str, mebibytes: usize) {
    let mut payload = vec![0; 256 << 10];
    rand::rng().fill_bytes(&mut payload);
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

/// A load on `orders`, and a watcher of its mirror.
struct Mirrored {
    history: Arc<History>,
    writers: Writers,
    watcher: Watcher,
}

impl Mirrored {
    /// Publishes at `writers`. For `mirror` and `origin` see [`Watcher::start`].
    fn start(stream: &v1::Stream, seed: u64, writers: &[String], (mirror, origin): (&[String], &[String])) -> Self {
        let history = Arc::<History>::default();
        Self {
            writers: Writers::start(&history, writers, stream, seed),
            watcher: Watcher::start(ORDERS, mirror, origin),
            history,
        }
    }

    /// Ends the load. Both copies have each acknowledged message once, and the watched one never had anything else.
    async fn check(self, mirror: &Node, origin: &Node) {
        self.writers.stop().await;
        let stored = ends_equal(mirror, origin, ORDERS).await;
        let reads = self.watcher.stop().await.check(&stored).unwrap();
        let tally = self.history.check(ORDERS, &stored).unwrap();
        println!("{reads} reads of the mirror, {tally:?}");
        assert!(reads > 0 && tally.acked_batches > 0);
    }
}
